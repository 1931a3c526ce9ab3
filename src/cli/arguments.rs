//! Lets keys and values begin with a dash: reorders the arguments before clap parses them. Pure.
//!
//! Only arguments that clap would refuse, or answer with help, are reinterpreted as keys or values. The name
//! of an existing option stays an option, so that an unset shell variable (`--file $FILE`) does not turn it
//! into a value. Everything after `--` is a key or value.

use std::ffi::{OsStr, OsString};

use clap::{Arg, Command};

/// Commands with the arguments KEY, or KEY and VALUE, and the number of these.
const TEXTS: [(&str, usize); 5] = [("get", 1), ("delete", 1), ("put", 2), ("cas", 2), ("add", 2)];

/// The kind of one argument of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Does not begin with a dash, or is a single dash.
    Text,
    /// Begins with a dash, but is no option of the command.
    Unknown,
    /// An option that needs no further argument.
    Option,
    /// An option whose value is the next argument.
    NeedsValue,
    /// `--`: no options follow.
    End,
}

/// Moves keys and values behind `--` where clap would take them for options. `root` is the built clap
/// command.
pub fn separate_values(root: &Command, words: Vec<OsString>) -> Vec<OsString> {
    read_line(root, &words).and_then(Line::finish).unwrap_or(words)
}

/// The warnings for keys and values that look like a misspelt option, and do not follow `--`.
pub(super) fn warnings(root: &Command, words: &[OsString]) -> Vec<String> {
    let Some(mut line) = read_line(root, words) else {
        return Vec::new();
    };

    // The command itself remarks on `--help`.
    if line.help.is_some_and(|help| line.options[help] == "-h") && line.texts.len() < line.texts_max {
        line.warnings
            .push("-h is the value; if that is meant, put it after --; otherwise see --help".to_owned());
    }
    line.warnings
}

fn read_line<'a>(root: &'a Command, words: &[OsString]) -> Option<Line<'a>> {
    let (command, at) = command_of(root, words)?;
    let texts = TEXTS.iter().find(|(name, _)| *name == command.get_name());
    let texts_max = texts.map_or(0, |(_, count)| *count);
    let mut line = Line {
        command,
        texts_max,
        options: words[..at].to_vec(),
        texts: Vec::new(),
        help: None,
        is_changed: false,
        warnings: Vec::new(),
    };
    line.read(&words[at..]);
    Some(line)
}

/// Whether the arguments ask for JSON output. For arguments that clap has refused.
pub fn wants_json(words: &[OsString]) -> bool {
    let words = words.iter().filter_map(|word| word.to_str());
    let mut words = words.take_while(|word| *word != "--");
    while let Some(word) = words.next() {
        match word {
            "-o" | "--output" => return words.next() == Some("json"),
            "-ojson" | "-o=json" | "--output=json" => return true,
            _ => {}
        }
    }
    false
}

/// The selected command, and the index of the first argument after its name.
pub fn command_of<'a>(root: &'a Command, words: &[OsString]) -> Option<(&'a Command, usize)> {
    let (mut command, mut at) = (root, 1);
    while command.has_subcommands() {
        let word = words.get(at)?;
        at += 1;
        match kind(command, word) {
            Kind::Text => command = command.find_subcommand(word)?,
            Kind::NeedsValue => at += 1,
            Kind::Option => {}
            Kind::Unknown | Kind::End => return None,
        }
    }
    Some((command, at.min(words.len())))
}

/// The arguments that are no options, such as `member list`. For a command that does not exist.
pub(super) fn plain_words(root: &Command, words: &[OsString]) -> String {
    let mut plain = Vec::new();
    let mut rest = words.iter().skip(1);
    while let Some(word) = rest.next() {
        match kind(root, word) {
            Kind::Text => plain.push(word.to_string_lossy()),
            Kind::NeedsValue => {
                rest.next();
            }
            Kind::Option | Kind::Unknown | Kind::End => {}
        }
    }
    plain.join(" ")
}

fn kind(command: &Command, word: &OsStr) -> Kind {
    let Some(word) = word.to_str() else {
        return Kind::Text;
    };
    if word == "--" {
        return Kind::End;
    }
    if let Some(long) = word.strip_prefix("--") {
        let (name, attached) = match long.split_once('=') {
            Some((name, option_value)) => (name, Some(option_value)),
            None => (long, None),
        };
        let mut options = command.get_arguments();
        return match options.find(|option| option.get_long() == Some(name)) {
            None => Kind::Unknown,
            Some(option) if takes_value(option) && attached.is_none() => Kind::NeedsValue,
            Some(_) => Kind::Option,
        };
    }
    let mut letters = word.chars();
    let (Some('-'), Some(letter)) = (letters.next(), letters.next()) else {
        return Kind::Text;
    };
    let attached = letters.as_str();
    let mut options = command.get_arguments();
    match options.find(|option| option.get_short() == Some(letter)) {
        None => Kind::Unknown,
        Some(option) if attached.is_empty() && takes_value(option) => Kind::NeedsValue,
        Some(_) if attached.is_empty() => Kind::Option,
        // `-ojson` is an option with its value; `-old` and `-hello` are not.
        Some(option) if has_value(option, attached) => Kind::Option,
        Some(_) => Kind::Unknown,
    }
}

/// The name in a word with the form of an option, such as `--from-file=a`. `None` for `-5`, `- item` or `-----BEGIN`.
fn option_name(word: &str) -> Option<&str> {
    let name = word.split('=').next()?;
    let bare = name.strip_prefix("--").or(name.strip_prefix('-'))?;
    let is_of_name = |letter: char| letter.is_ascii_alphanumeric() || "-_".contains(letter);
    let is_name = bare.starts_with(|first: char| first.is_ascii_alphabetic()) && bare.chars().all(is_of_name);
    is_name.then_some(name)
}

fn takes_value(option: &Arg) -> bool {
    option.get_action().takes_values()
}

fn has_value(option: &Arg, attached: &str) -> bool {
    let attached = attached.strip_prefix('=').unwrap_or(attached);
    let values = option.get_possible_values();
    takes_value(option) && values.iter().any(|value| value.matches(attached, false))
}

/// The arguments of a command, separated into options and texts (keys and values).
struct Line<'a> {
    command: &'a Command,
    /// How many keys and values the command takes; 0 for other commands.
    texts_max: usize,
    /// Arguments that are not moved.
    options: Vec<OsString>,
    texts: Vec<OsString>,
    /// Index in `options` of a `--help` directly after the key.
    help: Option<usize>,
    is_changed: bool,
    warnings: Vec<String>,
}

impl Line<'_> {
    fn read(&mut self, mut rest: &[OsString]) {
        let mut follows_key = false;
        while let Some((word, remaining)) = rest.split_first() {
            rest = remaining;
            let followed_key = std::mem::take(&mut follows_key);
            match kind(self.command, word) {
                Kind::End if self.texts_max > 0 => {
                    self.texts.extend_from_slice(rest);
                    return;
                }
                Kind::Text if self.texts_max > 0 => {
                    follows_key = self.texts.is_empty();
                    self.texts.push(word.clone());
                }
                Kind::Unknown if self.is_text(word) => {
                    follows_key = self.texts.is_empty();
                    self.maybe_warn(
                        word,
                        if follows_key { "the key" } else { "the value" },
                        "put it after --",
                    );
                    self.texts.push(word.clone());
                    self.is_changed = true;
                }
                Kind::End => {
                    self.options.push(word.clone());
                    self.options.extend_from_slice(rest);
                    return;
                }
                Kind::NeedsValue => rest = self.read_option_value(word, rest),
                Kind::Text | Kind::Unknown => self.options.push(word.clone()),
                Kind::Option => {
                    if followed_key && (word == "--help" || word == "-h") {
                        self.help = Some(self.options.len());
                    }
                    self.options.push(word.clone());
                }
            }
        }
    }

    /// `delete` works without a key, so a mistyped `--all` must not become one.
    fn is_text(&self, word: &OsStr) -> bool {
        let is_long = word.as_encoded_bytes().starts_with(b"--");
        self.texts.len() < self.texts_max && !(is_long && self.command.get_name() == "delete")
    }

    /// Joins an option and a value that begins with a dash: `--prefix=-x`.
    fn read_option_value<'w>(&mut self, option: &OsString, rest: &'w [OsString]) -> &'w [OsString] {
        let mut option = option.clone();
        let Some((option_value, remaining)) = rest.split_first() else {
            self.options.push(option);
            return rest;
        };
        match kind(self.command, option_value) {
            Kind::Text => self.options.extend([option, option_value.clone()]),
            Kind::Unknown => {
                self.maybe_warn(
                    option_value,
                    &format!("the value of {}", option.display()),
                    "join both with =",
                );
                option.push("=");
                option.push(option_value);
                self.options.push(option);
                self.is_changed = true;
            }
            // clap reports the missing value.
            Kind::Option | Kind::NeedsValue | Kind::End => {
                self.options.push(option);
                return rest;
            }
        }
        remaining
    }

    fn maybe_warn(&mut self, word: &OsStr, reading: &str, remedy: &str) {
        // Only the name: the rest can be long, or a secret.
        if let Some(name) = word.to_str().and_then(option_name) {
            self.warnings.push(format!(
                "this command has no option {name}, so that argument is {reading}; if that is meant, {remedy}; \
                 otherwise see --help"
            ));
        }
    }

    /// `None` if clap can parse the original arguments, or reports the best error for them.
    fn finish(mut self) -> Option<Vec<OsString>> {
        if let Some(help) = self.help
            && self.texts.len() < self.texts_max
        {
            self.texts.push(self.options.remove(help));
            self.is_changed = true;
        }
        if !self.is_changed || self.texts.len() > self.texts_max {
            return None;
        }
        if self.texts_max == 0 {
            return Some(self.options);
        }
        self.options.push("--".into());
        self.options.append(&mut self.texts);
        Some(self.options)
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::Cli;

    /// Checks which arguments clap gets when `typed` follows `quorate`.
    fn check(typed: &str, expected: &str) {
        let mut root = Cli::command();
        root.build();
        let words = format!("quorate {typed}");
        let words = words.split(' ').map(OsString::from).collect();
        let read = separate_values(&root, words).join(OsStr::new(" "));
        assert_eq!(read.to_str(), Some(format!("quorate {expected}").as_str()));
    }

    #[test]
    fn keys_and_values_may_begin_with_a_dash() {
        check("put k -5", "put -- k -5");
        check("put k -5 -o json", "put -o json -- k -5");
        check("put -5 -x --hex --timeout 1s", "put --hex --timeout 1s -- -5 -x");
        check("--timeout 1s put k --no-such", "--timeout 1s put -- k --no-such");
        check("put k -hello", "put -- k -hello");
        check("put k -old", "put -- k -old");
        check("cas k -5 --expect -4", "cas --expect=-4 -- k -5");
        check("get -5", "get -- -5");
        check("add k -5 -o json", "add -o json -- k -5");
        check("delete -5", "delete -- -5");
        check("scan --prefix -x --limit 5", "scan --prefix=-x --limit 5");
        check("shard split s1 --at -5", "shard split s1 --at=-5");
    }

    #[test]
    fn help_after_a_key_is_the_value_if_there_is_no_other() {
        check("put k --help", "put -- k --help");
        check("put k -h -o json", "put -o json -- k -h");
        for question in ["put --help", "put k v --help", "put k -o json --help", "get k --help"] {
            check(question, question);
        }
    }

    #[test]
    fn valid_and_incomplete_arguments_are_unchanged() {
        let same = [
            "put k v",
            "put k --hex ff",
            "put --hex 00 ff -o json",
            "put k -ojson v",
            "put k -",
            "put k -- -5",
            "put -- -5 --hex",
            "put k --file picture",
            // Missing values, and mistyped options.
            "put k --file",
            "put k --hex",
            "put --keyspce orders 1001 shipped",
            "get k --folower",
            "delete --al",
            "delete --prefix --hex",
            "node list --al",
            "nothing -5",
            "put",
            "-o json",
        ];
        for words in same {
            check(words, words);
        }
    }

    #[test]
    fn json_output_is_detected_in_every_notation() {
        let is_json = |typed: &str| {
            let words: Vec<OsString> = typed.split(' ').map(OsString::from).collect();
            wants_json(&words)
        };
        for typed in ["put -o json", "-ojson put k", "put -o=json", "--output json", "--output=json"] {
            assert!(is_json(typed), "{typed}");
        }
        assert!(!is_json("put -o table") && !is_json("put -- -o json"));
    }
}
