//! The part of `quorate restore` that refuses to repeat a finished restore, by the rules of [`crate::backup::finished`].

use quorate_api::error::Error;
use quorate_api::wire::request::OverviewQuery;
use quorate_client::Admin;

use crate::backup::catalog::time_of;
use crate::backup::chain::Chain;
use crate::backup::finished::{Coverage, FinishedRestore};
use crate::backup::unfinished::UnfinishedRestore;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;

/// Fails if the restore would bring back what was deleted after a finished one. Changes nothing.
pub(super) async fn check(wanted: &Coverage, chain: &Chain, admin: &Admin) -> Result<(), Failure> {
    let settings = admin.overview(OverviewQuery::default(), None).await?.settings;
    let own_moment = if chain.is_of(admin.status(None).await?.cluster) { Some(chain.at) } else { None };
    let Some(finished) = FinishedRestore::repeated_by(wanted, own_moment, &settings) else {
        return Ok(());
    };

    let what = if finished.coverage.shares_keys_with(wanted) { "keys" } else { "users" };
    let users = if wanted.has_users && !finished.coverage.has_users {
        "; for the users alone, use --only-users"
    } else {
        ""
    };
    let refusal = format!(
        "a restore of these {what} from cluster {} finished at {}, and another one would bring back the {what} that were \
         deleted since; nothing was changed; if you want that, add --again{users}",
        wanted.source,
        time_of(finished.at)
    );
    Err(Failure::bad_input(refusal).with_kind("ALREADY_RESTORED"))
}

/// Records the end of a restore in its cluster. `run` is its record, if it has one.
pub(super) async fn record(
    coverage: Coverage,
    run: Option<&UnfinishedRestore>,
    chain: &Chain,
    admin: &Admin,
    context: &Context,
) -> Result<(), Failure> {
    let unfinished = |error: Error| {
        Failure::from(error)
            .unfinished("restore", "only its end is not recorded; repeat the command with --without-etcd")
    };
    let overview = admin.overview(OverviewQuery::default(), None).await.map_err(unfinished)?;
    let ended_runs = run.map(|run| run.ended_runs(&overview.settings)).unwrap_or_default();
    let finished = FinishedRestore { coverage, at: overview.at.max(chain.at), ended_runs };

    for call in finished.calls_to_record(&overview.settings) {
        match admin.arrange(call, None).await {
            Err(Error::Invalid { .. }) => {
                context.note("warning: nodes of an earlier release do not record the end of a restore, so do not repeat it");
            }
            recorded => recorded.map_err(unfinished)?,
        }
    }

    for call in run.iter().flat_map(|run| run.calls_after_end(&overview.settings)) {
        // The restore has finished. The next one removes what is left.
        let _ = admin.arrange(call, None).await;
    }
    Ok(())
}
