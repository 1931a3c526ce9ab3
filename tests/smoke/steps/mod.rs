//! Crashes simulated nodes at every step of a split or merge.

mod cluster;
mod write_history;
mod cases;

mod merge;
mod scan;
mod split;
