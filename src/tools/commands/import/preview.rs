//! `quorate import --dry-run`: compares records with the cluster, and counts their keys.

use serde_json::json;

use quorate_api::error::Error;
use quorate_base::types::request::StoredValue;
use quorate_client::Kv;
use quorate_client::kv::ReadOptions;

use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::progress::Progress;
use crate::commands::common::records::Record;
use crate::commands::copies::reading::summary::TableSummary;
use crate::commands::import::source::Records;
use crate::commands::import::tally::{KeyTally, repeated_rows};

/// A read begins when this many records, or this many bytes of them, have gathered.
const READ_RECORDS: usize = 500;
const READ_BYTES: u64 = 1024 * 1024;

/// What an import would do. The last record of a key decides.
pub(super) struct Preview(KeyTally);

/// The mark of a key.
enum KeyEffect {
    New,
    Changed,
    Equal,
}

impl Preview {
    /// Compares all records, which have their stored keys.
    pub(super) async fn of(
        mut items: Records,
        kv: &Kv,
        progress: &mut Progress<'_>,
    ) -> Result<Preview, Failure> {
        let mut preview = Preview(KeyTally::new());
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

    /// `rows` is the number of records, if they are rows.
    pub(super) fn print(
        self,
        rows: Option<u64>,
        table: Option<TableSummary>,
        context: &Context,
    ) -> Result<(), Failure> {
        let [new, changed, equal, _] = self.0.count();
        let mut object = json!({ "new": new, "changed": changed, "equal": equal });
        let mut line = format!("keys to import: {new} new, {changed} changed, {equal} equal");
        if let Some(repeated) = rows.map(|rows| rows - new - changed - equal) {
            object["repeated"] = repeated.into();
            line += &repeated_rows(repeated);
        }
        if let Some(table) = table {
            table.add_to(&mut object, &mut line);
        }
        context.print_result(object, &(line + "; nothing was imported"))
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
            Some(stored)
                if stored.value == record.value
                    && stored.ttl.map(|ttl| ttl.seconds()) == record.ttl.map(|ttl| ttl.seconds()) =>
            {
                KeyEffect::Equal
            }
            Some(_) => KeyEffect::Changed,
        };
        self.0.add(&record.key, effect as usize);
    }
}
