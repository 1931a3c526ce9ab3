//! Checks the rights of callers in a keyspace, by the rules of [`quorate_api::etcd::rights`].

use std::sync::Arc;

use quorate_api::error::{Error, Result};
use quorate_api::etcd::rights::{Need, foreign, has_any, needs};
use quorate_api::wire::request::EtcdCommand;
use quorate_base::telemetry::metrics::RequestKind;
use quorate_base::types::caller::Caller;
use quorate_base::types::rights::KeyAccess;
use quorate_base::types::{Key, KeyRange};
use quorate_cluster::node::members::access::Subject;

use crate::access::audit;
use crate::etcd::EtcdApi;

impl EtcdApi {
    /// Checks that a caller has some right in the keyspace, and these rights. They are computed only if the caller lacks
    /// some right there, and only such a caller is returned.
    pub(crate) fn check_needs<N: IntoIterator<Item = Need>>(
        &self,
        caller: &Caller,
        needs: impl FnOnce() -> N,
    ) -> Result<Option<Arc<Subject>>> {
        let keyspace = self.0.keys.keyspace();
        let checked = self.host()?.cluster.access.subject(&caller.credentials).and_then(|subject| {
            let (rights, whole) = (&subject.rights, keyspace.range());
            if rights.has_range(KeyAccess::Read, &whole) && rights.has_range(KeyAccess::Write, &whole) {
                return Ok(None);
            }
            if !has_any(rights, keyspace) {
                return Err(self.denied(&subject, "use any key"));
            }
            match needs().into_iter().find(|need| !need.is_met(rights, keyspace)) {
                Some(need) => Err(self.denied(&subject, &described(&need))),
                None => Ok(Some(subject)),
            }
        });
        audit::refusal(caller, RequestKind::Control, &checked);
        checked
    }

    /// Checks the caller of a command. Returns the ranges in which the writer must find no keys of its leases.
    pub(crate) fn check_command(&self, caller: &Caller, command: &EtcdCommand) -> Result<Vec<KeyRange>> {
        let Some(subject) = self.check_needs(caller, || needs(command))? else {
            return Ok(Vec::new());
        };
        Ok(foreign(command, &subject.rights, self.0.keys.keyspace()))
    }

    /// Logs that the writer has found foreign keys.
    pub(crate) fn log_foreign_lease(&self, caller: &Caller) {
        let subject = self.host().and_then(|host| host.cluster.access.subject(&caller.credentials));
        let refused =
            subject.and_then(|subject| Err::<(), _>(self.denied(&subject, "use all keys of the lease")));
        audit::refusal(caller, RequestKind::Control, &refused);
    }

    fn denied(&self, subject: &Subject, what: &str) -> Error {
        let reason =
            format!("no role has the right to {what} in the keyspace {}", self.0.keys.keyspace().name);
        Error::PermissionDenied { user: subject.name.clone(), reason }
    }
}

fn described(need: &Need) -> String {
    match need {
        Need::Keys(access, range) => format!("{} {}", access.as_str(), shortened(range)),
        Need::AnyKey(access) => format!("{} any key", access.as_str()),
        Need::Whole(access) => format!("{} all keys", access.as_str()),
    }
}

/// The bounds of a request can be as long as the request, which is too much for the log.
fn shortened(range: &KeyRange) -> KeyRange {
    const BYTES_MAX: usize = 256;
    let short = |key: &Key| key.slice(..key.len().min(BYTES_MAX));
    KeyRange { start: short(&range.start), end: range.end.as_ref().map(short) }
}
