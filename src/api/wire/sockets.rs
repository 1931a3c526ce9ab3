//! Opens the TCP connections to nodes, and knows whether one waits for the lookup of a name.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::vec;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use tokio::net::lookup_host;
use tokio::sync::watch;
use tonic::codegen::Service;

/// Short, because the kernel of a running node accepts a connection at once, even if the node is busy. It begins after
/// the lookup, for which the system has its own limits.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_000);

/// Connects to the host and port of a URI.
pub(super) type Sockets = HttpConnector<Resolver>;

type Lookup = dyn Fn(String) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync;

/// Looks up host names. Clones share the lookups in progress.
#[derive(Clone)]
pub(super) struct Resolver {
    lookup: Arc<Lookup>,
    /// Each lookup in progress holds a receiver.
    in_progress: watch::Sender<()>,
}

impl Resolver {
    pub(super) fn new(lookup: Arc<Lookup>) -> Resolver {
        Resolver { lookup, in_progress: watch::Sender::default() }
    }

    pub(super) fn of_system() -> Resolver {
        Resolver::new(Arc::new(|name| async { Ok(lookup_host((name, 0)).await?.collect()) }.boxed()))
    }

    pub(super) fn sockets(&self) -> Sockets {
        let mut sockets = HttpConnector::new_with_resolver(self.clone());
        sockets.set_nodelay(true);
        sockets.set_connect_timeout(Some(CONNECT_TIMEOUT));
        sockets
    }

    pub(super) fn is_looking_up(&self) -> bool {
        self.in_progress.receiver_count() > 0
    }
}

impl Service<Name> for Resolver {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let in_progress = self.in_progress.subscribe();
        let addresses = (self.lookup)(name.to_string());
        async move {
            let _in_progress = in_progress;
            Ok(addresses.await?.into_iter())
        }
        .boxed()
    }
}
