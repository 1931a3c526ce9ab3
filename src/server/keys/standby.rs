//! Keeps a standby equal to its source: until the promotion, only `standby run` changes keys and keyspaces.
//!
//! This prevents mistakes. It does not replace rights, since any client can imitate the writes of `standby run`.

use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_api::standby_record::{Progress, is_write_of_run};
use quorate_api::wire::request::{Get, KeyRequest, Request};
use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::request::{ReadKind, WriteKind};
use quorate_base::types::standby::PROGRESS_KEY;

use crate::host::{ClusterView, Host};
use crate::keys::key_requests::ask_keys;
use crate::request::context::Context;

/// Whether the request is a write that a standby could refuse. Fast, since every request is asked.
pub(crate) fn may_refuse(cluster: &ClusterView, request: &Request) -> bool {
    cluster.standby.is_set()
        && match request {
            Request::Keys(KeyRequest::Write(write)) => !is_write_of_run(&write.kind),
            other => matches!(other, Request::Keyspace(_)) && other.write_id().is_some(),
        }
}

/// Whether a write repeats what the source has accepted. Its keys need not fit the keyspaces that exist now.
pub(crate) fn is_copy(cluster: &ClusterView, kind: &WriteKind) -> bool {
    cluster.standby.is_set() && is_write_of_run(kind)
}

/// Fails if the cluster is a standby.
pub(crate) async fn refuse_writes(host: &Host, until: Instant) -> Result<()> {
    progress(host, until).await?.map_or(Ok(()), |progress| Err(refusal(&progress)))
}

/// Whether the creation or deletion of a keyspace repeats what the source has done, whatever keys the standby has at the
/// moment. Fails if the cluster is a standby and it does not.
pub(crate) async fn is_copied_keyspace(host: &Host, name: &KeyspaceName, until: Instant) -> Result<bool> {
    match progress(host, until).await? {
        Some(progress) if progress.defining.as_ref() == Some(name) => Ok(true),
        Some(progress) if progress.is_detailed => Err(refusal(&progress)),
        Some(_) | None => Ok(false),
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
    let progress = progress.filter(|progress| !progress.is_promoted);
    if progress.is_none() {
        host.cluster.standby.set_outdated();
    }
    Ok(progress)
}

fn refusal(progress: &Progress) -> Error {
    let reason = format!(
        "this cluster is a standby of cluster {}; write to that one, or run `quorate standby promote`",
        progress.source
    );
    Error::invalid("standby", reason)
}
