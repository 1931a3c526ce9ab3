//! `quorate ls`: lists one level of keys, like the entries of a folder.

use clap::Args;
use futures::TryStreamExt as _;

use quorate_base::types::read::ConsistentSnapshot;
use quorate_base::types::{Key, KeyRange};
use quorate_client::Kv;
use quorate_client::kv::ScanOptions;

use crate::commands::common::consistency::PerShardArgs;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::text;
use crate::commands::data::keys::{EncodingArgs, KeyspaceArgs, key_object, line_limit};

/// The keys of one request. It is small behind a folder, since the next one may be large too, and doubles otherwise.
const READ_KEYS_MIN: u32 = 16;
const READ_KEYS_MAX: u32 = 4_096;

#[derive(Debug, Args)]
#[command(after_help = "\
Prints the keys that begin with the prefix. Keys that have the separator behind the prefix are one
folder, which is printed once, up to that separator. The keys in a folder are not read, so the time
depends only on the number of lines. The list is from one moment, and needs ordered keys.

Example:
  quorate ls
  quorate ls app/
  quorate ls session: --separator :")]
pub struct LsArgs {
    /// The folder with its separator, or any other beginning of keys
    #[arg(default_value = "", hide_default_value = true)]
    prefix: String,
    /// The character that ends the name of a folder
    #[arg(long, value_name = "CHARACTER", default_value_t = '/')]
    separator: char,
    /// Maximum number of lines; 0 for all. Default: 1000 on a terminal, otherwise all
    #[arg(long)]
    limit: Option<u64>,
    #[command(flatten)]
    shards: PerShardArgs,
    #[command(flatten)]
    keyspace: KeyspaceArgs,
    #[command(flatten)]
    encoding: EncodingArgs,
}

/// A key or a folder.
struct Entry {
    name: Key,
    is_folder: bool,
}

impl Entry {
    fn of(key: &Key, prefix_bytes: usize, separator: &[u8]) -> Entry {
        let at = key[prefix_bytes..].windows(separator.len()).position(|bytes| bytes == separator);
        let end = at.map_or(key.len(), |at| prefix_bytes + at + separator.len());
        Entry { name: key.slice(..end), is_folder: at.is_some() }
    }

    /// The first key behind it.
    fn end(&self) -> Option<Key> {
        if self.is_folder { KeyRange::of_prefix(&self.name).end } else { KeyRange::of_key(&self.name).end }
    }
}

/// Lists one level below a prefix.
pub async fn run(args: LsArgs, context: &Context) -> Result<(), Failure> {
    let prefix = args.encoding.decode("PREFIX", &args.prefix)?;
    let separator = args.separator.to_string();
    let limit = line_limit(args.limit, context.environment.stdout_is_terminal);
    let mut range = KeyRange::of_prefix(&prefix);
    let kv = args.shards.applied_to(args.keyspace.listing_kv(&range, context)?);
    let mut reader = Reader { kv, snapshot: None, keeps_moment: !args.shards.per_shard };

    let mut lines = 0;
    let mut last_name = None;
    let mut wanted = READ_KEYS_MIN;
    while !range.is_empty() {
        let keys = reader.first_keys(range.clone(), wanted).await?;
        let entries: Vec<Entry> =
            keys.iter().map(|key| Entry::of(key, prefix.len(), separator.as_bytes())).collect();
        for entry in
            entries.iter().filter(|entry| last_name.replace(entry.name.clone()).as_ref() != Some(&entry.name))
        {
            if limit == Some(lines) {
                context.environment.notify("there are more: see --limit");
                return Ok(());
            }
            print(entry, context)?;
            lines += 1;
        }
        context.environment.flush()?;

        let Some(last) = entries.last().filter(|_| entries.len() >= wanted as usize) else { break };
        let Some(end) = last.end() else { return Ok(()) };
        wanted = if last.is_folder { READ_KEYS_MIN } else { READ_KEYS_MAX.min(2 * wanted) };
        range.start = end;
    }
    Ok(())
}

/// Reads ranges at the moment of the first one.
struct Reader {
    kv: Kv,
    snapshot: Option<ConsistentSnapshot>,
    keeps_moment: bool,
}

impl Reader {
    /// At least `wanted` keys, unless the range has fewer.
    async fn first_keys(&mut self, range: KeyRange, wanted: u32) -> Result<Vec<Key>, Failure> {
        // Without a limit, so that the node chooses a moment for the whole range.
        let scan = ScanOptions { page_keys: wanted, keys_only: true, ..ScanOptions::of(range) };

        let mut pages = self.kv.scan_continuing(scan, self.snapshot.clone());
        let mut keys = Vec::new();
        while keys.len() < wanted as usize
            && let Some(page) = pages.try_next().await?
        {
            if page.unordered.is_some() {
                return Err(Failure::bad_input(
                    "a hash keyspace has no folders; use 'quorate scan --keys-only'",
                ));
            }
            if self.keeps_moment && page.rest_snapshot.is_some() {
                self.snapshot = page.rest_snapshot;
            }
            keys.extend(page.items.into_iter().map(|item| item.key));
        }
        Ok(keys)
    }
}

fn print(entry: &Entry, context: &Context) -> Result<(), Failure> {
    let mut object = key_object(&entry.name);
    object.insert("folder".into(), entry.is_folder.into());
    context.print_result(object, &text::shown(&entry.name))
}
