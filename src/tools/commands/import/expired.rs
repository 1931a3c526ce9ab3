//! Lets the records of an export end when they would have ended in their cluster. Pure.

use std::time::Duration;

use crate::commands::common::records::Record;
use crate::commands::common::render::counted;

/// Counts the records that an import leaves out.
#[derive(Debug)]
pub(super) struct ExpiredRecords {
    /// With `--keep-expired`.
    are_kept: bool,
    count: u64,
}

impl ExpiredRecords {
    pub(super) fn new(are_kept: bool) -> ExpiredRecords {
        ExpiredRecords { are_kept, count: 0 }
    }

    /// The record with the time that it has left at `now_ms`. `None` if it has expired.
    pub(super) fn filter(&mut self, record: Record, now_ms: u64) -> Option<Record> {
        let Some((ttl, end_unix_s)) = record.ttl.and_then(|ttl| Some((ttl, ttl.end_unix_s()?))) else {
            return Some(record);
        };
        if self.are_kept {
            return Some(Record { ttl: Some(ttl.restarted()), ..record });
        }

        let left = Duration::from_secs(end_unix_s).saturating_sub(Duration::from_millis(now_ms));
        if left.is_zero() {
            self.count += 1;
            return None;
        }
        Some(Record { ttl: Some(ttl.older_by(ttl.duration().saturating_sub(left))), ..record })
    }

    /// What the user must know at the end.
    pub(super) fn remark(&self) -> Option<String> {
        (self.count > 0).then(|| {
            format!(
                "left out {}; to import such records, add --keep-expired",
                counted(self.count, "expired record")
            )
        })
    }
}
