//! Converts the messages of `kv.proto`. Pure.

mod requests;
mod responses;
mod watch;

pub use requests::*;
pub use responses::*;
pub use watch::*;
