//! Adds versions to a key. Pure.

use bytes::Bytes;

use quorate_base::codec::layout;
use quorate_base::codec::layout::{STORED_BYTES_MAX, Slot};
use quorate_base::types::shard::Size;
use quorate_base::types::{Timestamp, Ttl};

use crate::engine::Overlay;
use crate::engine::overlay::View;
use crate::machine::MachineError;
use crate::mvcc::version::{Author, Content, HEADER_BYTES_MAX, Header, Version};

/// The newest version of a key, read before a write.
pub struct Current<'k> {
    slot: Slot,
    key: &'k [u8],
    location: Vec<u8>,
    newest: Option<(Header, Vec<u8>)>,
}

impl<'k> Current<'k> {
    /// Reads the newest version of a key.
    pub fn of(view: &impl View, slot: Slot, key: &'k [u8]) -> Result<Current<'k>, MachineError> {
        let location = layout::newest(slot, key);
        let newest = match view.get(&location)? {
            Some(record) => Some((Header::of(&record)?, record)),
            None => None,
        };
        Ok(Current { slot, key, location, newest })
    }

    /// A key that is known to have no version.
    pub fn absent(slot: Slot, key: &'k [u8]) -> Current<'k> {
        Current { slot, key, location: layout::newest(slot, key), newest: None }
    }

    /// A key whose newest version was found by a scan at `location`.
    pub fn found(
        slot: Slot,
        key: &'k [u8],
        location: Vec<u8>,
        record: Vec<u8>,
    ) -> Result<Current<'k>, MachineError> {
        Ok(Current { slot, key, location, newest: Some((Header::of(&record)?, record)) })
    }

    /// The newest version, even if it is a tombstone.
    pub fn header(&self) -> Option<Header> {
        self.newest.as_ref().map(|(header, _)| *header)
    }

    /// Timestamp of the current value; `ZERO` if there is none.
    pub fn version(&self) -> Timestamp {
        match &self.newest {
            Some((header, _)) if !header.is_tombstone() => header.author.timestamp,
            _ => Timestamp::ZERO,
        }
    }

    /// The time to live of the current value.
    pub fn ttl(&self) -> Option<Ttl> {
        self.header().and_then(|header| header.ttl)
    }

    /// Size of the key and its value; zero if it has no value.
    pub fn size(&self) -> Result<Size, MachineError> {
        match &self.newest {
            Some((header, record)) if !header.is_tombstone() => {
                Ok(Size::of(self.key, header.value_bytes(record)?))
            }
            Some(_) | None => Ok(Size::default()),
        }
    }

    /// Stores a value. Long values are stored in chunks.
    pub fn put(self, overlay: &mut Overlay<'_>, author: Author, value: &Bytes, ttl: Option<Ttl>) {
        let ttl_bytes = ttl.map_or(0, Ttl::stored_bytes);
        let record_bytes_max = STORED_BYTES_MAX - HEADER_BYTES_MAX - ttl_bytes;
        let fits = self.location.len() + value.len() <= record_bytes_max;
        let content = if fits {
            Content::Value(value.clone())
        } else {
            self.put_chunks(overlay, author.timestamp, value)
        };

        self.replace(overlay, Version { author, content, ttl });
    }

    /// Adds a tombstone. The caller must have checked that the key has a value.
    pub fn delete(self, overlay: &mut Overlay<'_>, author: Author) {
        let content = Content::Tombstone;
        self.replace(overlay, Version { author, content, ttl: None });
    }

    fn put_chunks(&self, overlay: &mut Overlay<'_>, timestamp: Timestamp, value: &Bytes) -> Content {
        let key_bytes = layout::chunk(self.slot, self.key, timestamp, 0).len();
        let chunk_bytes = STORED_BYTES_MAX.saturating_sub(key_bytes).max(1);

        let mut chunks = 0;
        for chunk in value.chunks(chunk_bytes) {
            let location = layout::chunk(self.slot, self.key, timestamp, chunks);
            overlay.put(location, chunk.to_vec());
            chunks += 1;
        }

        Content::Chunked { chunks, bytes: u32::try_from(value.len()).unwrap_or(u32::MAX) }
    }

    /// Makes `version` the newest one, and keeps the previous one as an older version.
    fn replace(self, overlay: &mut Overlay<'_>, version: Version) {
        // The index of expiring keys lists a key while its newest version has a time to live.
        match (self.ttl(), version.ttl) {
            (None, Some(_)) => overlay.put(layout::expiring(self.slot, self.key), Vec::new()),
            (Some(_), None) => overlay.delete(layout::expiring(self.slot, self.key)),
            (None, None) | (Some(_), Some(_)) => {}
        }

        if let Some((header, record)) = self.newest {
            let is_deletion = version.content == Content::Tombstone;
            let put_at = if is_deletion { None } else { Some(version.author.timestamp) };
            overlay.put(older_location(self.slot, self.key, header, record.len(), put_at), record);
        }

        overlay.put(self.location, version.encode());
    }
}

/// Where a replaced version of this many bytes is stored. `put_at` is the timestamp of the next version, unless that is a
/// deletion.
pub(crate) fn older_location(
    slot: Slot,
    key: &[u8],
    replaced: Header,
    bytes: usize,
    put_at: Option<Timestamp>,
) -> Vec<u8> {
    let timestamp = replaced.author.timestamp;
    if let Some(end) = put_at
        && !replaced.is_tombstone()
        && !replaced.is_chunked()
    {
        let ended = layout::ended(slot, key, timestamp, end);
        if ended.len() + bytes <= STORED_BYTES_MAX {
            return ended;
        }
    }

    layout::history(slot, key, timestamp)
}
