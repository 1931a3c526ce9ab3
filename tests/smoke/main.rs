//! One short test of each main feature with real processes, six seeds of the simulation, and crashes at every step.
//!
//! These tests need no root, and their time limits only detect a hang. The program `processes` has the thorough ones.

#![allow(clippy::unwrap_used)]

use quorate_simulation as simulation;
use quorate_test_support as support;

mod commands;
mod failures;
mod interfaces;
mod seeds;
#[allow(unreachable_pub)]
mod steps;

/// Runs a command that must succeed, with a time limit for a busy machine. Returns its output.
async fn run(endpoints: &str, words: &str) -> String {
    support::run(endpoints, &format!("{words} --timeout {}s", support::READY.as_secs())).await
}
