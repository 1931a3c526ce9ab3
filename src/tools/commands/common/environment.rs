//! The environment of a command: standard streams, network and request ids. Tests replace each of them.

mod silence;

use std::fs::{File, Permissions};
use std::io;
use std::io::{BufReader, BufWriter, IsTerminal, Read, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use quorate_api::wire::request::Channel;
use quorate_base::env::clock::Clock;
use quorate_base::env::input;
use quorate_base::env::rng::Randomness;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::offload;
use quorate_base::telemetry::log::StandardError;
use quorate_client::RequestIds;

use crate::commands::common::environment::silence::{AnnouncedChannel, Silence};
use crate::commands::common::failure::Failure;

type MakeChannel = Box<dyn Fn() -> Arc<dyn Channel> + Send + Sync>;
type MakeIds = Box<dyn Fn() -> RequestIds + Send + Sync>;

/// Standard error. Clones share it.
#[derive(Clone)]
struct StandardErrorLines(Arc<Mutex<Box<dyn Write + Send>>>);

impl StandardErrorLines {
    fn write(&self, line: &str) {
        self.write_text(&format!("{line}\n"));
    }

    fn write_text(&self, text: &str) {
        let mut stderr = self.0.locked();
        let _ = stderr.write_all(text.as_bytes());
        let _ = stderr.flush();
    }
}

/// The environment of a command.
pub struct Environment {
    make_channel: MakeChannel,
    make_ids: MakeIds,
    stdin: Mutex<Option<Box<dyn Read + Send>>>,
    stdout: Mutex<Box<dyn Write + Send>>,
    stderr: StandardErrorLines,
    silence: Arc<Silence>,
    /// Whether the streams are those of the process.
    is_of_process: bool,
    /// Whether standard input is a terminal.
    pub stdin_is_terminal: bool,
    /// Whether standard output is a terminal.
    pub stdout_is_terminal: bool,
    /// Whether standard error is a terminal.
    pub stderr_is_terminal: bool,
}

impl Environment {
    /// The standard streams of the process, the system clock and random numbers, and the given network.
    pub fn of_process(make_channel: impl Fn() -> Arc<dyn Channel> + Send + Sync + 'static) -> Environment {
        let clock = Clock::system();
        let make_ids = move || {
            let clock = clock.clone();
            RequestIds::new(move || clock.wall_ms(), || Randomness.bytes())
        };
        let mut environment = Environment::new(
            make_channel,
            make_ids,
            io::stdin(),
            BufWriter::new(io::stdout()),
            StandardError,
        );
        environment.is_of_process = true;
        environment.stdin_is_terminal = io::stdin().is_terminal();
        environment.stdout_is_terminal = io::stdout().is_terminal();
        environment.stderr_is_terminal = io::stderr().is_terminal();
        environment
    }

    /// Any streams. None of them counts as a terminal.
    pub fn new(
        make_channel: impl Fn() -> Arc<dyn Channel> + Send + Sync + 'static,
        make_ids: impl Fn() -> RequestIds + Send + Sync + 'static,
        stdin: impl Read + Send + 'static,
        stdout: impl Write + Send + 'static,
        stderr: impl Write + Send + 'static,
    ) -> Environment {
        let stderr = StandardErrorLines(Arc::new(Mutex::new(Box::new(stderr))));
        let lines = stderr.clone();
        Environment {
            make_channel: Box::new(make_channel),
            make_ids: Box::new(make_ids),
            stdin: Mutex::new(Some(Box::new(stdin))),
            stdout: Mutex::new(Box::new(stdout)),
            stderr,
            silence: Arc::new(Silence::new(move |line| lines.write(line))),
            is_of_process: false,
            stdin_is_terminal: false,
            stdout_is_terminal: false,
            stderr_is_terminal: false,
        }
    }

    /// A new network channel, which shares no connections with others. Writes a line to standard error if no node
    /// answers for a second, because requests are repeated until their deadline.
    pub fn channel(&self) -> Arc<dyn Channel> {
        Arc::new(AnnouncedChannel { channel: (self.make_channel)(), silence: Arc::clone(&self.silence) })
    }

    /// A new source of request ids.
    pub fn ids(&self) -> RequestIds {
        (self.make_ids)()
    }

    /// Standard input; an error at the second call.
    pub fn take_stdin(&self) -> Result<Box<dyn Read + Send>, Failure> {
        let mut stdin = self.stdin.locked();
        stdin.take().ok_or_else(|| Failure::bad_input("standard input can be read only once"))
    }

    /// Asks a question on standard error. Returns whether the next line of standard input says yes.
    pub async fn confirm(&self, question: &str) -> Result<bool, Failure> {
        self.stderr.write_text(&format!("{question} [y/N] "));
        let stdin = BufReader::new(self.take_stdin()?);
        let answer = offload(move || input::read_line(stdin)).await?.unwrap_or_default();
        Ok(["y", "yes"].contains(&String::from_utf8_lossy(&answer).trim().to_lowercase().as_str()))
    }

    /// If standard output is a file, leaves it only to its owner and its group. A shell creates it readable for all users.
    pub fn hide_output_from_others(&self) -> io::Result<()> {
        const OTHERS: u32 = 0o007;
        if !self.is_of_process {
            return Ok(());
        }

        let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let metadata = output.metadata()?;
        let mode = metadata.permissions().mode();
        if metadata.is_file() && mode & OTHERS != 0 {
            output.set_permissions(Permissions::from_mode(mode & !OTHERS))?;
        }
        Ok(())
    }

    /// Writes to standard output, buffered until [`Environment::flush`].
    pub fn print(&self, bytes: impl AsRef<[u8]>) -> Result<(), Failure> {
        let mut stdout = self.stdout.locked();
        Ok(stdout.write_all(bytes.as_ref())?)
    }

    /// Flushes standard output.
    pub fn flush(&self) -> Result<(), Failure> {
        let mut stdout = self.stdout.locked();
        Ok(stdout.flush()?)
    }

    /// Writes one line to standard error. Write errors are ignored: the command continues without a reader.
    pub fn notify(&self, line: impl AsRef<str>) {
        self.stderr.write(line.as_ref());
    }
}

/// The directory for large temporary files: `TMPDIR`, or `/var/tmp`. `/tmp` is often in memory.
pub fn temporary_directory() -> PathBuf {
    std::env::var_os("TMPDIR").filter(|directory| !directory.is_empty()).unwrap_or("/var/tmp".into()).into()
}
