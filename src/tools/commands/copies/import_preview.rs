//! `quorate import --dry-run`: compares records with the cluster, and counts their keys.

use std::collections::HashMap;

use serde_json::json;
use tokio::sync::mpsc;

use quorate_api::error::Error;
use quorate_base::types::request::StoredValue;
use quorate_client::Kv;
use quorate_client::kv::ReadOptions;

use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::progress::Progress;
use crate::commands::common::records::Record;
use crate::commands::copies::lines::Item;
use crate::revert::digest;

/// A read begins when this many records, or this many bytes of them, have gathered.
const READ_RECORDS: usize = 500;
const READ_BYTES: u64 = 1024 * 1024;

/// What an import would do, by the digests of the keys. The last record of a key decides.
#[derive(Default)]
pub(super) struct Preview(HashMap<u128, KeyEffect>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyEffect {
    New,
    Changed,
    Equal,
}

impl Preview {
    /// Compares all records, which have their stored keys.
    pub(super) async fn of(
        mut items: mpsc::Receiver<Item<Result<Record, Failure>>>,
        kv: &Kv,
        progress: &mut Progress<'_>,
    ) -> Result<Preview, Failure> {
        let mut preview = Preview::default();
        loop {
            let mut records = Vec::new();
            let mut bytes = 0;
            while records.len() < READ_RECORDS
                && bytes < READ_BYTES
                && let Some(item) = items.recv().await
            {
                records.push(
                    item.content.map_err(|failure| failure.with_context(format!("line {}", item.line)))?,
                );
                bytes += item.bytes;
            }
            if records.is_empty() {
                return Ok(preview);
            }

            preview.compare(&records, kv).await?;
            progress.advance(records.len() as u64, bytes);
        }
    }

    pub(super) fn print(&self, context: &Context) -> Result<(), Failure> {
        let count = |effect| self.0.values().filter(|it| **it == effect).count();
        let [new, changed, equal] = [KeyEffect::New, KeyEffect::Changed, KeyEffect::Equal].map(count);
        context.print_result(
            json!({ "new": new, "changed": changed, "equal": equal }),
            &format!("keys to import: {new} new, {changed} changed, {equal} equal; nothing was imported"),
        )
    }

    async fn compare(&mut self, records: &[Record], kv: &Kv) -> Result<(), Error> {
        let mut parts = vec![records];
        while let Some(part) = parts.pop() {
            let keys = part.iter().map(|record| record.key.clone()).collect();
            match kv.batch_get_with_ttl(keys, ReadOptions::default()).await {
                Ok((found, _)) => {
                    part.iter().zip(found).for_each(|(record, stored)| self.add(record, stored))
                }
                // The values are too large for one answer.
                Err(Error::Invalid { .. }) if part.len() > 1 => {
                    parts.extend(part.rchunks(part.len().div_ceil(2)))
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn add(&mut self, record: &Record, stored: Option<StoredValue>) {
        let effect = match stored {
            None => KeyEffect::New,
            Some(stored) if stored.value == record.value && stored.ttl == record.ttl => KeyEffect::Equal,
            Some(_) => KeyEffect::Changed,
        };
        self.0.insert(digest(&[&record.key]), effect);
    }
}
