//! Tags, by which an undo finds the versions that one job has made. Pure.
//!
//! A *job* is a command with many writes, such as an import. All its request ids end with the same 48 bits, and each stored
//! version has its request id. The ids of other writes have random bits there, except for a mark in those of expiries.

use serde::{Deserialize, Serialize};

use crate::types::RequestId;
use crate::types::read::ChangesPage;
use crate::types::request::KeyVersion;

/// The last bytes in the id of an expiry. A longer mark would leave too few random bits to tell concurrent ones apart.
const EXPIRY_MARK: &[u8; 4] = b"\xe7ttl";

/// The id of a write with which a leader deletes keys whose time to live is over.
pub fn expiry_request_id(wall_ms: u64, mut random: [u8; 10]) -> RequestId {
    *random.last_chunk_mut().expect("the mark is shorter") = *EXPIRY_MARK;
    RequestId::new(wall_ms, random)
}

/// The end of a request id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobTag(pub [u8; JobTag::BYTES]);

impl JobTag {
    pub const BYTES: usize = 6;

    pub fn of(id: RequestId) -> JobTag {
        JobTag(*id.0.last_chunk().expect("an id is longer than a tag"))
    }

    /// The id of a write of the job. Its time cannot tell it from the others, since a retry can change that. The lowest 26 bits
    /// of the number do.
    pub fn request_id(self, wall_ms: u64, number: u32) -> RequestId {
        // The version and the variant of a UUID take the highest four bits of the first byte, and two of the third.
        let counter = [(number >> 22) as u8, (number >> 14) as u8, (number >> 8) as u8, number as u8];

        let mut bytes = [0; 10];
        bytes[..4].copy_from_slice(&counter);
        bytes[4..].copy_from_slice(&self.0);
        RequestId::new(wall_ms, bytes)
    }
}

/// A version with the tag of its write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaggedVersion {
    pub version: KeyVersion,
    /// `None` if its source does not say it.
    pub tag: Option<JobTag>,
}

impl TaggedVersion {
    /// Whether this is the deletion that has ended a time to live. Those by a node of 0.11.0 look like those of a client.
    pub fn is_expiry(&self) -> bool {
        self.version.value.is_none() && self.tag.is_some_and(|tag| tag.0.ends_with(EXPIRY_MARK))
    }
}

impl From<KeyVersion> for TaggedVersion {
    fn from(version: KeyVersion) -> TaggedVersion {
        TaggedVersion { version, tag: None }
    }
}

/// A page of versions with their tags.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaggedPage {
    pub page: ChangesPage,
    /// One for each version. Empty in the answer of a node of 0.11.0.
    pub tags: Vec<JobTag>,
}

impl TaggedPage {
    pub fn take_versions(&mut self) -> Vec<TaggedVersion> {
        let mut tags = self.tags.drain(..);
        self.page.versions.drain(..).map(|version| TaggedVersion { version, tag: tags.next() }).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn ids_of_a_job_keep_their_tag_and_differ_in_26_bits_at_any_time() {
        let tag = JobTag([0xff, 1, 2, 3, 4, 0xff]);
        let numbers = (0..26).map(|bit: u32| 1_u32 << bit).chain([0]);
        let ids: BTreeSet<RequestId> =
            numbers.map(|number| tag.request_id(number.into(), number).at(7)).collect();

        assert_eq!(ids.len(), 27);
        assert!(ids.iter().all(|id| id.is_valid() && JobTag::of(*id) == tag));
    }
}
