//! `quorate scan`: lists or counts the keys of a range.

use std::cell::Cell;

use clap::Args;
use futures::TryStreamExt as _;
use serde_json::json;

use quorate_api::wire::request::Page;
use quorate_base::types::Key;
use quorate_base::types::request::KeyValue;
use quorate_client::Kv;
use quorate_client::kv::{Cursor, ScanOptions};

use crate::commands::common::consistency::{ConsistencyArgs, PerShardArgs};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::common::waiting::with_progress;
use crate::commands::data::keys::{EncodingArgs, KeyspaceArgs, RangeArgs, key_object, line_limit};

#[derive(Debug, Args)]
#[command(after_help = "\
Prints a key, a tab and its value on each line. Control characters and binary data are escaped; use
-o json or `export` to get exact bytes. Keys of a hash keyspace are listed bucket by bucket and are
sorted only within each bucket. Keys of etcd clients are left out: read them with etcdctl.

All keys are from one moment, unless an option says otherwise.

To read pages in a script, use -o json and --limit, and begin with --cursor ''. The last line is then
an object whose field next is the cursor for the next page, or null. A cursor never expires, so each
page has its own moment.

Example:
  quorate scan --prefix user/ --limit 10
  quorate scan --prefix account/ --at 5m
  quorate scan --prefix session/ --count
  quorate scan --start a --end m --reverse --keys-only -o json
  quorate scan --keyspace orders --prefix 2024-")]
pub struct ScanArgs {
    #[command(flatten)]
    range: RangeArgs,
    /// Maximum number of keys; 0 for all. Default: 1000 on a terminal, otherwise all
    #[arg(long)]
    limit: Option<u64>,
    /// Continue an earlier command with the same range and order, which has printed this cursor
    #[arg(long, value_name = "CURSOR")]
    cursor: Option<String>,
    /// List keys in descending order
    #[arg(long)]
    reverse: bool,
    /// Print no values
    #[arg(long)]
    keys_only: bool,
    /// Print only the number of all keys in the range
    #[arg(long, conflicts_with_all = ["limit", "cursor", "reverse", "keys_only"])]
    count: bool,
    #[command(flatten)]
    consistency: ConsistencyArgs,
    #[command(flatten)]
    shards: PerShardArgs,
    #[command(flatten)]
    keyspace: KeyspaceArgs,
    #[command(flatten)]
    encoding: EncodingArgs,
}

/// Lists the keys of a range.
pub async fn run(args: ScanArgs, context: &Context) -> Result<(), Failure> {
    let mut options = ScanOptions::of(args.range.range(&args.encoding)?);
    options.limit = line_limit(args.limit, context.environment.stdout_is_terminal);
    options.reverse = args.reverse;
    options.keys_only = args.keys_only;
    let kv = args.shards.applied_to(args.keyspace.listing_kv(&options.range, context)?);
    options.options = args.consistency.options(&kv, options.range.clone()).await?;

    let mut resume = None;
    if let Some(text) = args.cursor.as_ref().filter(|text| !text.is_empty()) {
        Cursor { rest: options.range, resume } = Cursor::decode(text, &options.range)?;
    }

    if args.count {
        let count = Cell::new(0);
        let progress = || format!("counted {} so far", counted(count.get(), "key"));
        with_progress(count_keys(&kv, options, &count), progress, context).await?;
        let count = count.get();
        return context.print_result(json!({ "count": count }), &count.to_string());
    }

    let next = list_keys(&kv, options, resume, context).await?.map(|cursor| cursor.to_string());
    if args.cursor.is_some() && context.is_json() {
        return context.print_json(json!({ "next": next }));
    }
    if let Some(next) = next {
        context
            .environment
            .notify(format!("there may be more keys: see --limit, or continue with --cursor {next}"));
    }
    Ok(())
}

/// Prints keys up to the limit, and returns where the others begin.
async fn list_keys(
    kv: &Kv,
    options: ScanOptions,
    resume: Option<Key>,
    context: &Context,
) -> Result<Option<Cursor>, Failure> {
    let keys_only = options.keys_only;
    let mut pages = kv.scan_resuming(options, resume);
    let mut is_told = false;
    let mut position = None;
    while let Some(page) = pages.try_next().await? {
        if page.unordered.is_some() && !is_told {
            let order =
                "this is a hash keyspace: keys are listed bucket by bucket, sorted only within each bucket";
            context.environment.notify(order);
            is_told = true;
        }
        print_page(&page, keys_only, context)?;
        context.environment.flush()?;
        position = Cursor::after(&page);
    }
    Ok(position)
}

async fn count_keys(kv: &Kv, options: ScanOptions, count: &Cell<usize>) -> Result<(), Failure> {
    let mut pages = kv.scan(ScanOptions { limit: None, keys_only: true, ..options });
    while let Some(page) = pages.try_next().await? {
        count.set(count.get() + page.items.len());
    }
    Ok(())
}

fn print_page(page: &Page, keys_only: bool, context: &Context) -> Result<(), Failure> {
    for KeyValue { key, versioned } in &page.items {
        if context.is_json() {
            let mut object = key_object(key);
            if !keys_only {
                text::insert_bytes(&mut object, "value", &versioned.value);
            }
            text::insert_ttl(&mut object, page.ttls.get(key).copied());
            object.insert("version".into(), text::timestamp(versioned.version).into());
            context.print_json(object)?;
            continue;
        }
        let key = text::shown(key);
        if keys_only {
            context.environment.print(format!("{key}\n"))?;
        } else {
            let value = text::shown(&versioned.value);
            context.environment.print(format!("{key}\t{value}\n"))?;
        }
    }
    Ok(())
}
