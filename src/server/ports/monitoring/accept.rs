//! Accepts a limited number of HTTP connections, and closes idle ones for new ones.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use axum::serve::Listener;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tracing::{debug, error};

use quorate_api::wire::tls;
use quorate_api::wire::tls::clients::OpenClient;
use quorate_api::wire::tls::directory::NodeTls;
use quorate_api::wire::tls::stream::Stream;
use quorate_base::env::sync::Locked;
use quorate_base::telemetry::metrics;
use quorate_base::telemetry::metrics::Port;
use quorate_base::types::caller::{Caller, Credentials};

/// Maximum number of connections. Full: the connection that has been idle longest is closed.
const CONNECTIONS_MAX: usize = 64;

/// How long a connection stays open after a response. Load balancers reuse theirs for 60 s, and fail a request if the node
/// closes the connection at that moment.
pub(crate) const IDLE_MAX: Duration = Duration::from_secs(75);

/// How long any other connection may go without sending part of a response. Ends incomplete requests and
/// connections of clients that stop reading.
const STALLED_MAX: Duration = Duration::from_secs(10);

/// A listener with these limits.
pub struct LimitedListener {
    listener: TcpListener,
    /// `None`: without TLS.
    tls: Option<NodeTls>,
    permits: Arc<Semaphore>,
    open: Arc<OpenConnections>,
    /// The number of the latest connection.
    last_number: u64,
    /// An accepted connection that waits for the end of another one.
    waiting: Option<(TcpStream, SocketAddr)>,
    /// A slow client does not delay others.
    handshakes: JoinSet<io::Result<Opened>>,
}

/// A connection that is ready for requests, and its caller.
type Opened = (Stream<Connection>, Caller);

/// The connections that have not been asked to close.
#[derive(Default)]
struct OpenConnections(Mutex<HashMap<u64, Activity>>);

struct Activity {
    /// Whether bytes have arrived since the last response: a request is incomplete or in progress.
    has_request: bool,
    last: Instant,
    end: CancellationToken,
    /// Set after a handshake with a certificate.
    client: Option<OpenClient>,
}

impl OpenConnections {
    fn record_activity(&self, number: u64, has_request: bool) {
        if let Some(activity) = self.0.locked().get_mut(&number) {
            activity.has_request = has_request;
            activity.last = Instant::now();
        }
    }

    fn record_client(&self, number: u64, client: Option<OpenClient>) {
        if let Some(activity) = self.0.locked().get_mut(&number) {
            activity.client = client;
        }
    }

    /// Closes the connection that has been idle longest, preferably one without a request.
    fn close_idlest(&self) {
        let mut open = self.0.locked();
        let idlest = open
            .iter()
            .min_by_key(|(_, activity)| (activity.has_request, activity.last))
            .map(|(number, _)| *number);
        if let Some(ended) = idlest.and_then(|number| open.remove(&number)) {
            ended.end.cancel();
        }
    }
}

impl LimitedListener {
    /// Creates the listener, with TLS if `tls` is set.
    pub fn new(listener: TcpListener, tls: Option<NodeTls>) -> LimitedListener {
        LimitedListener {
            listener,
            tls,
            permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            open: Arc::default(),
            last_number: 0,
            waiting: None,
            handshakes: JoinSet::new(),
        }
    }

    /// Accepts a connection. If the limit is reached, closes an idle one, or one with a request after its
    /// response.
    fn accepted(&mut self, accepted: (TcpStream, SocketAddr)) {
        self.waiting = Some(accepted);
        if self.permits.available_permits() == 0 {
            metrics::connection_refused(Port::Http);
            debug!(limit = CONNECTIONS_MAX, "HTTP connection limit reached, closing an idle connection");
            self.open.close_idlest();
        }
    }

    /// Starts the handshake of the accepted connection.
    fn permitted(&mut self, permit: OwnedSemaphorePermit) {
        let Some((socket, address)) = self.waiting.take() else {
            return;
        };
        self.last_number += 1;
        let connection = Connection::new((self.last_number, socket), permit, Arc::clone(&self.open));
        let (number, open, tls) = (self.last_number, Arc::clone(&self.open), self.tls.clone());
        let refused = connection.refused.clone();
        self.handshakes.spawn(async move {
            let accepted = tls::accept::accept(tls.as_ref(), Port::Http, connection).await;
            if let (Err(error), Some(tls)) = (&accepted, &tls) {
                tls.log_refusal(Port::Http, address, error);
            }
            let (stream, credentials) = accepted?;
            let client =
                tls.and_then(|tls| tls.add_client(Port::Http, address, &stream, &credentials, &refused));
            open.record_client(number, client);
            // The last bytes of a handshake come from the client, but are no request.
            open.record_activity(number, false);
            Ok((stream, Caller { credentials, address: Some(address) }))
        });
    }
}

impl Listener for LimitedListener {
    type Io = Stream<Connection>;
    /// What axum passes to requests.
    type Addr = Caller;

    async fn accept(&mut self) -> Opened {
        loop {
            let permits = Arc::clone(&self.permits);
            tokio::select! {
                biased;
                Some(done) = self.handshakes.join_next() => match done {
                    Ok(Ok(opened)) => return opened,
                    Ok(Err(error)) => debug!(%error, "a client did not complete its connection"),
                    Err(error) => error!(%error, "a connection failed"),
                },
                Ok(permit) = permits.acquire_owned(), if self.waiting.is_some() => self.permitted(permit),
                // Waits and retries if no file descriptor is free.
                accepted = Listener::accept(&mut self.listener), if self.waiting.is_none() => {
                    self.accepted(accepted);
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<Caller> {
        let address = Some(self.listener.local_addr()?);
        Ok(Caller { credentials: Credentials::Missing, address })
    }
}

/// An accepted connection.
pub struct Connection {
    socket: TcpStream,
    number: u64,
    open: Arc<OpenConnections>,
    /// Whether the last event was a successful write.
    is_idle: bool,
    time_limit: Pin<Box<Sleep>>,
    ended: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Cancelled when the certificate of the client is no longer accepted. The connection then takes no further request.
    refused: CancellationToken,
    _permit: OwnedSemaphorePermit,
}

impl Connection {
    fn new(
        (number, socket): (u64, TcpStream),
        permit: OwnedSemaphorePermit,
        open: Arc<OpenConnections>,
    ) -> Connection {
        let refused = CancellationToken::new();
        let end = refused.child_token();
        let ended = Box::pin(end.clone().cancelled_owned());
        let activity = Activity { has_request: false, last: Instant::now(), end, client: None };
        open.0.locked().insert(number, activity);
        Connection {
            socket,
            number,
            open,
            is_idle: false,
            time_limit: Box::pin(tokio::time::sleep(STALLED_MAX)),
            ended,
            refused,
            _permit: permit,
        }
    }

    /// Gives an idle connection the short time limit. Further parts of a request do not extend it.
    fn expect_progress(&mut self) {
        if std::mem::take(&mut self.is_idle) {
            self.time_limit.as_mut().reset(Instant::now() + STALLED_MAX);
        }
    }

    /// Turns a pending operation into an error if the time limit is over or the connection is to be closed.
    fn fail_if_ended<T>(
        &mut self,
        done: Poll<io::Result<T>>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        let is_ended = done.is_pending()
            && (self.time_limit.as_mut().poll(context).is_ready()
                || self.ended.as_mut().poll(context).is_ready());
        match is_ended {
            true => Poll::Ready(Err(io::ErrorKind::TimedOut.into())),
            false => done,
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.open.0.locked().remove(&self.number);
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.refused.is_cancelled() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }

        let before = buffer.filled().len();
        let read = Pin::new(&mut self.socket).poll_read(context, buffer);
        if buffer.filled().len() > before {
            self.expect_progress();
            self.open.record_activity(self.number, true);
        }
        self.fail_if_ended(read, context)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.socket).poll_write(context, bytes);
        if let Poll::Ready(Ok(_)) = written {
            let ends = Instant::now() + IDLE_MAX;
            self.time_limit.as_mut().reset(ends);
            self.is_idle = true;
            self.open.record_activity(self.number, false);
        } else {
            self.expect_progress();
        }
        self.fail_if_ended(written, context)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.socket).poll_flush(context);
        self.fail_if_ended(flushed, context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// The closed connection is an idle one, not one with a request.
    #[tokio::test]
    async fn a_full_listener_closes_the_idlest_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut limited_listener = LimitedListener::new(listener, None);
        let mut clients = Vec::new();
        let mut served = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            clients.push(TcpStream::connect(address).await.unwrap());
            served.push(limited_listener.accept().await.0);
        }
        clients[0].write_all(b"G").await.unwrap();
        served[0].read_exact(&mut [0]).await.unwrap();
        let mut idle = served.remove(1);
        let closed = tokio::spawn(async move { idle.read(&mut [0]).await });
        let _probe = TcpStream::connect(address).await.unwrap();
        let (mut taken, _) = limited_listener.accept().await;
        let ended = closed.await.unwrap().unwrap_err();
        assert_eq!(ended.kind(), io::ErrorKind::TimedOut);
        taken.write_all(b"ok").await.unwrap();
    }

    #[tokio::test]
    async fn a_connection_is_kept_longer_after_a_response_than_within_a_request() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut limited_listener = LimitedListener::new(listener, None);
        let (mut served, _) = limited_listener.accept().await;
        served.write_all(b"ok").await.unwrap();
        client.write_all(b"G").await.unwrap();
        served.read_exact(&mut [0]).await.unwrap();
        tokio::time::pause();
        let began = Instant::now();
        served.read_exact(&mut [0]).await.unwrap_err();
        assert!(began.elapsed().as_secs() <= 10, "{:?}", began.elapsed());

        served.write_all(b"ok").await.unwrap();
        let began = Instant::now();
        served.read_exact(&mut [0]).await.unwrap_err();
        assert_eq!(began.elapsed().as_secs(), 75);
    }
}
