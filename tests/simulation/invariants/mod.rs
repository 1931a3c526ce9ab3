//! Invariants that must hold at every moment of a run, whatever faults occur. Each one receives observations
//! of the cluster and reports the first violation. Pure.

pub mod leaders;
pub mod voters;
pub mod votes;
pub mod entries;
pub mod states;
pub mod ranges;
pub mod replicas;
pub mod records;

/// A description of the violation.
pub type Violation = String;
