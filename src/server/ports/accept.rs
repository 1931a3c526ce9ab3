//! Accepts gRPC connections up to a limit, and can close them all.
//!
//! Some connections over the limit are accepted for a few seconds: their calls are rejected with an error
//! that names the limit, and health probes are answered.
//!
//! Each connection has a server of its own, so that it can end gracefully when its certificate is no longer accepted.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::future::{Future, pending};
use std::io::{self, IoSlice};
use std::net::{Shutdown, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::select;
use futures::{Stream, StreamExt as _, stream};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::server::Connected;
use tracing::{debug, info, warn};

use quorate_api::wire::tls;
use quorate_api::wire::tls::clients::OpenClient;
use quorate_api::wire::tls::directory::NodeTls;
use quorate_api::wire::tls::stream::Stream as Socket;
use quorate_base::env::open_files;
use quorate_base::env::sync::Locked;
use quorate_base::telemetry::metrics;
use quorate_base::telemetry::metrics::Port;
use quorate_base::types::caller::Caller;

use crate::memory::readers::{Connection, Readers};
use crate::ports::gathering::Gathering;

/// Pause after a failed accept, for example when no file descriptor is free.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The bytes that the kernel keeps for a client that does not read. It would keep 4 MiB, which count in the limit of a container
/// too, and hide the progress of a slow reader. Bytes on their way are not limited.
const UNSENT_IN_KERNEL_MAX: u32 = 64 * 1024;

/// The HTTP/2 connection preface. tonic checks whether a client is alive only after it has arrived.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// How long a client may take to send the preface.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);

/// The most that one read of HTTP/1.1 takes. hyper's buffer grows with its reads, up to 400 KiB, and an idle connection keeps it.
const HTTP1_READ_BYTES_MAX: usize = 32 * 1024;

/// How long a connection over the limit stays open.
const REJECTED_DURATION: Duration = Duration::from_secs(5);
/// How long the calls of a connection may continue after its certificate was refused. Streams never end by themselves.
const REFUSED_GRACE: Duration = Duration::from_secs(3);
/// How often the log reports that a port is full.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum number of connections of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit {
    pub port: Port,
    /// The maximum.
    pub connections: usize,
    /// Connections over the limit that are open at the same time. Full: the oldest of them is closed.
    rejected: usize,
}

impl Limit {
    /// The limit of the port for other nodes.
    pub(super) fn of_nodes() -> Limit {
        let shares = open_files::shares();
        Limit {
            port: Port::Nodes,
            connections: shares.node_connections,
            rejected: shares.rejected_connections,
        }
    }

    /// The limit of one of `ports` ports for clients: `wanted`, if the limit of open files allows that.
    pub(super) fn of_clients(port: Port, wanted: usize, ports: usize) -> Limit {
        let shares = open_files::shares();
        let connections = wanted.min(shares.client_connections / ports);
        if connections < wanted {
            info!(
                port = port.as_str(),
                limit = connections,
                "connection limit lowered to fit the limit of open files (ulimit -n)"
            );
        }
        Limit { port, connections, rejected: shares.rejected_connections }
    }
}

/// Information about a connection for its calls.
#[derive(Debug, Clone)]
pub struct Peer {
    /// The caller, as far as the connection identifies it.
    pub caller: Caller,
    /// The limit that the connection exceeds. Its calls are rejected.
    pub exceeded_limit: Option<Limit>,
    /// Counts its unsent answers.
    pub connection: Arc<Connection>,
}

/// The open connections of a port. Each has a second handle of its socket here, to close it.
#[derive(Clone)]
pub struct Sockets(Arc<Mutex<OpenSockets>>);

struct OpenSockets {
    readers: Arc<Readers>,
    limit: Limit,
    last_number: u64,
    cut_off: bool,
    handles: HashMap<u64, std::net::TcpStream>,
    /// Connections over the limit, the oldest first.
    rejected: VecDeque<u64>,
    logged: Option<Instant>,
}

impl Sockets {
    /// Accepts up to `limit` connections, and some more to reject their calls.
    pub fn with_limit(limit: Limit, readers: Arc<Readers>) -> Sockets {
        Sockets(Arc::new(Mutex::new(OpenSockets {
            readers,
            limit,
            last_number: 0,
            cut_off: false,
            handles: HashMap::new(),
            rejected: VecDeque::new(),
            logged: None,
        })))
    }

    /// Closes all connections immediately.
    pub fn cut_off(&self) {
        let mut open = self.0.locked();
        open.cut_off = true;
        for handle in open.handles.values() {
            // The connection may have ended already.
            let _ = handle.shutdown(Shutdown::Both);
        }
    }

    /// Lets the node close a connection that does not read its answers.
    fn add_reader(&self, number: u64) -> Arc<Connection> {
        let readers = Arc::clone(&self.0.locked().readers);
        let sockets = self.clone();
        readers.add(move || sockets.close(number))
    }

    fn close(&self, number: u64) {
        if let Some(handle) = self.0.locked().handles.get(&number) {
            // The connection may have ended already.
            let _ = handle.shutdown(Shutdown::Both);
        }
    }

    /// Counts a connection and completes its handshake.
    async fn take(
        self,
        (socket, address): (TcpStream, SocketAddr),
        tls: Option<NodeTls>,
    ) -> io::Result<Accepted> {
        // Nagle's algorithm and delayed acknowledgements together delay small messages by 40 ms.
        socket.set_nodelay(true)?;
        let socket = socket.into_std()?;
        let handle = socket.try_clone()?;
        let socket = TcpStream::from_std(socket)?;
        let (port, added) = {
            let mut open = self.0.locked();
            (open.limit.port, open.add(handle)?)
        };
        let (number, exceeded_limit) = added;
        let connection = self.add_reader(number);
        let registration = Registration { number, sockets: self };
        if port != Port::Nodes {
            // Some sandboxes lack the option. Only the kernel then keeps more.
            let _ = SockRef::from(&socket).set_tcp_notsent_lowat(UNSENT_IN_KERNEL_MAX);
        }

        let accepted = tls::accept::accept(tls.as_ref(), port, socket).await;
        if let (Err(error), Some(tls)) = (&accepted, &tls) {
            tls.log_refusal(port, address, error);
        }
        let (socket, credentials) = accepted?;
        let refused = CancellationToken::new();
        Ok(Accepted {
            _client: tls.and_then(|tls| tls.add_client(port, address, &socket, &credentials, &refused)),
            refused,
            end: None,
            socket,
            // Messages between nodes are gathered before they are encoded.
            gathering: (port != Port::Nodes).then(Gathering::default),
            caller: Caller { credentials, address: Some(address) },
            connection,
            protocol: if matches!(port, Port::Api | Port::Etcd) {
                Protocol::Unknown
            } else {
                Protocol::Http2
            },
            registration,
            preface: Some(Preface {
                missing: PREFACE.len(),
                time_limit: Box::pin(tokio::time::sleep(PREFACE_TIMEOUT)),
            }),
            exceeded_limit: exceeded_limit
                .map(|limit| (limit, Box::pin(tokio::time::sleep(REJECTED_DURATION)))),
        })
    }
}

impl OpenSockets {
    /// Adds a connection. Returns its number, and the limit if the connection exceeds it.
    fn add(&mut self, handle: std::net::TcpStream) -> io::Result<(u64, Option<Limit>)> {
        let is_over = self.handles.len() - self.rejected.len() >= self.limit.connections;
        if is_over {
            self.reject();
        }
        if self.cut_off || self.handles.len() >= self.limit.connections + 2 * self.limit.rejected {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        self.last_number += 1;
        self.handles.insert(self.last_number, handle);
        if is_over {
            self.rejected.push_back(self.last_number);
        }
        metrics::connections(self.limit.port, self.handles.len());
        Ok((self.last_number, is_over.then_some(self.limit)))
    }

    /// Counts and logs a connection over the limit, and closes the oldest such connection if there are too
    /// many.
    fn reject(&mut self) {
        metrics::connection_refused(self.limit.port);
        let is_due = |logged: Instant| logged.elapsed() >= LOG_INTERVAL;
        if self.logged.is_none_or(is_due) {
            self.logged = Some(Instant::now());
            let Limit { port, connections, .. } = self.limit;
            warn!(
                port = port.as_str(),
                limit = connections,
                "connection limit reached, rejecting new connections; check --client-connections-max and ulimit -n"
            );
        }
        if self.rejected.len() >= self.limit.rejected
            && let Some(oldest) = self.rejected.front().and_then(|oldest| self.handles.get(oldest))
        {
            // Removed a moment later, when the connection is dropped.
            let _ = oldest.shutdown(Shutdown::Both);
        }
    }

    fn remove(&mut self, number: u64) {
        self.handles.remove(&number);
        self.rejected.retain(|rejected| *rejected != number);
        metrics::connections(self.limit.port, self.handles.len());
    }
}

/// Accepts connections, with TLS if `tls` is set.
pub fn incoming(
    listener: TcpListener,
    sockets: Sockets,
    tls: Option<NodeTls>,
) -> impl Stream<Item = io::Result<Accepted>> {
    let incoming = Incoming { listener, sockets, tls, handshakes: JoinSet::new() };
    stream::unfold(incoming, async |mut incoming| Some((incoming.next().await, incoming)))
}

/// Serves each connection until `closing` is cancelled, and returns when all have ended. `serve` gets a token for its connection,
/// after which it must only finish the calls in progress. The end of the connection cancels that token too.
pub(super) async fn serve_each<F: Future<Output = ()> + Send + 'static>(
    incoming: impl Stream<Item = io::Result<Accepted>>,
    closing: CancellationToken,
    serve: impl Fn(Accepted, CancellationToken) -> F,
) {
    let mut incoming = Box::pin(incoming);
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            biased;
            () = closing.cancelled() => break,
            Some(_ended) = connections.join_next() => continue,
            Some(accepted) = incoming.next() => accepted,
        };
        match accepted {
            Ok(mut accepted) => {
                let closing = closing.child_token();
                accepted.end = Some(closing.clone().drop_guard());
                let refusal = accepted.close_when_refused(closing.clone());
                let serving = Box::pin(serve(accepted, closing));
                connections.spawn(async move {
                    select(serving, pin!(refusal)).await;
                });
            }
            Err(error) => debug!(%error, "a connection was not accepted"),
        }
    }

    // Closes the port, so that new clients go to another node at once.
    drop(incoming);
    while connections.join_next().await.is_some() {}
}

/// A listener and the handshakes in progress. A slow client does not delay others.
struct Incoming {
    listener: TcpListener,
    sockets: Sockets,
    tls: Option<NodeTls>,
    handshakes: JoinSet<io::Result<Accepted>>,
}

impl Incoming {
    async fn next(&mut self) -> io::Result<Accepted> {
        loop {
            let accepted = tokio::select! {
                biased;
                Some(done) = self.handshakes.join_next() => match done {
                    Ok(Ok(accepted)) => return Ok(accepted),
                    Ok(Err(error)) => {
                        debug!(%error, "a client did not complete its connection");
                        continue;
                    }
                    Err(panicked) => return Err(io::Error::other(panicked)),
                },
                accepted = self.listener.accept() => accepted,
            };
            let taken = match accepted {
                Ok(accepted) => self.sockets.clone().take(accepted, self.tls.clone()),
                Err(error) => {
                    warn!(%error, "accept failed");
                    tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                    return Err(error);
                }
            };
            match self.tls {
                None => return taken.await,
                Some(_) => drop(self.handshakes.spawn(taken)),
            }
        }
    }
}

/// An accepted connection.
pub struct Accepted {
    socket: Socket<TcpStream>,
    gathering: Option<Gathering>,
    caller: Caller,
    connection: Arc<Connection>,
    protocol: Protocol,
    registration: Registration,
    /// Cancelled when the certificate of the client is no longer accepted.
    refused: CancellationToken,
    _client: Option<OpenClient>,
    /// Tells its server that the connection has ended.
    end: Option<DropGuard>,
    /// `None` after the preface has arrived.
    preface: Option<Preface>,
    /// The limit that the connection exceeds, and the time until it is closed.
    exceeded_limit: Option<(Limit, Pin<Box<Sleep>>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Protocol {
    /// The port serves both, and nothing has arrived yet.
    Unknown,
    Http1,
    Http2,
}

#[derive(Debug)]
struct Preface {
    missing: usize,
    time_limit: Pin<Box<Sleep>>,
}

/// The registration of an open connection in the list. Dropping it removes the connection.
struct Registration {
    number: u64,
    sockets: Sockets,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.sockets.0.locked().remove(self.number);
    }
}

impl Connected for Accepted {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        let exceeded_limit = self.exceeded_limit.as_ref().map(|(limit, _)| *limit);
        Peer { caller: self.caller.clone(), exceeded_limit, connection: Arc::clone(&self.connection) }
    }
}

impl Accepted {
    /// When the certificate is refused, cancels `closing`, and closes the socket a little later.
    fn close_when_refused(&self, closing: CancellationToken) -> impl Future<Output = Infallible> + use<> {
        let refused = self.refused.clone();
        let sockets = self.registration.sockets.clone();
        let number = self.registration.number;
        async move {
            refused.cancelled().await;
            closing.cancel();
            tokio::time::sleep(REFUSED_GRACE).await;
            sockets.close(number);
            pending().await
        }
    }

    fn read_some(&mut self, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let socket = Pin::new(&mut self.socket);
        if self.protocol != Protocol::Http1 || buffer.remaining() <= HTTP1_READ_BYTES_MAX {
            return socket.poll_read(context, buffer);
        }

        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(HTTP1_READ_BYTES_MAX));
        ready!(socket.poll_read(context, &mut part))?;
        let length = part.filled().len();
        buffer.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = self.read_some(context, buffer);
        if let Some((_, end)) = &mut self.exceeded_limit
            && read.is_pending()
            && end.as_mut().poll(context).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let Accepted { preface: Some(preface), protocol, .. } = &mut *self else {
            return read;
        };
        let arrived = buffer.filled().len() - before;
        let expected = &PREFACE[PREFACE.len() - preface.missing..];
        if !expected.starts_with(&buffer.filled()[before..][..arrived.min(preface.missing)]) {
            *protocol = Protocol::Http1;
        } else if arrived > 0 && *protocol == Protocol::Unknown {
            *protocol = Protocol::Http2;
        }
        preface.missing = preface.missing.saturating_sub(arrived);
        if preface.missing == 0 {
            self.preface = None;
        } else if read.is_pending() && preface.time_limit.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        read
    }
}

impl AsyncWrite for Accepted {
    /// With writes of several buffers, h2 would write each data frame of 256 bytes or more alone, and so the answers to gets.
    /// Without them, a connection with HTTP/1.1 copies its answers into a buffer of 400 KiB, which never shrinks and is in no
    /// budget. hyper asks for HTTP/1.1 before the first read, and for HTTP/2 after it.
    fn is_write_vectored(&self) -> bool {
        self.protocol != Protocol::Http2
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if let Some(gathering) = &mut self.gathering {
            ready!(gathering.poll_ready(context));
        }
        Pin::new(&mut self.socket).poll_write_vectored(context, slices)
    }

    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(gathering) = &mut self.gathering {
            ready!(gathering.poll_ready(context));
        }
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(gathering) = &mut self.gathering {
            gathering.end();
        }
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    const REJECTED_MAX: usize = 4;

    fn limit(connections: usize) -> Limit {
        Limit { port: Port::Clients, connections, rejected: REJECTED_MAX }
    }

    #[tokio::test]
    async fn accepted_sockets_send_without_delay_and_can_be_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let sockets = Sockets::with_limit(limit(2), Arc::default());
        let mut incoming = Box::pin(incoming(listener, sockets.clone(), None));
        let mut client = TcpStream::connect(address).await.unwrap();
        let accepted = incoming.next().await.unwrap().unwrap();
        assert!(accepted.socket.transport().nodelay().unwrap());
        sockets.cut_off();
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
        drop(accepted);
        assert!(sockets.0.locked().handles.is_empty(), "ended connections are removed");
        let _late = TcpStream::connect(address).await.unwrap();
        assert!(incoming.next().await.unwrap().is_err());
    }

    #[tokio::test]
    async fn connections_over_the_limit_are_rejected_until_others_end() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut incoming = Box::pin(incoming(listener, Sockets::with_limit(limit(2), Arc::default()), None));
        let mut clients = Vec::new();
        let mut taken = Vec::new();
        let mut exceeded_limit = Vec::new();
        for number in 0..2 + REJECTED_MAX {
            clients.push(TcpStream::connect(address).await.unwrap());
            let accepted = incoming.next().await.unwrap().unwrap();
            let refused_by = accepted.connect_info().exceeded_limit;
            assert_eq!(refused_by, (number >= 2).then_some(limit(2)));
            match refused_by {
                None => taken.push(accepted),
                Some(_) => exceeded_limit.push(accepted),
            }
        }
        clients.push(TcpStream::connect(address).await.unwrap());
        exceeded_limit.push(incoming.next().await.unwrap().unwrap());
        let closed = clients[2].read(&mut [0]).await.unwrap();
        assert_eq!(closed, 0, "the oldest rejected connection is closed");
        taken.pop();
        clients.push(TcpStream::connect(address).await.unwrap());
        let accepted = incoming.next().await.unwrap().unwrap();
        assert_eq!(accepted.connect_info().exceeded_limit, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_connection_without_a_preface_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut incoming = Box::pin(incoming(listener, Sockets::with_limit(limit(2), Arc::default()), None));
        let _client = TcpStream::connect(address).await.unwrap();
        let mut silent = incoming.next().await.unwrap().unwrap();
        let error = silent.read(&mut [0; 8]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn only_connections_that_may_have_http1_take_writes_of_several_buffers() {
        for (port, sent, expected) in [
            (Port::Clients, PREFACE, [false, false]),
            (Port::Etcd, PREFACE, [true, false]),
            (Port::Api, &b"POST / HTTP/1.1\r\n"[..], [true, true]),
        ] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let sockets = Sockets::with_limit(Limit { port, ..limit(1) }, Arc::default());
            let mut accepted = Box::pin(incoming(listener, sockets, None)).next().await.unwrap().unwrap();
            let before = accepted.is_write_vectored();

            client.write_all(sent).await.unwrap();
            accepted.read_exact(&mut [0; 8]).await.unwrap();
            assert_eq!([before, accepted.is_write_vectored()], expected, "{port:?}");
        }
    }
}
