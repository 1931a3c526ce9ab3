//! Decodes arbitrary bytes as the parts of a request, for tests with damaged input. Pure.

use quorate_api::wire::convert::kv;
use quorate_api::wire::proto::v1;
use quorate_base::types::RequestId;

use super::query::Query;
use super::write_body;

/// Decodes the parameters of a URL. Returns whether they are valid for a read.
pub fn query(bytes: &[u8]) -> bool {
    Query::parse(&String::from_utf8_lossy(bytes)).is_ok_and(|mut query| {
        query.range().is_ok()
            & query.consistency().is_ok()
            & query.text("keyspace").is_ok()
            & query.finish().is_ok()
    })
}

/// Decodes the body of `/v1/write`. Returns whether it is valid.
pub fn write(bytes: &[u8]) -> bool {
    write_body::parse(bytes).is_ok_and(|(conditions, operations)| {
        kv::decode_write(
            v1::WriteRequest { conditions, operations, ..Default::default() },
            RequestId::default(),
        )
        .is_ok()
    })
}
