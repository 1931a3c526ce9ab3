//! The step of `restore` and `standby promote` that begins a new history: see [`crate::backup::beginning`].

use quorate_api::error::Error;
use quorate_base::types::keyspace::outside_etcd;
use quorate_base::types::{KeyRange, Timestamp};

use crate::backup::beginning::{self, Beginning};
use crate::backup::chain::Chain;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::copies::restore_args::RestoreArgs;
use crate::commands::copies::restore_selection::Selection;
use crate::standby::target::Target;

/// Call it before the first key is stored. The cluster knows all positions and request ids of its own backups, and those of
/// a keyspace under a new name belong to no other cluster.
pub(super) async fn before_restore(
    args: &RestoreArgs,
    chain: &Chain,
    selection: &Selection,
    context: &Context,
) -> Result<(), Failure> {
    let (kv, admin) = (context.kv()?, context.admin()?);
    if args.new_name.is_some() || chain.is_of(admin.status(None).await?.cluster) {
        return Ok(());
    }

    let mut ranges = selection.covered.clone();
    if args.without_etcd {
        ranges = ranges.iter().flat_map(outside_etcd).collect();
    }
    ranges.retain(|range| !range.is_empty());

    let begun = beginning::begin(&kv, &admin, &ranges, chain.at).await;
    let begun = begun.map_err(|error| Failure::from(error).unfinished("restore", "repeat the command"))?;
    warn_if_unsupported(begun, context);
    Ok(())
}

/// Call it before the standby accepts writes. A repeated promotion must not disturb the clients that use the cluster by then.
pub(super) async fn before_promotion(target: &Target, context: &Context) -> Result<(), Error> {
    let progress = target.stored().await?.progress.unwrap_or_default();
    if progress.is_promoted || progress.complete == Timestamp::ZERO {
        return Ok(());
    }

    let begun = beginning::begin(&target.kv, &target.admin, &[KeyRange::ALL], progress.complete).await?;
    warn_if_unsupported(begun, context);
    Ok(())
}

fn warn_if_unsupported(beginning: Beginning, context: &Context) {
    if beginning == Beginning::Unsupported {
        context.environment.notify(
            "warning: a node has an earlier release, which accepts positions and request ids of the other cluster; \
             begin all watches with the current keys, and repeat no write",
        );
    }
}
