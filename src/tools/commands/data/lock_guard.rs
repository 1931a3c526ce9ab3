//! Ends the command of `quorate lock`, and all processes that it has started, before the lock ends.
//!
//! A process that was killed or paused cannot do that. So a second one, the *guard*, is the parent of the command. It reads
//! the end of the lock from a pipe, and kills all its descendants at that time or when the pipe is closed. Both processes
//! adopt orphans, so a descendant cannot escape, and each does the work if the other is killed. If both are, the kernel
//! kills the command. The command stays in the process group of `quorate lock`, so that it can read from the terminal. The
//! guard leaves it, so that Ctrl-Z or a signal to the group does not stop both.

use std::ffi::OsString;
use std::io::Write;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::ExitStatus;
use std::time::Duration;
use std::{fs, io};

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{self, Pid, Signal, WaitOptions};
use rustix::time::{ClockId, clock_gettime};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

use quorate_base::types::{Timestamp, Ttl};

use crate::commands::common::failure::Failure;
use crate::commands::data::lock_signals::{Signals, for_command};

/// The lock was lost. Commands rarely use this code themselves.
pub(super) const EXIT_LOST: u8 = 76;
/// This program, even if its file has been replaced by an upgrade.
const PROGRAM: &str = "/proc/self/exe";
/// The command gets SIGTERM and SIGKILL when these parts of the time to live are left.
const TERMINATE_DIVISOR: u32 = 5;
const KILL_DIVISOR: u32 = 20;
const KILL_INTERVAL: Duration = Duration::from_millis(5);

/// The guard, as `quorate lock` sees it.
pub(super) struct Guard {
    process: Child,
    ends: io::PipeWriter,
    /// The last end that was sent.
    until: Instant,
    ttl: Ttl,
    /// The descendants that this process had before the guard, as after `proxy & exec quorate lock`. They are left alone.
    /// If the guard is killed or paused, their later orphans cannot be told from those of the command, and are killed too.
    inherited: Vec<Pid>,
}

impl Guard {
    pub(super) fn start(fence: Timestamp, ttl: Ttl, command: &[OsString]) -> io::Result<Guard> {
        process::set_child_subreaper(Some(process::getpid()))?;
        let inherited = descendants(&[]);
        let (reader, ends) = io::pipe()?;
        fcntl_setfd(&reader, FdFlags::empty())?;
        // A paused guard must not stop the renewals.
        rustix::io::ioctl_fionbio(&ends, true)?;
        let options = [format!("--as-guard={}", reader.as_raw_fd()), format!("--ttl={}s", ttl.seconds())];
        let process = this_program(&options, command).env("QUORATE_FENCE", fence.0.to_string()).spawn()?;
        Ok(Guard { process, ends, until: Instant::now(), ttl, inherited })
    }

    pub(super) fn allow_until(&mut self, until: Instant) {
        // In this order, a pause in between makes the end earlier.
        let end = monotonic() + until.saturating_duration_since(Instant::now());
        // If that fails, the guard has ended or keeps the earlier end.
        let _ = self.ends.write(&(end.as_millis() as u64).to_be_bytes());
        self.until = until;
    }

    pub(super) fn pass_on(&self, signal: Signal) {
        send(&self.process, signal);
    }

    /// The exit code of the guard. Cancel-safe.
    pub(super) async fn ended(&mut self) -> io::Result<u8> {
        tokio::select! {
            biased;
            status = self.process.wait() => status.map(exit_code),
            // The guard has been paused, or the lock was taken away.
            () = tokio::time::sleep_until(self.until) => Ok(EXIT_LOST),
        }
    }

    /// Ends the command and its descendants. Returns its exit code; `None` if it was ended because of the lock.
    pub(super) async fn finish(mut self, ended: io::Result<u8>) -> io::Result<Option<u8>> {
        let was_late = self.until <= Instant::now() + self.ttl.duration() / TERMINATE_DIVISOR;
        // A guard that exits has ended its descendants. What is left can be an orphan of an inherited process.
        let has_exited = matches!(self.process.try_wait(), Ok(Some(status)) if status.code().is_some());
        if !has_exited || self.inherited.is_empty() {
            kill_descendants(&self.inherited).await;
        }
        Ok(Some(ended?).filter(|code| *code != EXIT_LOST || !was_late))
    }
}

/// The end of the lock, as the guard knows it.
struct LockEnd {
    ends: pipe::Receiver,
    /// On the clock of [`monotonic`]. `None` when `quorate lock` has ended.
    end: Option<Duration>,
}

impl LockEnd {
    async fn open(descriptor: RawFd) -> io::Result<LockEnd> {
        let mut ends = pipe::OpenOptions::new().open_receiver(format!("/proc/self/fd/{descriptor}"))?;
        let end = ends.read_u64().await.ok().map(Duration::from_millis);
        Ok(LockEnd { ends, end })
    }

    /// The time until only `margin` is left of the lock, unless it is renewed.
    fn time_before(&self, margin: Duration) -> Duration {
        self.end.unwrap_or_default().saturating_sub(margin + monotonic())
    }

    /// Returns when only `margin` is left, or `quorate lock` has ended. Cancel-safe: a pipe never divides such short writes.
    async fn reaches(&mut self, margin: Duration) {
        while self.end.is_some() {
            let time = self.time_before(margin);
            tokio::select! {
                biased;
                next = self.ends.read_u64() => self.end = next.ok().map(Duration::from_millis),
                () = sleep(time) => return,
            }
        }
    }
}

/// Is the guard. Returns its exit code.
pub(super) async fn guard(descriptor: RawFd, ttl: Ttl, command: &[OsString]) -> io::Result<u8> {
    process::set_child_subreaper(Some(process::getpid()))?;
    let mut signals = Signals::listen()?;
    let mut end = LockEnd::open(descriptor).await?;
    let (warning, margin) = (ttl.duration() / TERMINATE_DIVISOR, ttl.duration() / KILL_DIVISOR);
    if end.time_before(warning).is_zero() {
        return Ok(EXIT_LOST);
    }
    let mut child = this_program(&[format!("--as-child-of={}", std::process::id())], command).spawn()?;
    // If that fails, this process leads a group already.
    let _ = process::setpgid(None, None);
    let command = child.id();
    let (code, patience) = loop {
        tokio::select! {
            biased;
            () = end.reaches(warning) => break (EXIT_LOST, end.time_before(margin)),
            status = child.wait() => break (exit_code(status?), ttl.duration()),
            // Only to the command, which may want to stop its own children in some order.
            signal = signals.next() => send(&child, for_command(signal)),
            () = collect_orphans(command) => {}
        }
    };
    if !patience.is_zero() {
        tokio::select! {
            biased;
            () = end.reaches(margin) => {}
            () = sleep(patience) => {}
            () = terminate_descendants(&mut signals) => {}
        }
    }
    kill_descendants(&[]).await;
    Ok(code)
}

/// Asks all descendants to end, and waits for that without a time limit. Cancel-safe: it only sends signals.
async fn terminate_descendants(signals: &mut Signals) {
    if send_to_all(&descendants(&[]), Signal::TERM) == 0 {
        return;
    }
    // A paused process handles no signal.
    send_to_all(&descendants(&[]), Signal::CONT);
    loop {
        tokio::select! {
            biased;
            () = descendants_ended() => return,
            signal = signals.next() => {
                send_to_all(&descendants(&[]), for_command(signal));
            }
        }
    }
}

/// Replaces this process by the command. Returns only if that fails.
pub(super) fn become_command(guard: i32, command: &[OsString]) -> Failure {
    let is_guarded = process::set_parent_process_death_signal(Some(Signal::KILL)).is_ok();
    if !is_guarded || process::getppid() != Pid::from_raw(guard.max(0)) {
        return Failure::new(EXIT_LOST, "`quorate lock` has ended; the command was not started");
    }
    let error = std::process::Command::new(&command[0]).args(&command[1..]).exec();
    let code = if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 };
    Failure::new(code, format!("start {}: {error}", command[0].display()))
}

fn this_program(options: &[String], command: &[OsString]) -> Command {
    let mut this_program = Command::new(PROGRAM);
    this_program.arg0("quorate").args(["lock", "-"]).args(options).arg("--").args(command);
    this_program
}

/// The clock of [`Instant`], as a time that another process understands.
fn monotonic() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).expect("the monotonic clock is not negative")
}

fn send(child: &Child, signal: Signal) {
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id as i32)) {
        let _ = process::kill_process(pid, signal);
    }
}

/// As a shell reports it.
fn exit_code(status: ExitStatus) -> u8 {
    status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or(0)) as u8
}

/// Removes adopted processes that have ended, after a pause. Otherwise a long command could fill the table of processes.
async fn collect_orphans(command: Option<u32>) {
    sleep(Duration::from_secs(1)).await;
    let orphans = children(process::getpid()).filter(|pid| Some(pid.as_raw_pid() as u32) != command);
    orphans.for_each(|pid| _ = process::waitpid(Some(pid), WaitOptions::NOHANG));
}

/// Returns when none is left, except the spared ones and those of other users, as after `sudo`.
async fn kill_descendants(spared: &[Pid]) {
    loop {
        let found = descendants(spared);
        let killed = send_to_all(&found, Signal::KILL);
        for pid in found {
            let _ = process::waitpid(Some(pid), WaitOptions::NOHANG);
        }
        if killed == 0 {
            return;
        }
        sleep(KILL_INTERVAL).await;
    }
}

/// Returns when this process has no children. It adopts orphans, so it has no other descendants then. Cancel-safe.
async fn descendants_ended() {
    while let Ok(ended) = process::wait(WaitOptions::NOHANG) {
        if ended.is_none() {
            sleep(KILL_INTERVAL).await;
        }
    }
}

/// Returns how many have got the signal.
fn send_to_all(pids: &[Pid], signal: Signal) -> usize {
    pids.iter().filter(|pid| process::kill_process(**pid, signal).is_ok()).count()
}

/// The descendants of this process, without the spared ones and their descendants.
fn descendants(spared: &[Pid]) -> Vec<Pid> {
    let (mut all, mut found, mut next) = (processes(), vec![process::getpid()], 0);
    all.retain(|(pid, _)| !spared.contains(pid));
    while let Some(parent) = found.get(next).copied() {
        let children =
            all.iter().filter(|(pid, of)| *of == parent && !found.contains(pid)).map(|(pid, _)| *pid);
        found.extend(children.collect::<Vec<_>>());
        next += 1;
    }
    found.split_off(1)
}

fn children(parent: Pid) -> impl Iterator<Item = Pid> {
    processes().into_iter().filter(move |(_, of)| *of == parent).map(|(pid, _)| pid)
}

/// All processes with their parents.
fn processes() -> Vec<(Pid, Pid)> {
    let pid_of = |text: &str| Pid::from_raw(text.parse().ok()?);
    let read = |entry: fs::DirEntry| {
        let pid = pid_of(entry.file_name().to_str()?)?;
        let stat = fs::read(entry.path().join("stat")).ok()?;
        // The name of the program is in parentheses, and can contain any bytes.
        let parent = pid_of(String::from_utf8_lossy(&stat).rsplit_once(") ")?.1.split(' ').nth(1)?)?;
        Some((pid, parent))
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(read).collect()
}
