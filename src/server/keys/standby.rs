//! Keeps clients away from a cluster that is not in charge: a standby until its promotion, and a source that is closed for it.
//!
//! The node of the client refuses a request before it has any effect. The error is `Unavailable`, so that the client goes on to its
//! other endpoints. Requests of nodes, follower reads and reads of [`OWN_STATE`] always pass.
//!
//! This prevents mistakes. It does not replace rights, since any client can imitate the requests of `standby run`.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use quorate_api::error::{Error, Result};
use quorate_api::standby_record::{Closure, Progress, is_write_of_run};
use quorate_api::wire::request::{AdminRequest, Get, KeyRequest, KeyspaceRequest, Request};
use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::overview::Arrangement;
use quorate_base::types::placement::PlacementCommand;
use quorate_base::types::report::AFTER_0_11_FEATURE_LEVEL;
use quorate_base::types::request::{ReadKind, WriteKind};
use quorate_base::types::standby::{
    CLOSURE_SETTING, ClosureChange, OWN_STATE, PROGRESS_KEY, is_internal_key,
};
use quorate_cluster::node::members::closure::AdmittedWrite;

use crate::host::{ClusterView, Host};
use crate::keys::key_requests::ask_keys;
use crate::request::context::Context;

/// The requests of clients that a closed source refuses. A standby refuses the first two kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Guarded {
    Write,
    /// A read that promises to include certain writes, which the other cluster may have acknowledged.
    FreshRead,
    /// A write of `standby run`, a change of users, or a change of keyspaces, which [`is_copied_keyspace`] checks.
    Copy,
    /// In a closed source, it would silently miss all further changes.
    Watch,
}

impl Guarded {
    /// `None`: every cluster answers the request.
    pub(crate) fn of(request: &Request) -> Option<Guarded> {
        match request {
            Request::Keys(KeyRequest::Write(write)) if is_write_of_run(&write.kind) => Some(Guarded::Copy),
            Request::Keys(KeyRequest::Get(get)) if is_internal_key(&get.key) => None,
            Request::Keys(KeyRequest::BatchGet(get)) if get.keys.iter().all(|key| is_internal_key(key)) => {
                None
            }
            Request::Keys(request) | Request::Keyspace(KeyspaceRequest { request, .. }) => {
                Guarded::of_keys(request)
            }
            Request::Admin(AdminRequest::Arrange(
                Arrangement::CreateKeyspace(_)
                | Arrangement::DeleteKeyspace { .. }
                | Arrangement::ChangeAccess(_),
            )) => Some(Guarded::Copy),
            Request::Admin(_) | Request::Routing(_) | Request::Raft(..) | Request::Internal(_) => None,
        }
    }

    fn of_keys(request: &KeyRequest) -> Option<Guarded> {
        match request {
            KeyRequest::Write(_) => Some(Guarded::Write),
            KeyRequest::WatchShard(_) => Some(Guarded::Watch),
            _ if matches!(request.read_kind(), None | Some(ReadKind::Follower | OWN_STATE)) => None,
            _ => Some(Guarded::FreshRead),
        }
    }
}

/// Refuses a request that this cluster must not answer. The caller keeps the result until a write has ended. Cancel-safe.
pub(crate) async fn admit(
    host: &Host,
    request: Guarded,
    deadline: Duration,
) -> Result<Option<AdmittedWrite<'_>>> {
    let ClusterView { standby, closure, .. } = &host.cluster;
    if standby.is_set() || !closure.is_open() {
        // The refusal must arrive before the deadline, or the outcome of a write would be unknown.
        let checked =
            Box::pin(timeout(deadline / 2, check_role(host, request, Instant::now() + deadline / 2))).await;
        checked.map_err(|_| not_checked(&host.cluster))??;
    }

    match request {
        Guarded::Write | Guarded::Copy => closure.admit_write().map(Some).ok_or_else(closed),
        Guarded::FreshRead | Guarded::Watch => Ok(None),
    }
}

async fn check_role(host: &Host, request: Guarded, until: Instant) -> Result<()> {
    host.cluster.closure.wait_until_known().await;
    if !host.cluster.closure.is_open() {
        return Err(closed());
    }

    match request {
        Guarded::Write | Guarded::FreshRead => refuse_if_standby(host, until).await,
        Guarded::Copy | Guarded::Watch => Ok(()),
    }
}

/// Proposes a change of the closure. The caller reads the settings to learn whether it came first.
pub(crate) async fn change_closure(
    cluster: &ClusterView,
    change: ClosureChange,
    until: Instant,
) -> Result<()> {
    // A value that no command can read would keep the cluster closed.
    change.closure.as_deref().map(Closure::decode).transpose()?;

    if !cluster.members.all_support(AFTER_0_11_FEATURE_LEVEL) {
        return Err(Error::unavailable("the closure", "not all nodes are upgraded; nothing was changed"));
    }
    cluster.placement.propose_until(PlacementCommand::ChangeClosure(change), until).await.map(drop)
}

/// Refuses to overwrite the closure, which could open the source beside its promoted standby.
pub(crate) fn check_arrangement(cluster: &ClusterView, arrangement: &Arrangement) -> Result<()> {
    let is_closure = matches!(arrangement, Arrangement::SetSetting { name, .. } if name == CLOSURE_SETTING);
    if is_closure && cluster.members.all_support(AFTER_0_11_FEATURE_LEVEL) {
        let reason = format!(
            "only `quorate standby promote` and `reopen` of the nodes' release change {CLOSURE_SETTING}"
        );
        return Err(Error::invalid("setting", reason));
    }
    Ok(())
}

/// Whether a write repeats what the source has accepted. Its keys need not fit the keyspaces that exist now.
pub(crate) fn is_copy(cluster: &ClusterView, kind: &WriteKind) -> bool {
    cluster.standby.is_set() && is_write_of_run(kind)
}

pub(crate) async fn refuse_if_standby(host: &Host, until: Instant) -> Result<()> {
    progress(host, until).await?.map_or(Ok(()), |progress| Err(refusal(&progress)))
}

/// Whether the creation or deletion of a keyspace repeats what the source has done, whatever keys the standby has at the
/// moment. Fails if the cluster is a standby and it does not.
pub(crate) async fn is_copied_keyspace(host: &Host, name: &KeyspaceName, until: Instant) -> Result<bool> {
    match progress(host, until).await? {
        Some(progress) if progress.defining.as_ref() == Some(name) => Ok(true),
        Some(progress) => Err(refusal(&progress)),
        None => Ok(false),
    }
}

/// `None`: the cluster is no standby, or has been promoted.
pub(crate) async fn progress(host: &Host, until: Instant) -> Result<Option<Progress>> {
    if !host.cluster.standby.is_set() {
        return Ok(None);
    }
    let get = KeyRequest::get(Get { key: PROGRESS_KEY, read: ReadKind::Linearizable });
    let (found, _) = ask_keys(host, get, Context::of_node(&host.cluster.access, until)).await?;
    let progress = found.map(|found| Progress::decode(&found.value)).transpose()?;
    if progress.as_ref().is_some_and(|progress| !progress.is_promoted) {
        return Ok(progress);
    }

    host.cluster.standby.set_outdated(progress.as_ref());
    Ok(None)
}

fn refusal(progress: &Progress) -> Error {
    let reason = format!(
        "it is a standby of cluster {}; nothing was changed; use that cluster, ask for a follower read, or run `quorate standby \
         promote`",
        progress.source
    );
    Error::unavailable("this cluster", reason)
}

fn closed() -> Error {
    let reason = "it is closed for the promotion of its standby; nothing was changed; use the standby, or see `quorate status`";
    Error::unavailable("this cluster", reason)
}

/// The error if the check has found no time. The last attempt of a client often has little, and the user sees its error.
fn not_checked(cluster: &ClusterView) -> Error {
    if cluster.closure.is_open() {
        Error::unavailable(
            "this cluster",
            "it is a standby, unless it has just been promoted; nothing was changed",
        )
    } else {
        Error::unavailable("this node", "it does not know whether its cluster is closed; nothing was changed")
    }
}
