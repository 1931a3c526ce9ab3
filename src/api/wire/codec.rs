//! Decodes protobuf messages with a limit on their number of fields. Pure.
//!
//! An empty repeated field needs 2 bytes in a message but about 100 bytes in memory, so that a message of 8
//! MiB could allocate 400 MiB. The fields are therefore counted before the message is decoded.

use std::any::TypeId;
use std::marker::PhantomData;

use bytes::{Buf as _, Bytes};
use prost::encoding::{DecodeContext, decode_key, skip_field};
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::error::Error;
use crate::wire::proto::{etcd, v1};
use crate::wire::status::to_status;

/// Maximum number of fields in a message, counting each repetition. The largest messages have a few thousand.
const FIELDS_MAX: usize = 64 * 1024;
/// The same for the answers with a field for each shard, event or lease. Only a server can send them.
const LISTED_FIELDS_MAX: usize = 1024 * 1024;
/// Part of the message of a refusal.
pub(super) const TOO_MANY_FIELDS: &str = "fields exceed the limit";

/// The codec of all gRPC calls. `proto/generate` puts it into the generated code.
#[derive(Debug, Clone)]
pub struct BoundedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for BoundedCodec<T, U> {
    fn default() -> BoundedCodec<T, U> {
        BoundedCodec(PhantomData)
    }
}

impl<T, U> Codec for BoundedCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ExactEncoder<T>;
    type Decoder = BoundedDecoder<U>;

    fn encoder(&mut self) -> ExactEncoder<T> {
        ExactEncoder(PhantomData)
    }

    fn decoder(&mut self) -> BoundedDecoder<U> {
        BoundedDecoder(PhantomData)
    }
}

/// Allocates the length of a message at once. A buffer that doubles would copy a long message, and take up to twice its memory.
#[derive(Debug, Clone)]
pub struct ExactEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for ExactEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        message.encode_raw(buffer);
        Ok(())
    }
}

/// Rejects messages with too many fields.
#[derive(Debug, Clone)]
pub struct BoundedDecoder<U>(PhantomData<U>);

impl<U: Message + Default + 'static> Decoder for BoundedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let bytes = buffer.copy_to_bytes(buffer.remaining());
        decode(bytes).map(Some)
    }
}

/// Decodes the message of a call.
pub fn decode<U: Message + Default + 'static>(bytes: Bytes) -> Result<U, Status> {
    let wrong = |error: DecodeError| Status::internal(error.to_string());
    let fields = count_fields(&bytes).map_err(wrong)?;
    let lists = [
        TypeId::of::<v1::OverviewResponse>(),
        TypeId::of::<v1::WatchRoutesResponse>(),
        TypeId::of::<etcd::WatchResponse>(),
        TypeId::of::<etcd::LeaseLeasesResponse>(),
    ];
    let fields_max = if lists.contains(&TypeId::of::<U>()) { LISTED_FIELDS_MAX } else { FIELDS_MAX };
    if fields > fields_max {
        let error = Error::invalid("request", format!("{fields} {TOO_MANY_FIELDS} of {fields_max}"));
        return Err(to_status(&error, None));
    }
    U::decode(bytes).map_err(wrong)
}

fn count_fields(mut bytes: &[u8]) -> Result<usize, DecodeError> {
    let mut fields = 0;
    while !bytes.is_empty() {
        let (tag, kind) = decode_key(&mut bytes)?;
        skip_field(kind, tag, &mut bytes, DecodeContext::default())?;
        fields += 1;
    }
    Ok(fields)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_base::types::overview::{Overview, ShardOverview};
    use quorate_base::types::report::{Load, ShardReport};
    use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor, Size};
    use quorate_base::types::{KeyRange, NodeId, ReplicaId, ShardId};
    use tonic::Code;

    use crate::wire::connector::MESSAGE_BYTES_MAX;
    use crate::wire::convert::admin::{overview_of, overview_out};

    use super::*;

    #[test]
    fn too_many_fields_are_rejected_before_decoding() {
        let many = |count: usize| Bytes::from([0x12, 0].repeat(count));
        let write = decode::<v1::WriteRequest>(many(FIELDS_MAX)).unwrap();
        assert_eq!(write.operations.len(), FIELDS_MAX);
        let refused = decode::<v1::WriteRequest>(many(FIELDS_MAX + 1)).unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument);
        let torn = decode::<v1::WriteRequest>(Bytes::from_static(&[0x12, 9])).unwrap_err();
        assert_eq!(torn.code(), Code::Internal);
    }

    fn listed_shard(number: u64) -> ShardOverview {
        let id = ShardId(number);
        let replicas = [1, 2, 3].map(|node| Replica { id: ReplicaId(3 * number + node), node: NodeId(node) });
        let range = KeyRange::of_prefix(format!("customers/orders/{number:012}").as_bytes());
        let report = ShardReport {
            shard: id,
            epoch: Epoch::default(),
            leader: replicas[0].id,
            term: 7,
            led_for: Duration::from_secs(86_400),
            learners: Vec::new(),
            lags: replicas.iter().map(|replica| (replica.id, 1)).collect(),
            size: Size { keys: 1 << 20, bytes: 1 << 30 },
            load: Load { operations: 1_000, bytes: 1 << 20 },
            sample: Vec::new(),
        };
        let shard = ShardDescriptor { id, range, epoch: report.epoch, replicas: replicas.into() };
        ShardOverview { shard, report: Some(report), busy_for: Duration::ZERO, quiet_for: Duration::ZERO }
    }

    #[test]
    fn an_overview_of_100_000_shards_is_encoded_and_decoded() {
        let shards = (1..=100_000).map(listed_shard).collect();
        let overview = Overview { driver: NodeId(1), shards, ..Overview::default() };
        let encoded = overview_out(overview.clone()).encode_to_vec();
        assert!(encoded.len() < MESSAGE_BYTES_MAX / 3, "{} bytes", encoded.len());
        assert!(overview_of(decode(encoded.into()).unwrap()).unwrap() == overview);
    }
}
