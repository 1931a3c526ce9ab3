//! `quorate import`: stores the records of a JSON file, or the rows of a table.
//!
//! A regular file is checked completely before the first write. Standard input is checked while it is stored, so records before
//! an invalid line are stored, except with `--sync`.

mod deletions;
mod args;
mod expired;
mod source;
mod tally;
mod preview;
mod writes;
mod survey;
mod sync;

use std::time::Duration;

use quorate_client::Kv;

use crate::commands::common::context::Context;
use crate::commands::common::failure::{Failure, Retry};
use crate::commands::common::progress::Progress;
use crate::commands::copies::etcd_import::EtcdImport;
use crate::commands::copies::record_mapper::RecordMapper;
use preview::Preview;
use source::Input;
use sync::Reload;
use writes::{Import, Stop};

pub use args::ImportArgs;

/// Time limit of a write including retries. Longer than any failover.
const TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(args: ImportArgs, context: &Context) -> Result<(), Failure> {
    let etcd = EtcdImport::new(new_kv(context)?, args.without_etcd);
    let mut record_mapper = RecordMapper::start(args.keyspace.as_ref(), etcd, context).await?;
    if args.dry_run {
        record_mapper.set_dry_run();
    }

    match &args.sync {
        Some(prefix) => synchronize(&args, prefix, &mut record_mapper, context).await,
        None if args.dry_run => preview(&args, &mut record_mapper, context).await,
        None => store(&args, &mut record_mapper, context).await,
    }
}

async fn store(
    args: &ImportArgs,
    record_mapper: &mut RecordMapper,
    context: &Context,
) -> Result<(), Failure> {
    let within = record_mapper.within().cloned();
    let input = Input::open(args, record_mapper, context).await?;
    let kv = connect(args, context).await?;

    let progress = Progress::start(&context.environment, "imported", input.bytes_total);
    let mut import = Import::new(kv, args, within, progress);
    let prefix = input.key_prefix.clone();
    let ((), reader) = input.consume(context, |records| import.run(records, args, &prefix, context)).await;

    if import.stop.is_none() {
        match reader.finish().await {
            Ok(table) => import.table = table,
            Err(failure) => import.stop = Some(Stop::Unreadable(failure)),
        }
    }
    if import.stop.is_none() {
        import.stop = record_mapper.etcd.finish(context).await.err().map(Stop::Unfinished);
    }
    import.finish(args, context)
}

async fn preview(
    args: &ImportArgs,
    record_mapper: &mut RecordMapper,
    context: &Context,
) -> Result<(), Failure> {
    let input = Input::open(args, record_mapper, context).await?;
    let kv = connect(args, context).await?;

    let mut progress = Progress::start(&context.environment, "compared", input.bytes_total);
    let (preview, reader) = input.consume(context, |records| Preview::of(records, &kv, &mut progress)).await;
    progress.clear();

    let preview = preview.map_err(Failure::without_effect)?;
    let table = reader.finish().await?;
    preview.print(args.format.has_rows().then(|| progress.records()), table, context)
}

async fn synchronize(
    args: &ImportArgs,
    prefix: &str,
    record_mapper: &mut RecordMapper,
    context: &Context,
) -> Result<(), Failure> {
    // An unset shell variable must not select every key.
    if prefix.is_empty() && args.keyspace.is_none() {
        return Err(Failure::bad_input("the prefix of --sync can be empty only with --keyspace"));
    }
    // Their records are refused, so no keyspace of etcd clients may be begun.
    record_mapper.etcd.set_dry_run();

    let kv = connect(args, context).await?;
    let reload = Reload::begin(args, prefix, kv, context).await.map_err(Failure::without_effect)?;
    reload.run(Input::open(args, record_mapper, context).await?).await
}

/// Pins the cluster, since the lines before a position are stored only there.
async fn connect(args: &ImportArgs, context: &Context) -> Result<Kv, Failure> {
    context.check_endpoints().await?;
    let mut pinned = context.pin_cluster(context.global.timeout.unwrap_or(TIMEOUT)).await;
    if let Err(failure) = &mut pinned
        && failure.retry != Some(Retry::AfterChange)
        && let Some(message) = &mut failure.message
    {
        let command = args.continuation(args.from_line, context);
        message.push_str(&format!("; 0 records were stored; to continue: {command}"));
    }
    pinned.and_then(|()| new_kv(context))
}

fn new_kv(context: &Context) -> Result<Kv, Failure> {
    Ok(context.separate_kv(0, context.global.timeout.unwrap_or(TIMEOUT))?.outlasting_overload())
}
