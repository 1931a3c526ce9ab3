//! `quorate watch`: prints changes of keys as they happen.

use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use futures::StreamExt;
use serde_json::{Map, Value as Json};

use quorate_api::error::Advice;
use quorate_api::wire::output::change_object;
use quorate_base::types::command::shell_word;
use quorate_base::types::read::WatchStart;
use quorate_base::types::request::KeyVersion;
use quorate_base::types::{KeyRange, Timestamp};
use quorate_client::watch::{PROGRESS_DEFAULT, Resolve};
use quorate_client::{WatchOptions, watch};

use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::global::parse_time;
use crate::commands::common::text;
use crate::commands::data::keys::{EncodingArgs, KeyspaceArgs, RangeArgs};
use crate::commands::data::watch_portion::Portion;

#[derive(Debug, Args)]
#[command(after_help = "\
Prints `put` with the key, the value and the version, or `delete` with the key and the version, separated by
tabs. Every change of a key is printed, and its versions rise. Changes of different keys can come in any
order. With -o json, lines with `resolved` say that everything up to this timestamp has been printed: pass it
to --after to continue there later, with the --cluster that `status` prints. That works for 10 minutes by default.

With --limit, changes are printed in the order of their versions, and the last write is printed completely.
Then the command says where to continue. Without --limit, the version of the last printed change is not such a
place: other keys can still have changes below it.

Keys of etcd clients are left out: use etcdctl. In a hash keyspace, the right to read the whole keyspace is
needed.

Example:
  quorate watch --prefix user/ --current
  quorate watch lock --limit 1
  quorate watch --keyspace orders --after 117819895350558720 -o json")]
pub struct WatchArgs {
    /// Key to watch; without it and without a range, all keys
    #[arg(conflicts_with_all = ["prefix", "start", "end"])]
    key: Option<String>,
    #[command(flatten)]
    range: RangeArgs,
    /// First print the current keys
    #[arg(long, conflicts_with = "after")]
    current: bool,
    /// Begin with the changes after this resolved timestamp. For a single key, also after its version
    #[arg(long, value_name = "VERSION")]
    after: Option<u64>,
    /// End after this number of changes, and the other changes of the last write
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Print the resolved timestamp in this interval, also if no key changes [default: 60s, only with -o json]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    progress: Option<Duration>,
    #[command(flatten)]
    keyspace: KeyspaceArgs,
    #[command(flatten)]
    encoding: EncodingArgs,
}

impl WatchArgs {
    fn options(&self) -> Result<WatchOptions, Failure> {
        let range = match &self.key {
            Some(key) => KeyRange::of_key(&self.encoding.decode("KEY", key)?),
            None => self.range.range(&self.encoding)?,
        };
        let start = match self.after {
            Some(after) => WatchStart::After(Timestamp(after)),
            None if self.current => WatchStart::Current,
            None => WatchStart::Now,
        };
        let progress = self.progress.unwrap_or(PROGRESS_DEFAULT);
        Ok(WatchOptions { ranges: self.keyspace.parts(&range), start, progress })
    }

    /// The same watch, after this resolved timestamp.
    fn continuation(&self, resolved: String, context: &Context) -> String {
        let mut flags =
            Vec::from_iter(self.keyspace.keyspace.iter().map(|name| ("keyspace", name.to_string())));
        flags.extend(self.range.flags());
        flags.extend(self.limit.map(|limit| ("limit", limit.to_string())));
        flags.push(("after", resolved));

        let words = format!("watch{}", self.encoding.flag());
        match &self.key {
            Some(key) if key.starts_with('-') => {
                format!("{} -- {}", context.command(&words, &flags), shell_word(key))
            }
            Some(key) => context.command(&format!("{words} {}", shell_word(key)), &flags),
            None => context.command(&words, &flags),
        }
    }
}

/// Prints changes until the limit is reached.
pub async fn run(args: WatchArgs, context: &Context) -> Result<(), Failure> {
    let options = args.options()?;
    if args.limit.is_some() {
        context.pin_cluster(context.timeout()).await?;
    }

    let resolve = if args.limit.is_some() { Resolve::Promptly } else { Resolve::InIntervals };
    let mut batches = watch::start_resolving(Arc::new(args.keyspace.kv(context)?), options, resolve);
    let mut portion = args.limit.map(|limit| Portion::new(limit, args.current));
    let prints_resolved = context.is_json() || args.progress.is_some();
    let mut has_begun = false;
    while let Some(batch) = batches.next().await {
        let batch = match batch {
            Ok(batch) => batch,
            Err(error) if has_begun && !matches!(error.advice(), Advice::Fix | Advice::Stop) => {
                context.environment.notify(format!("{error}; the watch continues as soon as possible"));
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        has_begun = true;
        let batch = match &mut portion {
            Some(portion) => portion.admit(batch),
            None => batch,
        };
        batch.changes.iter().try_for_each(|change| print(change, context))?;
        let is_complete = portion.as_ref().is_some_and(Portion::is_complete);
        match batch.resolved.map(text::timestamp) {
            Some(resolved) if prints_resolved => {
                let object = Map::from_iter([("resolved".to_owned(), Json::from(resolved.clone()))]);
                context.print_result(object, &format!("resolved\t{resolved}"))?;
            }
            Some(resolved) if is_complete => {
                context.environment.notify(format!("to continue: {}", args.continuation(resolved, context)))
            }
            Some(_) | None => {}
        }
        context.environment.flush()?;
        if is_complete {
            break;
        }
    }
    Ok(())
}

fn print(change: &KeyVersion, context: &Context) -> Result<(), Failure> {
    if context.is_json() {
        return context.print_json(change_object(change));
    }

    let KeyVersion { key, value, version, .. } = change;
    let version = text::timestamp(*version);
    let line = match value {
        Some(value) => format!("put\t{}\t{}\t{version}\n", text::shown(key), text::shown(value)),
        None => format!("delete\t{}\t{version}\n", text::shown(key)),
    };
    context.environment.print(line)
}
