//! Converts times to live with their origins. Pure.

use quorate_base::types::Ttl;
use quorate_base::types::ttl::Origin;

use crate::error::{Error, Result};
use crate::wire::proto::v1;

pub(super) fn encode_origin(ttl: Ttl) -> Option<v1::TtlOrigin> {
    ttl.origin().map(|Origin { passed_s, began_unix_s }| v1::TtlOrigin { passed_s, began_unix_s })
}

fn decode_origin(origin: Option<v1::TtlOrigin>) -> Origin {
    let v1::TtlOrigin { passed_s, began_unix_s } = origin.unwrap_or_default();
    Origin { passed_s, began_unix_s }
}

/// An answer has the whole time, so that a library of any release renews with it.
pub(super) fn decode_stored_ttl(ttl_s: u32, origin: Option<v1::TtlOrigin>) -> Option<Ttl> {
    Ttl::with_origin(ttl_s, decode_origin(origin))
}

/// A put has the time that is left, so that a node of any release ends the key in time.
pub(super) fn decode_put_ttl(left_s: u32, origin: Option<v1::TtlOrigin>) -> Result<Ttl> {
    let origin = decode_origin(origin);
    let Some(seconds) = left_s.checked_add(origin.passed_s) else {
        let reason = format!("must be at most {} together with ttl_s", u32::MAX);
        return Err(Error::invalid("operations.put_with_ttl.ttl_origin.passed_s", reason));
    };
    Ttl::with_origin(seconds, origin)
        .ok_or_else(|| Error::invalid("operations.put_with_ttl.ttl_s", "must be at least 1"))
}
