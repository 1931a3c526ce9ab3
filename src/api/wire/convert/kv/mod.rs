//! Converts the messages of `kv.proto`. Pure.

mod ttl;
mod requests;
mod responses;
mod watch;
mod key_history;
mod range_checks;

pub use key_history::*;
pub use range_checks::*;
pub use requests::*;
pub use responses::*;
pub use watch::*;
