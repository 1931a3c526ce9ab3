//! Keeps one connection to one address: connects when it is first needed, reconnects after a failure, and
//! waits between failed attempts.

use std::error::Error as StdError;
use std::io;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt as _;
use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Status, transport};

use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::spawn_on;

use crate::error::{Error, Result};
use crate::wire::sockets::{Greeting, Resolver, Sockets, greet_in_plaintext};
use crate::wire::status::{from_status, is_connection_failure};
use crate::wire::tls::connect::{TlsTransport, handshake};
use crate::wire::tls::directory::{OutgoingTls, TlsError};

/// Shorter than an election timeout, so that a restarted node is reached before an election.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
/// Low, because a failed connection costs little and a starting node must be found quickly.
const BACKOFF_MAX: Duration = Duration::from_millis(250);
/// A connection to the wrong node is kept for this long, so that not every heartbeat to a lost node opens a new one.
const WRONG_RECEIVER_AGE_MAX: Duration = Duration::from_secs(1);
/// How the reason of an error begins if no process answers at the address.
pub const NO_NODE: &str = "no node answers";
const SLOW_LOOKUP: &str = "the lookup of its name did not finish in time; check the name servers";
/// HTTP/2 flow-control window of one stream in bytes. A large append fits.
pub const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// HTTP/2 flow-control window of one connection in bytes.
pub const CONNECTION_WINDOW_BYTES: u32 = 32 * 1024 * 1024;
/// Maximum size of a message between nodes, and from a node to a client, in bytes. A message with a frame of
/// the maximum size fits.
pub const MESSAGE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// HTTP/2 keep-alive pings, which detect a dead connection. A node answers pings while it processes requests,
/// so that a slow node keeps its connections.
///
/// Pings are sent only during calls and streams. Otherwise they would be most of the traffic of a large, idle cluster.
#[derive(Debug, Clone, Copy)]
pub struct KeepAlive {
    /// Time without data before a ping.
    interval: Duration,
    /// Time limit for the response to a ping.
    timeout: Duration,
}

impl KeepAlive {
    /// Between nodes. The timeout is long, because a broken connection interrupts all groups. Raft detects a
    /// dead node sooner.
    pub const NODE: KeepAlive =
        KeepAlive { interval: Duration::from_millis(1_000), timeout: Duration::from_millis(2_000) };
    /// From a client to a node. Short, so that the client soon retries at another node, which is safe with
    /// the same request id.
    pub const CLIENT: KeepAlive =
        KeepAlive { interval: Duration::from_millis(250), timeout: Duration::from_millis(500) };
    /// From a client to a node, for large messages. On a slow link, a ping or its response waits behind them.
    pub const CLIENT_LARGE: KeepAlive =
        KeepAlive { interval: Duration::from_secs(1), timeout: Duration::from_secs(20) };

    /// The time after which the calls on a silent connection fail.
    pub fn silence_max(self) -> Duration {
        self.interval + self.timeout
    }
}

/// Creates and keeps the connection to one address.
pub struct Connector {
    endpoint: Result<Endpoint>,
    /// `None`: without TLS.
    tls: Option<OutgoingTls>,
    /// Where the connection is read and written. `None`: in the runtime that needs it first.
    runtime: Option<Handle>,
    what: String,
    resolver: Resolver,
    state: Arc<Mutex<ConnectorState>>,
    /// Locked while a caller waits for it, so that concurrent callers share one attempt.
    attempt: tokio::sync::Mutex<Option<Attempt>>,
}

/// A task that connects, and records its result in the [`ConnectorState`].
type Attempt = AbortOnDropHandle<Result<Connection, FailedAttempt>>;

#[derive(Debug, Default)]
struct ConnectorState {
    connection: Option<Connection>,
    connected: u64,
    failed_attempt: Option<FailedAttempt>,
}

/// An established connection. It may have failed since.
#[derive(Debug, Clone)]
pub struct Connection {
    /// The gRPC channel.
    pub channel: Channel,
    number: u64,
    opened: Instant,
}

#[derive(Debug, Clone)]
struct FailedAttempt {
    until: Instant,
    backoff: Duration,
    reason: String,
}

impl Connector {
    /// A connector to `host:port`. `what` is its name in errors.
    pub fn new(address: &str, what: &str, keep_alive: KeepAlive, tls: Option<OutgoingTls>) -> Connector {
        Connector {
            endpoint: endpoint(address, keep_alive)
                .and_then(|endpoint| with_authority(endpoint, tls.as_ref())),
            tls,
            runtime: None,
            what: what.to_owned(),
            resolver: Resolver::of_system(),
            state: Arc::default(),
            attempt: tokio::sync::Mutex::default(),
        }
    }

    /// Connects in this runtime.
    pub fn in_runtime(self, runtime: Option<Handle>) -> Connector {
        Connector { runtime, ..self }
    }

    /// The runtime for tasks that read or write the connection.
    pub fn runtime(&self) -> Handle {
        self.runtime.clone().unwrap_or_else(Handle::current)
    }

    /// Returns the connection and connects first if necessary. After an error, nothing was sent. Cancel-safe:
    /// the attempt continues for the next caller, since the lookup of a name can take longer than any call.
    pub async fn connection(&self) -> Result<Connection> {
        if let Some(connection) = self.current()? {
            return Ok(connection);
        }

        let mut attempt = self.attempt.lock().await;
        // Its result may be outdated. The state has what is still valid.
        drop(attempt.take_if(|attempt| attempt.is_finished()));
        if let Some(connection) = self.current()? {
            return Ok(connection);
        }

        let ended = match attempt.as_mut() {
            Some(running) => running.await,
            None => attempt.insert(self.begin_attempt().await?).await,
        };
        *attempt = None;

        let connected = ended.unwrap_or_else(|stopped| Err(self.state.locked().failed(sentence(&stopped))));
        connected.map_err(|failed| self.unavailable(&failed.reason, failed.backoff))
    }

    /// The error of a caller whose deadline has passed before it had a connection.
    pub(super) fn not_connected(&self) -> Error {
        if self.resolver.is_looking_up() {
            return Error::unavailable(&self.what, SLOW_LOOKUP);
        }

        // A deadline that ends during a retry must not hide why the earlier attempts failed.
        let reason = match &self.state.locked().failed_attempt {
            Some(failed) => format!("could not connect in time, after this error: {}", failed.reason),
            None => "could not connect in time".to_owned(),
        };
        Error::unavailable(&self.what, reason)
    }

    /// Discards the connection if it caused the failure of a call. This includes a connection to another node or cluster: the
    /// name in the address may point to the right node by now, and only a new connection resolves it again.
    pub fn check(&self, connection: &Connection, status: &Status) {
        if is_connection_failure(status) {
            self.broken(connection);
        } else if matches!(from_status(status), Some(Error::WrongNode { .. } | Error::WrongCluster { .. })) {
            self.expire(connection, WRONG_RECEIVER_AGE_MAX);
        }
    }

    /// Discards the connection if it has reached this age. Running calls continue.
    pub fn expire(&self, connection: &Connection, age_max: Duration) {
        if connection.opened.elapsed() >= age_max {
            self.broken(connection);
        }
    }

    /// Discards the connection. The next call reconnects.
    pub fn broken(&self, connection: &Connection) {
        let mut state = self.state.locked();
        drop(state.connection.take_if(|current| current.number == connection.number));
    }

    /// Whether this is the connection that new calls use.
    pub fn is_current(&self, connection: &Connection) -> bool {
        self.state.locked().connection.as_ref().is_some_and(|current| current.number == connection.number)
    }

    fn current(&self) -> Result<Option<Connection>> {
        let state = self.state.locked();
        if let Some(connection) = &state.connection {
            return Ok(Some(connection.clone()));
        }
        let Some(failed_attempt) = &state.failed_attempt else {
            return Ok(None);
        };
        let wait = failed_attempt.until.saturating_duration_since(Instant::now());
        if wait.is_zero() {
            return Ok(None);
        }
        Err(self.unavailable(&failed_attempt.reason, wait))
    }

    async fn begin_attempt(&self) -> Result<Attempt> {
        let endpoint = self.endpoint.clone()?;
        if let Some(tls) = &self.tls {
            tls.config().await.map_err(TlsError::of_call)?;
        }

        let port = endpoint.uri().port_u16().unwrap_or_default();
        let sockets = self.resolver.sockets(port, greeting(self.tls.clone()));
        let connecting = connect(endpoint, sockets, self.tls.clone());
        let state = Arc::clone(&self.state);
        let attempt = async move {
            match connecting.await {
                Ok(channel) => Ok(state.locked().connected(channel)),
                Err(error) => Err(state.locked().failed(reason(&error))),
            }
        };
        Ok(AbortOnDropHandle::new(spawn_on(&self.runtime(), attempt)))
    }

    fn unavailable(&self, reason: &str, retry_after: Duration) -> Error {
        Error::Unavailable { what: self.what.clone(), reason: reason.to_owned(), retry_after }
    }
}

impl ConnectorState {
    fn connected(&mut self, channel: Channel) -> Connection {
        self.failed_attempt = None;
        self.connected += 1;
        let connection = Connection { channel, number: self.connected, opened: Instant::now() };
        self.connection.insert(connection).clone()
    }

    fn failed(&mut self, reason: String) -> FailedAttempt {
        let backoff =
            self.failed_attempt.as_ref().map_or(BACKOFF_MIN, |last| BACKOFF_MAX.min(last.backoff * 2));
        let until = Instant::now() + backoff;
        self.failed_attempt.insert(FailedAttempt { until, backoff, reason }).clone()
    }
}

async fn connect(
    endpoint: Endpoint,
    sockets: Sockets,
    tls: Option<OutgoingTls>,
) -> Result<Channel, transport::Error> {
    match tls {
        None => endpoint.connect_with_connector(sockets).await,
        Some(tls) => endpoint.connect_with_connector(TlsTransport::new(tls, sockets)).await,
    }
}

fn greeting(tls: Option<OutgoingTls>) -> Arc<Greeting> {
    Arc::new(move |socket| greet(tls.clone(), socket).boxed())
}

async fn greet(tls: Option<OutgoingTls>, socket: TcpStream) -> io::Result<()> {
    match tls {
        None => greet_in_plaintext(socket).await,
        Some(tls) => handshake(&tls, socket).await.map(drop),
    }
}

fn endpoint(address: &str, keep_alive: KeepAlive) -> Result<Endpoint> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    let endpoint = endpoint.map_err(|error| {
        Error::invalid("address", format!("{address:?} is not host:port: {}", sentence(&error)))
    })?;
    Ok(endpoint
        .http2_keep_alive_interval(keep_alive.interval)
        .keep_alive_timeout(keep_alive.timeout)
        .keep_alive_while_idle(false)
        // Responses may arrive after their calls timed out. By default, 1,024 of them close the connection
        // and with it the streams of all groups. That many calls can time out at once when a node is briefly
        // busy.
        .http2_max_local_error_reset_streams(None)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES))
}

fn with_authority(endpoint: Endpoint, tls: Option<&OutgoingTls>) -> Result<Endpoint> {
    let Some(name) = tls.and_then(OutgoingTls::authority) else {
        return Ok(endpoint);
    };
    let origin = format!("https://{name}").parse::<Uri>();
    Ok(endpoint.origin(origin.map_err(|error| Error::invalid("tls_name", error.to_string()))?))
}

/// Why no connection could be made.
fn reason(error: &transport::Error) -> String {
    let mut causes = std::iter::successors(error.source(), |cause| StdError::source(*cause));
    let io = causes.find_map(|cause| cause.downcast_ref::<io::Error>());
    match io.map(io::Error::kind) {
        Some(ErrorKind::ConnectionRefused | ErrorKind::TimedOut | ErrorKind::HostUnreachable) => {
            format!("{NO_NODE}: {}", sentence(error))
        }
        Some(_) | None => sentence(error),
    }
}

/// Whether a node was not asked, because the lookup of its name is still in progress.
pub fn is_slow_lookup(error: &Error) -> bool {
    matches!(error, Error::Unavailable { reason, .. } if reason.starts_with(SLOW_LOOKUP))
}

/// The message of an error with its causes.
pub fn sentence(error: &dyn StdError) -> String {
    let mut sentence = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let text = error.to_string();
        if !sentence.ends_with(&text) {
            sentence = format!("{sentence}: {text}");
        }
        cause = error.source();
    }
    sentence
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use futures::future::join_all;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;
    use tokio::sync::{mpsc, oneshot};
    use tokio::time::timeout;
    use tonic::client::GrpcService as _;

    use super::*;

    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const SETTINGS: u8 = 4;
    const END_STREAM_AND_HEADERS: u8 = 5;
    /// `:status: 200` in HPACK.
    const STATUS_OK: u8 = 0x88;

    /// Concurrent calls that time out, and the number of rounds. Together they exceed the default limit of
    /// h2.
    const CALLS: usize = 90;
    const ROUNDS: usize = 30;
    const PATH_BYTES: usize = 1_000;

    /// Reads one HTTP/2 frame: kind, flags, stream and length.
    async fn read_frame(client: &mut TcpStream) -> io::Result<(u8, u8, u32, usize)> {
        let mut head = [0; 9];
        client.read_exact(&mut head).await?;
        let [a, b, c, kind, flags, stream @ ..] = head;
        let length = u32::from_be_bytes([0, a, b, c]) as usize;
        client.read_exact(&mut vec![0; length]).await?;
        Ok((kind, flags, u32::from_be_bytes(stream), length))
    }

    async fn write_frame(client: &mut TcpStream, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let mut frame = vec![0, 0, payload.len() as u8, kind, flags];
        frame.extend(stream.to_be_bytes());
        frame.extend(payload);
        client.write_all(&frame).await.unwrap();
    }

    /// Accepts one connection and responds to each call just after its cancellation. Responds in time to the
    /// last call, which has a long path. Returns the number of late responses, and the connection to keep it
    /// open.
    async fn answer_late(listener: TcpListener) -> (usize, TcpStream) {
        let (mut client, _) = listener.accept().await.unwrap();
        drop(listener);
        let mut preface = [0; 24];
        client.read_exact(&mut preface).await.unwrap();
        write_frame(&mut client, SETTINGS, 0, 0, &[]).await;
        let mut late = 0;
        loop {
            let (kind, flags, stream, length) = read_frame(&mut client).await.unwrap();
            let is_last = kind == HEADERS && length > PATH_BYTES / 2;
            if kind == SETTINGS && flags == 0 {
                write_frame(&mut client, SETTINGS, 1, 0, &[]).await;
            }
            if kind == RESET || is_last {
                let flags = END_STREAM_AND_HEADERS;
                write_frame(&mut client, HEADERS, flags, stream, &[STATUS_OK]).await;
            }
            if is_last {
                return (late, client);
            }
            late += usize::from(kind == RESET);
        }
    }

    #[tokio::test]
    async fn late_responses_do_not_close_the_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = tokio::spawn(answer_late(listener));
        let connector = Connector::new(&address, "a node", KeepAlive::NODE, None);
        let connection = connector.connection().await.unwrap();
        let call = |path: String| {
            let mut channel = connection.channel.clone();
            async move {
                std::future::poll_fn(|context| channel.poll_ready(context)).await?;
                let mut request = http::Request::new(tonic::body::Body::empty());
                *request.uri_mut() = path.parse().unwrap();
                channel.call(request).await
            }
        };
        for _ in 0..ROUNDS {
            let calls = (0..CALLS).map(|_| timeout(Duration::from_millis(20), call("/".into())));
            let answers = join_all(calls).await;
            assert!(answers.iter().all(Result::is_err), "a response came in time");
        }
        let last = format!("/{}", "x".repeat(PATH_BYTES));
        let answer = timeout(Duration::from_secs(10), call(last)).await.unwrap();
        assert_eq!(answer.unwrap().status(), 200);
        let (late, _) = server.await.unwrap();
        assert!(late > 1_024, "only {late} responses were late");
    }

    #[tokio::test]
    async fn a_deadline_during_a_retry_keeps_the_earlier_error() {
        let connector = Connector::new("127.0.0.1:1", "n1", KeepAlive::CLIENT, None);
        connector.state.locked().failed("wrong certificate".to_owned());

        assert!(connector.not_connected().to_string().contains("wrong certificate"));
    }

    #[tokio::test]
    async fn a_frozen_and_a_stopped_node_among_the_addresses_of_a_name_are_passed() {
        let running = TcpListener::bind("127.0.0.13:0").await.unwrap();
        let port = running.local_addr().unwrap().port();
        let _frozen = TcpListener::bind(("127.0.0.11", port)).await.unwrap();
        drop(TcpListener::bind(("127.0.0.12", port)).await.unwrap());
        let addresses = [11, 12, 13].map(|host| SocketAddr::from(([127, 0, 0, host], 0)));

        let mut connector = Connector::new(&format!("kv.test:{port}"), "kv", KeepAlive::CLIENT, None);
        connector.resolver =
            Resolver::new(Arc::new(move |_name| async move { Ok(addresses.to_vec()) }.boxed()));

        // Like a proxy, the server sends only after the client.
        let server = async {
            let (mut probe, _) = running.accept().await.unwrap();
            probe.read_exact(&mut [0; 24]).await.unwrap();
            write_frame(&mut probe, SETTINGS, 0, 0, &[]).await;
            running.accept().await.unwrap()
        };
        let both = async { tokio::join!(connector.connection(), server) };
        let (connection, _socket) = timeout(Duration::from_secs(10), both).await.unwrap();
        connection.unwrap();
    }

    #[tokio::test]
    async fn a_slow_lookup_is_named_and_continues_for_the_next_caller() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (name_server, mut lookups) = mpsc::channel(1);
        let mut connector =
            Connector::new(&format!("n1.test:{}", address.port()), "n1", KeepAlive::NODE, None);
        connector.resolver = Resolver::new(Arc::new(move |_name| {
            let (answer, answered) = oneshot::channel();
            name_server.try_send(answer).unwrap();
            answered.map(|addresses| Ok(addresses.unwrap())).boxed()
        }));

        for _ in 0..3 {
            timeout(Duration::from_millis(10), connector.connection()).await.unwrap_err();
        }
        let lookup = lookups.recv().await.unwrap();
        assert!(connector.not_connected().to_string().contains("the lookup of its name"));

        lookup.send(vec![address]).expect("the first lookup is still awaited");
        timeout(Duration::from_secs(10), connector.connection()).await.unwrap().unwrap();
        assert!(lookups.is_empty());
        assert!(connector.not_connected().to_string().contains("could not connect in time"));
    }
}
