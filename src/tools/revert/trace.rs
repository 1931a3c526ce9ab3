//! Finds the writes of a mistake in the history of the cluster, and plans their undo.

use std::io;

use futures::{Stream, stream};

use quorate_api::error::Error;
use quorate_api::wire::request::ReadChanges;
use quorate_base::types::request::{KeyVersion, ReadKind};
use quorate_client::kv::ReadOptions;
use quorate_client::snapshot::first_key;
use quorate_client::{Admin, Kv};

use crate::backup::restorer::WAIT;
use crate::revert::compare::{Comparison, Records};
use crate::revert::difference::Rules;
use crate::revert::mistake::{KeyTrace, Mistake};
use crate::revert::plan::Plan;

/// The wanted changes, page by page. Keys rise, and the versions of a key fall. Needs only the right to read the keys.
pub fn changes(
    kv: &Kv,
    admin: &Admin,
    wanted: ReadChanges,
) -> impl Stream<Item = Result<Vec<KeyVersion>, Error>> {
    stream::try_unfold(Some(wanted), move |wanted| async move {
        let Some(wanted) = wanted else { return Ok(None) };

        // This read makes a shard without recent writes reach the end of the span.
        let options = ReadOptions { read: ReadKind::At(wanted.up_to), deadline: Some(WAIT) };
        kv.batch_get(vec![first_key(&wanted.range)], options).await?;

        let page = admin.read_changes(wanted.clone(), Some(WAIT)).await?;
        let rest = page.rest.map(|range| ReadChanges { range, below: page.rest_below, ..wanted });
        Ok(Some((page.versions, rest)))
    })
}

/// Adds the undo of a mistake to an empty plan. `initial` is a state before the mistake, and `changes` are all since then.
/// Returns `None` if the mistake has made none of them.
pub async fn trace<E: From<io::Error>>(
    mistake: &Mistake,
    initial: impl Stream<Item = Result<Vec<KeyVersion>, E>> + Unpin,
    changes: impl Stream<Item = Result<Vec<KeyVersion>, E>> + Unpin,
    rules: Rules,
    plan: Plan,
) -> Result<Option<Comparison>, E> {
    let mut initial = Records::of(initial);
    let mut changes = Records::of(changes);
    let mut comparison = Comparison::new(plan, initial.next_key().await?.is_some());
    let mut is_found = false;

    while let Some(key) = changes.next_key().await? {
        let mut trace = KeyTrace::new(mistake);
        while let Some(change) = changes.seek(&key).await? {
            trace.add(change);
        }
        is_found |= trace.is_affected();

        let difference = trace.difference(initial.seek(&key).await?, rules);
        comparison.add(key, difference)?;
    }
    Ok(if is_found { Some(comparison) } else { None })
}
