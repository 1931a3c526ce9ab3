//! The step of `restore` and `standby promote` that begins a new history: see [`crate::backup::beginning`].

use quorate_base::types::keyspace::outside_etcd;

use crate::backup::beginning::{self, Beginning};
use crate::backup::chain::Chain;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::copies::restore_args::RestoreArgs;
use crate::commands::copies::restore_selection::Selection;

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
    warn_if_incomplete(begun, context);
    Ok(())
}

pub(super) fn warn_if_incomplete(beginning: Beginning, context: &Context) {
    let cause = match beginning {
        Beginning::Recorded => return,
        Beginning::Unsupported => "a node has an earlier release".to_owned(),
        Beginning::TooEarly(lead) => {
            format!("the timestamps of the other cluster are {} s ahead, and versions fall", lead.as_secs())
        }
    };
    context.environment.notify(format!(
        "warning: {cause}, so this cluster accepts positions and request ids of the other one; begin all watches with the \
         current keys, and repeat no write"
    ));
}
