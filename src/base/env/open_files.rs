//! The limit of open files and sockets of this process.
//!
//! The default is often 1,024, which is too low for a node. The system usually allows many more.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::env::file_shares::FileShares;

/// Raises the limit to the maximum that the system allows. Returns the new limit.
pub fn raise_limit() -> u64 {
    let now = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: now.maximum, ..now };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
    limit()
}

/// How the current limit is divided.
pub fn shares() -> FileShares {
    FileShares::of(usize::try_from(limit()).unwrap_or(usize::MAX))
}

fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
