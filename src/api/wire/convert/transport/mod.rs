//! Converts the messages of `transport.proto`. Pure. See also `placement` and `merges`.

mod bootstrap;
mod raft;
mod replicas;

pub use bootstrap::*;
pub use raft::*;
pub use replicas::*;
