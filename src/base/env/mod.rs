//! Access to the operating system: clock, random numbers, files and tasks, with replacements for tests.

pub mod clock;
pub mod rng;
pub mod files;
pub mod input;
pub mod read_only;
pub mod file_shares;
pub mod open_files;
pub mod lifetime;
pub mod tasks;
pub mod turn;
pub mod disk_reads;
pub mod read_delay;
pub mod faults;
pub mod throttle;
pub mod sync;
