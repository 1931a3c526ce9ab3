//! The process of one node, and the errors of its start.

use std::fs::File;
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use tokio::process::{Child, ChildStdin, Command};

use quorate_tools::commands::common::failure::Failure;

use super::plan::Plan;
use super::readiness::READY_WITHIN;

/// Number of log lines in the error of a failed node.
const LOG_LINES_SHOWN: usize = 15;

/// A child process. It runs as long as its standard input is open.
pub(super) struct Process {
    pub(super) child: Child,
    _stdin: Option<ChildStdin>,
}

pub(super) fn spawn(plan: &Plan, node_index: u16) -> Result<Process, Failure> {
    let program = std::env::current_exe()?;
    let log = File::options().create(true).append(true).open(plan.log(node_index))?;
    let mut command = Command::new(&program);
    command
        .args(plan.arguments(node_index))
        .stdin(Stdio::piped())
        .stdout(log.try_clone()?)
        .stderr(log)
        .process_group(0)
        .kill_on_drop(true);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        // Variables for a single node must not apply to all of them.
        if text.starts_with("QUORATE_") && text != "QUORATE_LOG" {
            command.env_remove(&name);
        }
    }

    let mut child = command
        .spawn()
        .map_err(|error| Failure::from(error).with_context(format!("start {}", program.display())))?;
    // `Child::wait` closes the standard input unless it was taken.
    let stdin = child.stdin.take();
    Ok(Process { child, _stdin: stdin })
}

pub(super) fn ended_early(plan: &Plan, node_index: u16, status: ExitStatus) -> Failure {
    let name = plan.name(node_index);
    let log = last_lines(&plan.log(node_index));
    Failure::error(format!("{name} ended before the cluster was ready ({status}); {log}"))
}

pub(super) fn not_ready(plan: &Plan, node_index: u16, reason: &str) -> Failure {
    let name = plan.name(node_index);
    let log = last_lines(&plan.log(node_index));
    Failure::unreachable(format!("{name} is not ready after {} s: {reason}; {log}", READY_WITHIN.as_secs()))
}

fn last_lines(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    let first = lines.len().saturating_sub(LOG_LINES_SHOWN);
    let shown = lines[first..].join("\n  ");
    format!("last lines of {}:\n  {shown}", log.display())
}
