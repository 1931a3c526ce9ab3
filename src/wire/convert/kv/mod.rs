//! Converts the messages of `kv.proto`. Pure.

mod requests;
mod responses;
mod follow;

pub(crate) use follow::*;
pub(crate) use requests::*;
pub(crate) use responses::*;
