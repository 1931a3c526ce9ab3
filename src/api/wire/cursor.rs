//! Where a scan continues, as text for HTTP, the command and the libraries. Pure.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use prost::Message;

use crate::error::{Error, Result};
use crate::wire::proto::v1;
use quorate_base::types::{Key, KeyRange};

/// A position in the parts of a range. A range has two parts if it contains the keys of etcd clients, which are left out.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Cursor {
    part: u8,
    /// The last page of this part, without its keys.
    last: v1::ScanResponse,
}

impl Cursor {
    /// A position in a range of one part, without a snapshot. `resume` is that of a hash keyspace.
    pub fn at(rest: &KeyRange, resume: Option<Key>) -> Cursor {
        let last = v1::ScanResponse {
            resume: Some(range_message(rest)),
            unordered: resume.is_some(),
            resume_key: resume.unwrap_or_default(),
            ..v1::ScanResponse::default()
        };
        Cursor { part: 0, last }
    }

    /// The reverse of [`Cursor::at`]. `None` at the start of a part.
    pub fn rest(&self) -> Option<(KeyRange, Option<Key>)> {
        let v1::KeyRange { start, end } = self.last.resume.clone()?;
        let rest = KeyRange { start, end: Some(end).filter(|end| !end.is_empty()) };
        Some((rest, Some(self.last.resume_key.clone()).filter(|key| !key.is_empty())))
    }

    pub fn decode(text: &str, parts: &[KeyRange]) -> Result<Cursor> {
        let decode = || {
            let bytes = BASE64.decode(text).ok()?;
            let (part, last) = bytes.split_first()?;
            let (range, last) = (parts.get(usize::from(*part))?, v1::ScanResponse::decode(last).ok()?);
            let is_inside = |rest: &v1::KeyRange| {
                rest.start >= range.start
                    && range.end.as_ref().is_none_or(|end| !rest.end.is_empty() && rest.end <= end)
            };
            last.resume.as_ref().is_none_or(is_inside).then_some(Cursor { part: *part, last })
        };
        decode().ok_or_else(Cursor::invalid)
    }

    pub fn invalid() -> Error {
        Error::invalid(
            "cursor",
            "must be the cursor that a scan with the same parameters has returned as the next one",
        )
    }

    pub fn encode(&self) -> String {
        BASE64.encode([vec![self.part], self.last.encode_to_vec()].concat())
    }

    /// The same position, without the moment at which the earlier keys were read.
    pub fn into_fresh(mut self) -> Cursor {
        self.last.resume_as_of = Default::default();
        self.last.resume_border.clear();
        self
    }

    /// The request for everything from here on, also in the next part. `parts` are in the order of the scan.
    pub fn request(&self, parts: &[KeyRange], scan: v1::ScanRequest) -> v1::ScanRequest {
        let unread = &parts[usize::from(self.part)..];
        let rest = self.rest().map_or_else(|| unread[0].clone(), |(rest, _)| rest);
        let range = unread[1..].iter().fold(rest, |range, part| range.hull(part));

        let v1::ScanResponse { resume_as_of: as_of, resume_key, resume_border: border, .. } =
            self.last.clone();
        v1::ScanRequest { range: Some(range_message(&range)), as_of, resume_key, border, ..scan }
    }

    /// The position after the last page of a request; `None` at the end.
    pub fn after(parts: &[KeyRange], page: v1::ScanResponse) -> Option<Cursor> {
        let last = v1::ScanResponse { items: Vec::new(), answered: None, as_of: 0, ..page };
        let mut cursor = Cursor { part: 0, last };
        let (rest, _) = cursor.rest()?;

        if parts.len() > 1 {
            let (part, range) = (0..).zip(parts).find(|(_, range)| range.overlaps(&rest))?;
            cursor.part = part;
            cursor.last.resume = Some(range_message(&range.intersect(&rest)));
        }
        Some(cursor)
    }
}

pub fn range_message(range: &KeyRange) -> v1::KeyRange {
    v1::KeyRange { start: range.start.clone(), end: range.end.clone().unwrap_or_default() }
}
