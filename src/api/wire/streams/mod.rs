//! Opens the streams of frames to nodes, and opens them again after a failure. The frames are defined in
//! [`appends`](super::node_streams::appends), [`forwards`](super::node_streams::forwards) and `client_streams`.

pub mod outbox;
pub(super) mod exchange;

use std::future::Future;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::timeout;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};

use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::spawn_on;

use crate::error::{Error, Result};
use crate::wire::connector::{Connection, Connector, MESSAGE_BYTES_MAX};
use crate::wire::proto::v1::transport_client::TransportClient;
use crate::wire::status::SentCall;

/// Time limit for the receiver to accept a stream, which needs no other node.
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);

/// A stream that can fail.
pub trait Breakable: Send + Sync + 'static {
    /// Whether the stream can be used.
    fn is_open(&self) -> bool;
}

/// Keeps one stream: opens it when it is first needed, and again after a failure.
#[derive(Debug)]
pub struct KeptStream<S> {
    current: Arc<Mutex<Option<Arc<S>>>>,
    /// Held while a stream is opened, so that concurrent callers wait for the same attempt.
    opening: Arc<tokio::sync::Mutex<()>>,
}

impl<S> Default for KeptStream<S> {
    fn default() -> KeptStream<S> {
        KeptStream { current: Arc::default(), opening: Arc::default() }
    }
}

impl<S: Breakable> KeptStream<S> {
    /// Returns the open stream. If there is none, connects to the receiver `what` and opens one with `open`. After
    /// an error, nothing was sent. Cancel-safe.
    pub async fn get<Opening>(
        &self,
        connector: &Arc<Connector>,
        what: &Arc<str>,
        headers: impl FnOnce() -> MetadataMap,
        open: impl FnOnce(StreamConnection) -> Opening + Send + 'static,
    ) -> Result<Arc<S>>
    where
        Opening: Future<Output = Result<S>> + Send + 'static,
    {
        if let Some(stream) = self.current() {
            return Ok(stream);
        }
        let only_one = Arc::clone(&self.opening).lock_owned().await;
        if let Some(stream) = self.current() {
            return Ok(stream);
        }
        let current = Arc::clone(&self.current);
        let target =
            StreamTarget { connector: Arc::clone(connector), what: Arc::clone(what), headers: headers() };
        // Spawned, because callers may give up again and again: the next caller uses the opened stream.
        let opened = spawn_on(&connector.runtime(), async move {
            let _only_one = only_one;
            let stream = open(target.connect().await?).await?;
            let stream = Arc::new(stream);
            *current.locked() = Some(Arc::clone(&stream));
            Ok(stream)
        });
        opened.await.unwrap_or_else(|_| Err(Error::unavailable(what, "its stream was not opened")))
    }

    fn current(&self) -> Option<Arc<S>> {
        let mut current = self.current.locked();
        // A failed stream may still have frames in memory.
        drop(current.take_if(|stream| !stream.is_open()));
        current.clone()
    }
}

/// The receiver of a stream.
#[derive(Clone)]
pub(super) struct StreamTarget {
    pub(super) connector: Arc<Connector>,
    /// Its name, for errors.
    pub(super) what: Arc<str>,
    pub(super) headers: MetadataMap,
}

impl StreamTarget {
    pub(super) async fn connect(self) -> Result<StreamConnection> {
        let StreamTarget { connector, what, headers } = self;
        let connection = connector.connection().await?;
        Ok(StreamConnection { connector, connection, what, headers })
    }
}

/// The connection of a stream.
pub struct StreamConnection {
    connector: Arc<Connector>,
    connection: Connection,
    /// The name of the receiver, for errors.
    what: Arc<str>,
    headers: MetadataMap,
}

impl StreamConnection {
    /// Whether new calls still use this connection.
    pub fn is_current(&self) -> bool {
        self.connector.is_current(&self.connection)
    }

    /// Discards the connection if it has caused this failure.
    pub(super) fn check(&self, status: &Status) {
        self.connector.check(&self.connection, status);
    }

    pub(super) fn channel(&self) -> Channel {
        self.connection.channel.clone()
    }

    /// The client for the call that opens a stream between nodes.
    pub fn client(&self) -> TransportClient<Channel> {
        TransportClient::new(self.channel())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// The call with these frames.
    pub fn request<T>(&self, frames: T) -> Request<T> {
        let mut request = Request::new(frames);
        *request.metadata_mut() = self.headers.clone();
        request
    }

    /// Waits until the receiver has accepted the call.
    pub async fn accepted<T>(&self, accepting: impl Future<Output = Result<T, Status>>) -> Result<T> {
        let accepted = timeout(OPEN_TIMEOUT, accepting).await;
        let accepted = accepted.map_err(|_| {
            self.connector.broken(&self.connection);
            Error::unavailable(&self.what, "it did not accept the stream in time")
        })?;
        accepted.map_err(|status| self.failed(&status))
    }

    /// Passes all received messages to `take`. Returns why the stream has ended, as `Unavailable`.
    pub async fn receive<M>(&self, mut messages: Streaming<M>, mut take: impl FnMut(M)) -> Error {
        let error = loop {
            match messages.message().await {
                Ok(Some(message)) => take(message),
                Ok(None) => break Error::unavailable(&self.what, "it closed the stream"),
                // The status is about the stream, and not about what its callers have sent.
                Err(status) => {
                    break match self.failed(&status) {
                        error @ Error::Unavailable { .. } => error,
                        other => Error::unavailable(&self.what, other),
                    };
                }
            }
        };
        tracing::debug!(peer = %self.what, %error, "stream failed");
        error
    }

    fn failed(&self, status: &Status) -> Error {
        self.check(status);
        SentCall { what: &self.what, write: None, deadline: OPEN_TIMEOUT }.failed(status)
    }
}
