//! Defragmentation for etcd clients. It concerns the whole node, and not only their keyspace.

use quorate_base::types::access::Level;
use quorate_base::types::caller::{Caller, Credentials};

use crate::access::audit::Change;
use crate::etcd::EtcdApi;

impl EtcdApi {
    /// Begins a useful rewrite of the engine if the caller has the level `operate`. Scheduled jobs allow the call only some
    /// seconds, so it waits only while the disk is low. The error says why no space was returned. Cancel-safe.
    pub(crate) async fn defragment(&self, caller: &Caller) -> Result<(), String> {
        let Ok(host) = self.host() else {
            return Ok(());
        };
        let subject = host.cluster.access.subject(&caller.credentials).ok();
        let Some(subject) = subject.filter(|subject| subject.rights.level() >= Level::Operate) else {
            return Ok(());
        };

        let is_known = caller.credentials != Credentials::Plaintext;
        let change = is_known.then(|| Change::of(caller, &subject, "Defragment".to_owned()));
        let ticket = host.disk.defrags.request(false);
        let obstacle =
            if host.disk.space.is_low() { host.disk.defrags.wait(ticket).await.obstacle } else { None };

        let result = obstacle.map_or(Ok(()), Err);
        if let Some(change) = change {
            change.end(&result);
        }
        result
    }
}
