//! Adds a checksum to each message between nodes, to detect corruption in the network. Pure.
//!
//! The checksum of TCP has only 16 bits, and proxies replace it. An undetected flipped bit could change a
//! vote, a matched position or a commit position, which no later check would find. The checksum covers the
//! whole message:
//!
//! ```text
//! message, as Protocol Buffers | CRC-32C of it, u32, little-endian
//! ```
//!
//! If it does not match, the call fails with `DATA_LOSS` and the sender retries, as after a broken
//! connection. Clients use plain gRPC without a checksum.
//!
//! The cost is small: hardware CRC-32C processes several GB/s. The sender copies the message once, because
//! the gRPC buffer cannot be read.

use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::wire::codec;

const CHECKSUM_BYTES: usize = 4;

/// A corrupt message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum Corrupt {
    /// The checksum does not match.
    #[error("message of {bytes} bytes is corrupt: checksum is {actual:08x}, expected {expected:08x}")]
    Checksum { bytes: usize, expected: u32, actual: u32 },
    /// The message is too short for a checksum.
    #[error("message of {0} bytes has no checksum")]
    Short(usize),
}

/// The codec of the service `Transport`.
#[derive(Debug)]
pub struct CheckedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for CheckedCodec<T, U> {
    fn default() -> Self {
        CheckedCodec(PhantomData)
    }
}

impl<T, U> Codec for CheckedCodec<T, U>
where
    T: Message + 'static,
    U: Message + Default + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ChecksumEncoder<T>;
    type Decoder = ChecksumDecoder<U>;

    fn encoder(&mut self) -> ChecksumEncoder<T> {
        ChecksumEncoder(PhantomData)
    }

    fn decoder(&mut self) -> ChecksumDecoder<U> {
        ChecksumDecoder(PhantomData)
    }
}

/// Adds the checksum.
#[derive(Debug)]
pub struct ChecksumEncoder<T>(PhantomData<T>);

impl<T: Message> Encoder for ChecksumEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let message = item.encode_to_vec();
        out.reserve(message.len() + CHECKSUM_BYTES);
        out.put_slice(&message);
        out.put_u32_le(crc32c::crc32c(&message));
        Ok(())
    }
}

/// Checks and removes the checksum.
#[derive(Debug)]
pub struct ChecksumDecoder<U>(PhantomData<U>);

impl<U: Message + Default + 'static> Decoder for ChecksumDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, message: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let sealed = message.copy_to_bytes(message.remaining());
        let message = open(sealed).map_err(|error| {
            tracing::warn!(%error, "rejected a corrupt message from another node");
            Status::data_loss(error.to_string())
        })?;
        codec::decode(message).map(Some)
    }
}

/// The message without its checksum.
fn open(mut sealed: Bytes) -> Result<Bytes, Corrupt> {
    let bytes = sealed.len().checked_sub(CHECKSUM_BYTES);
    let bytes = bytes.ok_or(Corrupt::Short(sealed.len()))?;
    let expected = sealed.split_off(bytes).get_u32_le();
    let actual = crc32c::crc32c(&sealed);
    match actual == expected {
        true => Ok(sealed),
        false => Err(Corrupt::Checksum { bytes, expected, actual }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sealed(message: &[u8]) -> Bytes {
        let checksum = crc32c::crc32c(message).to_le_bytes();
        [message, &checksum].concat().into()
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        for message in [&b""[..], b"m", b"a vote that is given"] {
            let whole = sealed(message);
            assert_eq!(open(whole.clone()).unwrap(), message);
            for bit in 0..whole.len() * 8 {
                let mut flipped = whole.to_vec();
                flipped[bit / 8] ^= 1 << (bit % 8);
                assert!(open(flipped.into()).is_err(), "bit {bit}");
            }
        }
    }

    #[test]
    fn a_truncated_message_is_rejected() {
        let whole = sealed(b"a vote that is given");
        for bytes in 0..whole.len() {
            assert!(open(whole.slice(..bytes)).is_err(), "{bytes} bytes");
        }
    }
}
