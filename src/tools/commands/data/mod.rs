//! Commands that read and write keys.

pub mod keys;
pub mod scan;
pub mod ls;
pub mod delete;
pub mod add;
pub(crate) mod watch_portion;
pub mod watch;
pub mod txn;
mod lock_signals;
mod lock_guard;
pub mod lock;
