//! Writes the plan of a revert or of `import --sync`.

use std::cell::RefCell;
use std::collections::BTreeSet;

use futures::{StreamExt, TryStreamExt, stream};

use quorate_base::types::Key;

use crate::commands::admin::cluster::NODE_DEADLINE;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::job::{Job, JobArgs};
use crate::commands::common::progress::Steps;
use crate::commands::copies::backup_common::with_ticks;
use crate::commands::past::revert_report::{Report, Totals};
use crate::revert::{Plan, Planned, Writer};

/// Batches of about 1 MiB that are written at the same time.
const BATCHES_AT_ONCE: usize = 8;

/// Selects the replacements that are written before the next ones begin.
pub(crate) type Pass = fn(&Planned) -> bool;

/// Fails if the caller may not write a key of the plan, or if the cluster is a standby. Rights change only at the bounds of the
/// ranges in roles, so one key between two bounds stands for all.
pub(crate) async fn check_writes(plan: &mut Plan, writer: &Writer, context: &Context) -> Result<(), Failure> {
    // A cluster without TLS has no roles, and refuses this request.
    let roles = context
        .admin()?
        .access(Some(NODE_DEADLINE))
        .await
        .map(|access| access.table.roles)
        .unwrap_or_default();
    let ranges = roles.into_iter().flat_map(|role| role.keys).map(|grant| grant.range);
    let bounds: BTreeSet<Key> = ranges.flat_map(|range| range.end.into_iter().chain([range.start])).collect();
    let mut unchecked_from = Key::new();
    for batch in plan.batches()? {
        for key in batch?.into_iter().map(|it| it.replacement.record.key) {
            if key >= unchecked_from {
                writer.check(key.clone()).await?;
                let Some(bound) = bounds.iter().find(|bound| **bound > key) else { return Ok(()) };
                unchecked_from = bound.clone();
            }
        }
    }
    Ok(())
}

/// Begins the job that writes a plan, and gives the writer its tag. Returns `None` if the plan is empty.
pub(crate) async fn begin_job(
    args: JobArgs,
    plan: &mut Plan,
    writer: &mut Writer,
    context: &Context,
) -> Result<Option<Job>, Failure> {
    let Some(batch) = plan.batches()?.next() else { return Ok(None) };
    let job = args.begin(writer.kv(), batch?[0].key().clone(), context).await;
    writer.set_job(job.tag);
    Ok(Some(job))
}

/// `action` is for the progress.
pub(crate) async fn write(
    plan: &mut Plan,
    passes: &[Pass],
    action: &'static str,
    writer: &Writer,
    report: &Report<'_>,
    mut totals: Totals,
) -> Result<Totals, Failure> {
    let progress = RefCell::new(Steps::start(&report.context.environment, action, plan.counts().total()));

    for is_due in passes {
        let batches = stream::iter(plan.batches()?).map(async |batch| {
            let mut batch = batch?;
            batch.retain(is_due);
            Ok::<_, Failure>(writer.write(batch).await?)
        });
        let mut batches = batches.buffer_unordered(BATCHES_AT_ONCE);
        while let Some(reverted) =
            with_ticks(batches.try_next(), || progress.borrow_mut().advance_by(0)).await?
        {
            progress.borrow().hidden(|| report.add(&reverted, &mut totals));
            progress.borrow_mut().advance_by(reverted.counts.total() + reverted.skipped.len() as u64);
        }
    }
    progress.borrow().clear();
    Ok(totals)
}
