//! What a client is told when a replica cannot be read. Pure.

use quorate_api::error::Error;
use quorate_api::wire::allowance::Allowance;
use quorate_base::types::GroupId;
use quorate_base::types::key::REQUEST_BYTES_MAX;
use quorate_storage::shard::read::ReadError;

/// Converts to the error that clients receive.
pub fn read_failed(error: ReadError, group: GroupId) -> Error {
    match error {
        ReadError::OutOfBounds { descriptor } => Error::StaleEpoch { group, current: vec![*descriptor] },
        ReadError::Ended => Error::StaleEpoch { group, current: Vec::new() },
        ReadError::TooMuch { bytes_max } if bytes_max != REQUEST_BYTES_MAX => Allowance::exceeded(),
        ReadError::TooMuch { .. } => Error::invalid("keys", error),
        ReadError::TooOld { .. } => Error::invalid("as_of", error),
        ReadError::NotYet { .. } | ReadError::Undecided | ReadError::Quarantined | ReadError::Frozen => {
            Error::unavailable(group, error)
        }
        ReadError::Machine(error) => Error::Internal(error.to_string()),
    }
}
