//! Runs the examples of README.md and docs/ and compares what they print.
//!
//! In `console` blocks, a command follows `$ ` and its output comes next. Numbers, ids and the width of columns may differ.
//! Standard error is compared only for commands that fail, since progress messages depend on timing. `UPDATE_DOCS=1` writes
//! the actual output into the pages.

use std::fs;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

/// The beginning of the example that needs a cluster without a majority.
pub const RECOVERY: &str = "$ quorate recover";
/// Its examples need two regions, so `tests/faults` runs them.
pub const READ_REPLICAS: &str = "docs/read-replicas.md";
/// Ends an example that waits for a line which never comes.
const COMMAND_TIME_MAX: &str = "10m";

pub fn read(page: &str) -> String {
    fs::read_to_string(root().join(page)).unwrap()
}

/// The fenced blocks in one language.
pub fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let fence = format!("```{language}\n");
    let parts = page.split(&fence).skip(1);
    parts.map(|part| part.split("```").next().unwrap()).collect()
}

pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap()
}

/// Runs commands in an empty directory. The addresses of the examples stand for those of the test's cluster.
pub struct Shell {
    pub directory: TempDir,
    /// Pairs of the address in the examples and the address in the test.
    pub addresses: Vec<(String, String)>,
}

impl Shell {
    /// `addresses` are pairs of a text in the examples and its replacement. The first one is the default endpoint.
    pub fn new(addresses: Vec<(String, String)>) -> Shell {
        Shell { directory: tempfile::tempdir().unwrap(), addresses }
    }

    /// Runs the examples of a page, and returns those with a different output.
    pub fn run(&self, page: &str) -> Vec<String> {
        self.run_blocks(page, 0, usize::MAX)
    }

    /// Like [`Shell::run`], without the first `skipped` blocks and with at most `count`.
    pub fn run_blocks(&self, page: &str, skipped: usize, count: usize) -> Vec<String> {
        let text = read(page);
        let mut updated = text.clone();
        let mut differences = Vec::new();
        let examples = blocks(&text, "console").into_iter().filter(|block| !block.starts_with(RECOVERY));
        for expected in examples.skip(skipped).take(count) {
            let printed = self.session(expected);
            if without_numbers(&printed) != without_numbers(expected) {
                updated = updated.replacen(expected, &printed, 1);
                differences.push(format!("{page} says:\n{expected}but it is:\n{printed}"));
            }
        }
        if std::env::var_os("UPDATE_DOCS").is_some() {
            fs::write(root().join(page), updated).unwrap();
            differences.clear();
        }
        differences
    }

    /// Runs the commands of a block, and returns them with their output.
    pub fn session(&self, block: &str) -> String {
        let mut shown = String::new();
        let mut lines = block.lines();
        while let Some(line) = lines.next() {
            let Some(command) = line.strip_prefix("$ ") else {
                continue;
            };
            let mut command = command.to_owned();
            if command.ends_with("<<'END'") {
                let input = lines.by_ref().take_while(|line| *line != "END");
                input.for_each(|line| command += &format!("\n{line}"));
                command += "\nEND";
            }
            let session = format!("$ {command}\n{}", self.documented_output(&command));
            shown += &(session.trim_end().to_owned() + "\n");
        }
        shown
    }

    /// Runs a command, and returns its output with the addresses of the examples.
    pub fn documented_output(&self, command: &str) -> String {
        let binary = crate::program();
        let mut path = vec![binary.parent().unwrap().to_owned()];
        path.extend(std::env::split_paths(&std::env::var_os("PATH").unwrap()));
        let command = self.with_real_addresses(command);
        let output = Command::new("timeout")
            .args(["--foreground", COMMAND_TIME_MAX, "sh", "-c", &command])
            .current_dir(self.directory.path())
            .env("PATH", std::env::join_paths(path).unwrap())
            .env("PYTHONPATH", root().join("clients/python/src"))
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .env("no_proxy", "*")
            .env("QUORATE_ENDPOINTS", &self.addresses[0].1)
            .output()
            .unwrap();
        assert_ne!(output.status.code(), Some(124), "`{command}` did not end within {COMMAND_TIME_MAX}");
        let mut shown = String::from_utf8(output.stdout).unwrap();
        if !output.status.success() {
            shown += &String::from_utf8_lossy(&output.stderr);
        }
        let documented = |text: String, (documented, real): &(String, String)| text.replace(real, documented);
        self.addresses.iter().fold(shown, documented)
    }

    pub fn with_real_addresses(&self, text: &str) -> String {
        let real = |text: String, (documented, real): &(String, String)| text.replace(documented, real);
        self.addresses.iter().fold(text.to_owned(), real)
    }
}

/// Replaces numbers and hexadecimal ids by `#`, and white space within a line by one blank: they differ
/// between runs.
pub fn without_numbers(text: &str) -> String {
    // The ids of backup keys have 8 digits, those of clusters and requests 32.
    let is_id =
        |word: &str| matches!(word.len(), 8 | 32) && word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_separator = |letter: char| !letter.is_ascii_alphanumeric();
    let words = text.split_inclusive(is_separator).map(|part| match part.trim_end_matches(is_separator) {
        word if is_id(word) => part.replacen(word, "#", 1),
        _ => part.to_owned(),
    });
    let text: String = words.collect();
    let mut shown = String::new();
    for letter in text.chars() {
        let letter = match letter {
            '0'..='9' => '#',
            other => other,
        };
        if !matches!(letter, '#' | ' ') || !shown.ends_with(letter) {
            shown.push(letter);
        }
    }
    shown.replace(" \n", "\n")
}
