//! Finds the writes of a job in a history, and plans their undo.

use std::io;
use std::pin::pin;

use futures::{Stream, TryStreamExt, stream};

use quorate_api::error::Error;
use quorate_api::wire::request::ReadChanges;
use quorate_base::types::Key;
use quorate_base::types::job::{JobTag, TaggedVersion};
use quorate_base::types::request::{KeyVersion, ReadKind};
use quorate_client::kv::ReadOptions;
use quorate_client::snapshot::first_key;
use quorate_client::{Admin, Kv};

use crate::backup::restorer::WAIT;
use crate::revert::compare::Comparison;
use crate::revert::difference::Rules;
use crate::revert::key_trace::KeyTrace;
use crate::revert::plan::Plan;

/// The wanted changes, page by page. Keys rise, and the versions of a key fall. Needs only the right to read the keys.
pub fn changes(
    kv: &Kv,
    admin: &Admin,
    wanted: ReadChanges,
) -> impl Stream<Item = Result<Vec<TaggedVersion>, Error>> {
    stream::try_unfold(Some(wanted), move |wanted| async move {
        let Some(wanted) = wanted else { return Ok(None) };

        // This read makes a shard without recent writes reach the end of the span.
        let options = ReadOptions { read: ReadKind::At(wanted.up_to), deadline: Some(WAIT) };
        kv.batch_get(vec![first_key(&wanted.range)], options).await?;

        let mut tagged = admin.read_tagged_changes(wanted.clone(), Some(WAIT)).await?;
        let versions = tagged.take_versions();
        let below = tagged.page.rest_below;
        Ok(Some((versions, tagged.page.rest.map(|range| ReadChanges { range, below, ..wanted }))))
    })
}

/// Adds the undo of a job to an empty plan. `changes` are all since a moment before the job, in the order of [`changes`].
/// `initial` gets rising keys, and returns their states at that moment. Returns `None` if the job has made no change.
pub async fn trace<E: From<io::Error>>(
    tag: JobTag,
    changes: impl Stream<Item = Result<TaggedVersion, E>>,
    mut initial: impl AsyncFnMut(Key) -> Result<Option<KeyVersion>, E>,
    rules: Rules,
    plan: Plan,
) -> Result<Option<Comparison>, E> {
    let mut changes = pin!(changes);
    let mut comparison = Comparison::new(plan, true);
    let mut is_found = false;

    let mut next = changes.try_next().await?;
    while let Some(newest) = next {
        let mut trace = KeyTrace::new(tag, newest);
        next = changes.try_next().await?;
        while let Some(older) = next.take_if(|it| it.version.key == trace.key()) {
            trace.add(older);
            next = changes.try_next().await?;
        }

        if trace.is_affected() {
            is_found = true;
            let key = trace.key().clone();
            let difference = trace.difference(initial(key.clone()).await?, rules);
            comparison.add(key, difference)?;
        }
    }
    Ok(if is_found { Some(comparison) } else { None })
}
