//! Decodes protobuf messages with a limit on their number of fields. Pure.
//!
//! An empty repeated field needs 2 bytes in a message but about 100 bytes in memory, so that a message of 8
//! MiB could allocate 400 MiB. The fields are therefore counted before the message is decoded.

use std::marker::PhantomData;

use bytes::{Buf as _, Bytes};
use prost::encoding::{DecodeContext, decode_key, skip_field};
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::ProstEncoder;

use crate::error::Error;
use crate::wire::status::to_status;

/// Maximum number of fields in a message, counting each repetition. The largest messages have a few thousand.
const FIELDS_MAX: usize = 64 * 1024;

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
    type Encoder = ProstEncoder<T>;
    type Decoder = BoundedDecoder<U>;

    fn encoder(&mut self) -> ProstEncoder<T> {
        ProstEncoder::new(BufferSettings::default())
    }

    fn decoder(&mut self) -> BoundedDecoder<U> {
        BoundedDecoder(PhantomData)
    }
}

/// Rejects messages with more than `FIELDS_MAX` fields.
#[derive(Debug, Clone)]
pub struct BoundedDecoder<U>(PhantomData<U>);

impl<U: Message + Default> Decoder for BoundedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let bytes = buffer.copy_to_bytes(buffer.remaining());
        decode(bytes).map(Some)
    }
}

/// Decodes the message of a call.
pub fn decode<U: Message + Default>(bytes: Bytes) -> Result<U, Status> {
    let wrong = |error: DecodeError| Status::internal(error.to_string());
    let fields = count_fields(&bytes).map_err(wrong)?;
    if fields > FIELDS_MAX {
        let error = Error::invalid("request", format!("{fields} fields exceed the limit of {FIELDS_MAX}"));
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
    use tonic::Code;

    use crate::wire::proto::v1;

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
}
