//! The signals that `quorate lock` and its guard pass on to the command.
//!
//! A signal that is ignored at the start, as under `nohup`, gets no handler. So it stays ignored, and the command
//! inherits that.

use std::future::poll_fn;
use std::task::Poll;
use std::{fs, io};

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

/// The signals that people and supervisors send, and that would end this process.
const PASSED_ON: [Signal; 7] =
    [Signal::TERM, Signal::HUP, Signal::INT, Signal::QUIT, Signal::USR1, Signal::USR2, Signal::ALARM];

/// The handlers of the signals that are passed on.
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub(super) fn listen() -> io::Result<Signals> {
        let status = about_this_process("status");
        // While SIGCHLD is ignored, the kernel discards the exit codes of children. The handler is never removed.
        drop(unix::signal(SignalKind::child())?);
        let mut handlers = Vec::new();
        for signal in PASSED_ON.into_iter().filter(|signal| !is_ignored(&status, *signal)) {
            handlers.push((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        }
        Ok(Signals(handlers))
    }

    /// Cancel-safe: a signal is taken only when it is returned.
    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            for (signal, handler) in &mut self.0 {
                if let Poll::Ready(Some(())) = handler.poll_recv(context) {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Whether the signal is probably from the keyboard. Then the terminal has sent it to the command too, and many programs
/// abort their cleanup at a second one.
pub(super) fn is_from_terminal(signal: Signal) -> bool {
    [Signal::INT, Signal::QUIT].contains(&signal) && is_in_foreground(&about_this_process("stat"))
}

/// The signal that the command gets. A hangup must end it, but many programs only reload their settings at SIGHUP.
pub(super) fn for_command(signal: Signal) -> Signal {
    if signal == Signal::HUP { Signal::TERM } else { signal }
}

fn about_this_process(file: &str) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/self/{file}")).unwrap_or_default()).into_owned()
}

fn is_ignored(status: &str, signal: Signal) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask & (1 << (signal.as_raw() - 1)) != 0)
}

/// Whether the process group is the one that gets the signals of its terminal.
fn is_in_foreground(stat: &str) -> bool {
    let fields: Vec<&str> = stat.rsplit(") ").next().unwrap_or_default().split(' ').collect();
    matches!(fields[..], [_state, _parent, group, _session, _terminal, foreground, ..] if group == foreground)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_foreground_group_of_a_terminal_gets_its_signals() {
        assert!(is_in_foreground("71 (a) b) S 60 70 60 34816 70 4194304"));
        assert!(!is_in_foreground("71 (quorate) S 60 70 60 34816 60 4194304"));
        assert!(!is_in_foreground("71 (quorate) S 60 70 60 0 -1 4194304"));
    }
}
