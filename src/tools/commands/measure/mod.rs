//! The command `bench`.

pub mod load;
pub mod bench;
