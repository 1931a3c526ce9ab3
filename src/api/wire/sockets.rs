//! Opens the TCP connections to nodes, and knows whether one waits for the lookup of a name.
//!
//! A name can have the addresses of several nodes. The kernel of a frozen node still accepts connections, so a connection goes
//! to the first address at which a process answers.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::vec;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::codegen::Service;

/// Short, because the kernel of a running node accepts a connection at once, even if the node is busy. It begins after
/// the lookup, for which the system has its own limits.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_000);
/// The time that an address has before the next one is probed too, as in RFC 8305.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// Time limit for the answer to a probe. A busy node needs processor time for it.
const GREETING_TIMEOUT: Duration = Duration::from_secs(3);
/// The first bytes of an HTTP/2 client: the preface, and empty settings.
const HTTP2_OPENING: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Connects to the host and port of a URI.
pub(super) type Sockets = HttpConnector<Addresses>;

/// Succeeds when the server on a new socket has answered.
pub(super) type Greeting = dyn Fn(TcpStream) -> BoxFuture<'static, io::Result<()>> + Send + Sync;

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

    pub(super) fn sockets(&self, port: u16, greeting: Arc<Greeting>) -> Sockets {
        let addresses = Addresses { resolver: self.clone(), port, greeting };
        let mut sockets = HttpConnector::new_with_resolver(addresses);
        sockets.set_nodelay(true);
        sockets.set_connect_timeout(Some(CONNECT_TIMEOUT));
        sockets
    }

    pub(super) fn is_looking_up(&self) -> bool {
        self.in_progress.receiver_count() > 0
    }
}

/// Returns the addresses of a name, beginning with one that answers. If none does, the connection itself finds the reason.
#[derive(Clone)]
pub(super) struct Addresses {
    resolver: Resolver,
    port: u16,
    greeting: Arc<Greeting>,
}

impl Addresses {
    /// The index of the first address that answers a probe. The last one needs no probe after all others have failed.
    async fn select(&self, addresses: &[SocketAddr]) -> Option<usize> {
        let mut probes = FuturesUnordered::new();
        for (index, address) in addresses.iter().enumerate() {
            if probes.is_empty() && index + 1 == addresses.len() {
                return Some(index);
            }

            probes.push(self.probe(*address, index));
            if let Ok(Some(Some(found))) = timeout(PROBE_INTERVAL, probes.next()).await {
                return Some(found);
            }
        }

        while let Some(found) = probes.next().await {
            if found.is_some() {
                return found;
            }
        }
        None
    }

    /// Returns `index` if a server answers at the address.
    async fn probe(&self, mut address: SocketAddr, index: usize) -> Option<usize> {
        address.set_port(self.port);
        let socket = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await.ok()?.ok()?;
        timeout(GREETING_TIMEOUT, (self.greeting)(socket)).await.ok()?.ok()?;
        Some(index)
    }
}

impl Service<Name> for Addresses {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        let in_progress = self.resolver.in_progress.subscribe();
        let lookup = (self.resolver.lookup)(name.to_string());
        let this = self.clone();
        async move {
            let mut addresses = lookup.await?;
            drop(in_progress);

            if let Some(index) = this.select(&addresses).await {
                addresses.rotate_left(index);
            }
            Ok(addresses.into_iter())
        }
        .boxed()
    }
}

/// The [`Greeting`] without TLS. A node sends first, but a proxy may wait for the client.
pub(super) async fn greet_in_plaintext(mut socket: TcpStream) -> io::Result<()> {
    socket.write_all(HTTP2_OPENING).await?;
    socket.read_u8().await?;
    Ok(())
}
