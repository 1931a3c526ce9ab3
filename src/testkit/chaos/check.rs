//! Runs the linearizability checker on a chaos run. Pure.
//!
//! The history comes from `driver.rs`. The result is one input of the verdict in `evaluation.rs`.

use crate::chaos::evaluation::Linearizability;
use crate::linear;
use crate::linear::{CheckResult, Options};
use crate::observed::{Observed, show};

/// Checks all requests together with the final reads.
pub fn check(mut history: Vec<Observed>, finals: &[Observed]) -> Linearizability {
    history.extend_from_slice(finals);

    match linear::check(&history, &Options::default()) {
        CheckResult::Linearizable(_) => Linearizability::Linearizable,
        CheckResult::Inconclusive { keys, .. } => {
            let keys: Vec<String> = keys.iter().map(show).collect();
            Linearizability::Undecided(format!("the search reached its limit for {}", keys.join(", ")))
        }
        CheckResult::Violated(violation) => {
            let lines = violation.to_string().lines().map(str::to_owned).collect();
            Linearizability::Violated(lines)
        }
    }
}
