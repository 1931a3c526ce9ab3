//! Runs the blocks of `docs/tutorial.md` in three shells, with another home directory and other ports.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use quorate::testkit::processes::free_ports;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};

use crate::support::manual::{blocks, read, without_numbers};
use crate::support::{machine, until};

/// Printed after each block that ends by itself.
const END: &str = "end of the block";

/// A shell that ends at the first error. Prints its output if the test fails.
struct Terminal {
    shell: Child,
    output: PathBuf,
}

impl Terminal {
    fn open(home: &Path, number: usize) -> Terminal {
        let output = home.join(format!("terminal-{number}"));
        let (file, programs) =
            (File::create(&output).unwrap(), Path::new(env!("CARGO_BIN_EXE_quorate")).parent().unwrap());
        let mut shell = Command::new("sh");
        shell
            .arg("-e")
            .env("HOME", home)
            .env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH").unwrap()));
        shell.stdin(Stdio::piped()).stdout(file.try_clone().unwrap()).stderr(file).kill_on_drop(true);
        Terminal { shell: shell.spawn().unwrap(), output }
    }

    fn output(&self) -> String {
        fs::read_to_string(&self.output).unwrap()
    }

    /// Returns the output of the commands as soon as it has the awaited text.
    async fn run(&mut self, commands: &str, awaited: &str) -> String {
        let before = self.output().len();
        self.shell.stdin.as_mut().unwrap().write_all(commands.as_bytes()).await.unwrap();
        until(commands, async || self.output()[before..].contains(awaited)).await;
        self.output().split_off(before)
    }

    /// The last number or job that was printed after this text.
    fn numbers_after(&self, text: &str) -> String {
        let output = self.output();
        output
            .rsplit_once(text)
            .map_or("", |(_, rest)| rest)
            .chars()
            .take_while(|letter| letter.is_ascii_hexdigit() || *letter == '-')
            .collect()
    }

    async fn interrupt(mut self) {
        kill_process(Pid::from_raw(self.shell.id().unwrap() as i32).unwrap(), Signal::INT).unwrap();
        assert!(self.shell.wait().await.unwrap().success());
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- {}\n{}", self.output.display(), self.output());
        }
    }
}

/// Leaves out shortened lines, and the rows of shards, whose nodes placement chooses.
fn check(printed: &str, documented: &str) {
    for line in
        without_numbers(documented).lines().filter(|line| !line.contains("...") && !line.starts_with(" s#"))
    {
        assert!(
            without_numbers(printed).contains(line),
            "the tutorial says:\n{documented}but it is:\n{printed}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_of_the_tutorial_print_what_it_shows() {
    let (_permit, home, ports) =
        (machine::take_permit(), tempfile::tempdir().unwrap(), free_ports(35).unwrap());
    let page = (7400..).zip(&ports).fold(read("docs/tutorial.md"), |page, (documented, port)| {
        page.replace(&format!(":{documented}"), &format!(":{port}"))
    });
    let [mut first, mut second, mut third] = [1, 2, 3].map(|number| Terminal::open(home.path(), number));
    let mut steps: Vec<_> =
        page.split("```sh\n").skip(1).map(|step| step.split_once("```").unwrap()).collect();
    let (clean_up, _) = steps.pop().unwrap();
    for (commands, text) in steps {
        let printed = if commands.contains("quorate dev") {
            let dev = format!("exec quorate dev --base-port {}", ports[0]);
            first.run(&commands.replace("quorate dev", &dev), "n3.log").await
        } else if commands.contains("quorate serve") {
            until("the killed node returns", async || first.output().contains("is running again")).await;
            third.run(&commands.replace("quorate serve", "exec quorate serve"), "node is ready").await
        } else {
            let commands = commands
                .replace("PID", &first.numbers_after("pid "))
                .replace("JOB", &second.numbers_after("--undo "));
            second.run(&format!("{commands}echo {END}\n"), END).await
        };
        check(&printed, blocks(text, "text")[0]);
    }
    third.interrupt().await;
    first.interrupt().await;
    second.run(&format!("{clean_up}echo {END}\n"), END).await;
}
