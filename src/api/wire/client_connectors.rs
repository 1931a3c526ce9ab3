//! The connections of a client for calls that would disturb its other calls to the same node.
//!
//! - **Watches** wait for a long time, and a connection takes only a limited number of calls.
//! - **Large messages** delay small ones on a slow link. They also delay pings, so that the node would seem to be paused.
//!   So do many large writes of any length. A few of those stay, because the ordinary connection notices a paused node sooner.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use quorate_base::env::sync::Locked;

use crate::wire::connector::{Connector, KeepAlive};
use crate::wire::request::{Call, KeyRequest, KeyspaceRequest, Request};
use crate::wire::tls::directory::OutgoingTls;

/// Calls on one connection. A node accepts 1,024, but proxies only 100 or 128, and further calls wait without an error. Full:
/// another connection is opened.
const CALLS_MAX: usize = 100;
/// The longest write that shares the connection of small requests. It takes a quarter of a second at 2 Mbit/s.
pub(super) const SMALL_BYTES_MAX: usize = 64 * 1024;
/// Large writes up to that length that share the connection at once. Full: further ones use that for large messages.
const SHARING_WRITES_MAX: usize = 2;
/// The time of a first attempt. The size of an answer is not known in advance, but a client allows more time for a read that
/// has timed out before.
const SMALL_READ_MAX: Duration = Duration::from_secs(2);

/// The further connections to one address. Each is opened by its first call.
pub(super) struct ClientConnectors {
    address: String,
    what: String,
    tls: Option<OutgoingTls>,
    watches: Mutex<Vec<Arc<Connector>>>,
    large: Mutex<Vec<Arc<Connector>>>,
    sharing_writes: Semaphore,
}

/// Whether a call may use the stream and the connection of small requests. Keep it until the call has ended.
pub(super) enum Sharing<'a> {
    Allowed { _of_large_write: Option<SemaphorePermit<'a>> },
    Refused,
}

impl ClientConnectors {
    /// The arguments are those of [`Connector::new`].
    pub(super) fn new(address: &str, what: &str, tls: Option<OutgoingTls>) -> ClientConnectors {
        let (address, what) = (address.to_owned(), what.to_owned());
        ClientConnectors {
            address,
            what,
            tls,
            watches: Mutex::default(),
            large: Mutex::default(),
            sharing_writes: Semaphore::new(SHARING_WRITES_MAX),
        }
    }

    pub(super) fn sharing(&self, call: &Call) -> Sharing<'_> {
        match key_request(call) {
            Some(request) if may_be_large(request, call.deadline) => Sharing::Refused,
            Some(KeyRequest::Write(write)) if write.is_large() => match self.sharing_writes.try_acquire() {
                Ok(permit) => Sharing::Allowed { _of_large_write: Some(permit) },
                Err(_) => Sharing::Refused,
            },
            Some(_) | None => Sharing::Allowed { _of_large_write: None },
        }
    }

    /// The connector for a call, which counts as in progress until the result is dropped. `None`: it is an ordinary call.
    pub(super) fn of(&self, call: &Call, is_large: bool) -> Option<Arc<Connector>> {
        if is_large {
            return Some(self.with_room(&self.large, KeepAlive::CLIENT_LARGE));
        }
        matches!(key_request(call), Some(KeyRequest::WatchShard(_))).then(|| self.of_watch())
    }

    /// The connector for a watch, or for the stream of watches.
    pub(super) fn of_watch(&self) -> Arc<Connector> {
        self.with_room(&self.watches, KeepAlive::CLIENT)
    }

    fn with_room(&self, connectors: &Mutex<Vec<Arc<Connector>>>, keep_alive: KeepAlive) -> Arc<Connector> {
        let mut connectors = connectors.locked();
        // The list has one reference, and each call another.
        if let Some(connector) = connectors.iter().find(|connector| Arc::strong_count(connector) <= CALLS_MAX)
        {
            return Arc::clone(connector);
        }
        let connector = Arc::new(Connector::new(&self.address, &self.what, keep_alive, self.tls.clone()));
        connectors.push(Arc::clone(&connector));
        connector
    }
}

fn key_request(call: &Call) -> Option<&KeyRequest> {
    let (Request::Keys(request) | Request::Keyspace(KeyspaceRequest { request, .. })) = &call.request else {
        return None;
    };
    Some(request)
}

/// Whether a request always needs the connection for large messages.
fn may_be_large(request: &KeyRequest, deadline: Duration) -> bool {
    if let KeyRequest::Write(write) = request {
        return write.bytes() > SMALL_BYTES_MAX;
    }
    request.read_kind().is_some() && deadline.saturating_sub(request.wait()) > SMALL_READ_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::request::{Get, WatchShard};
    use quorate_base::types::request::{Mutation, ReadKind, Write, WriteKind};
    use quorate_base::types::{KeyRange, RequestId};

    fn call(request: KeyRequest, seconds: u64) -> Call {
        let deadline = request.wait() + Duration::from_secs(seconds);
        Call { request: Request::Keys(request), deadline, forwarded: false, cluster: None }
    }

    #[test]
    fn watches_never_exceed_the_calls_that_a_proxy_accepts() {
        const ACCEPTED: usize = 100;
        let connectors = ClientConnectors::new("n1:7400", "n1", None);
        let wait = Duration::from_secs(20);
        let watch = WatchShard {
            range: KeyRange::ALL,
            part: KeyRange::ALL,
            after: None,
            wait,
            age_max: wait,
            bytes_max: WatchShard::BYTES_MAX,
        };
        let watch = call(KeyRequest::WatchShard(watch), 2);
        let calls: Vec<_> = (0..=ACCEPTED).map(|_| connectors.of(&watch, false).unwrap()).collect();
        assert!(Arc::ptr_eq(&calls[0], &calls[ACCEPTED - 1]));
        assert!(!Arc::ptr_eq(&calls[0], &calls[ACCEPTED]));
        drop(calls);
        let _calls: Vec<_> = (0..=ACCEPTED).map(|_| connectors.of(&watch, false)).collect();
        assert_eq!(connectors.watches.locked().len(), 2, "the connections are used again");
    }

    #[test]
    fn only_large_writes_and_reads_with_more_time_leave_the_ordinary_connection() {
        let connectors = ClientConnectors::new("n1:7400", "n1", None);
        let is_apart =
            |request, seconds| matches!(connectors.sharing(&call(request, seconds)), Sharing::Refused);
        let get = || KeyRequest::Get(Get { key: "a".into(), read: ReadKind::Linearizable });
        let put = |bytes: usize| {
            let operations = vec![Mutation::Put { key: "a".into(), value: vec![0_u8; bytes].into() }];
            let kind = WriteKind::Keys { conditions: Vec::new(), operations };
            KeyRequest::Write(Write { id: RequestId([7; 16]), kind })
        };
        assert!(!is_apart(get(), 2) && is_apart(get(), 4));
        assert!(!is_apart(put(1_000), 4) && is_apart(put(1_000_000), 2));

        let mut sharing = vec![connectors.sharing(&call(put(60_000), 2))];
        assert!(!is_apart(put(60_000), 2));
        sharing.push(connectors.sharing(&call(put(60_000), 2)));
        assert!(is_apart(put(60_000), 2) && !is_apart(put(1_000), 2));
    }
}
