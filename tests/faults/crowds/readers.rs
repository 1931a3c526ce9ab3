//! Clients without a library, which decide when they read. They ask again after a refusal or a closed connection.

use std::io;
use std::time::Duration;

use bytes::{BufMut as _, Bytes};
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;

/// The pause before another attempt doubles between these two.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(200);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);
/// A slow reader takes this many bytes in a second.
const SLOW_BYTES: f64 = 100_000.0;
/// The kernel of a client keeps little for it.
const RECEIVE_BUFFER_BYTES: u32 = 128 * 1024;

/// What a client sends.
#[derive(Clone)]
pub(super) enum Question {
    /// A gRPC call with its framed messages.
    Call { path: &'static str, messages: Bytes },
    /// A `GET` with HTTP/1.1.
    Page { target: String },
    /// A `POST` with HTTP/1.1.
    Post { target: &'static str, body: &'static str },
}

/// A question, and the length of the answer after which the client is done.
#[derive(Clone)]
pub(super) struct Exchange {
    pub address: String,
    pub question: Question,
    pub answer_bytes: usize,
}

/// How a client reads until a moment. Afterwards it reads at once.
#[derive(Clone, Copy)]
pub(super) enum Pace {
    Stopped { until: Instant },
    Slow { until: Instant },
}

impl Question {
    pub(super) fn call<M: Message>(path: &'static str, messages: impl IntoIterator<Item = M>) -> Question {
        let mut framed = Vec::new();
        for message in messages {
            framed.put_u8(0);
            framed.put_u32(message.encoded_len() as u32);
            message.encode(&mut framed).unwrap();
        }
        Question::Call { path, messages: framed.into() }
    }
}

impl Pace {
    async fn after(self, bytes: usize) {
        let next = match self {
            Pace::Stopped { until } => until,
            Pace::Slow { until } => {
                until.min(Instant::now() + Duration::from_secs_f64(bytes as f64 / SLOW_BYTES))
            }
        };
        if next > Instant::now() {
            sleep_until(next).await;
        }
    }
}

impl Exchange {
    /// Returns when the answer has arrived.
    pub(super) async fn complete(self, pace: Pace) {
        let mut pause = RETRY_PAUSE_MIN;
        loop {
            let is_complete = match &self.question {
                Question::Call { path, messages } => self.call(path, messages.clone(), pace).await,
                Question::Page { .. } | Question::Post { .. } => {
                    self.ask("close", pace).await.map(|socket| socket.is_some())
                }
            };
            if is_complete.unwrap_or(false) {
                return;
            }

            sleep(pause).await;
            pause = RETRY_PAUSE_MAX.min(2 * pause);
        }
    }

    /// Reads the answer with HTTP/1.1, and returns the open connection.
    pub(super) async fn keep_open(&self) -> TcpStream {
        let asked = self.ask("keep-alive", Pace::Stopped { until: Instant::now() }).await;
        asked.unwrap().expect("a single reader gets its answer")
    }

    async fn connect(&self) -> io::Result<TcpStream> {
        let socket = TcpSocket::new_v4()?;
        socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
        socket.set_nodelay(true)?;
        socket.connect(self.address.parse().unwrap()).await
    }

    async fn call(&self, path: &str, messages: Bytes, pace: Pace) -> io::Result<bool> {
        let handshake = h2::client::handshake(self.connect().await?).await;
        let (mut sender, connection) = handshake.map_err(io::Error::other)?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));

        let request = http::Request::post(format!("http://{}{path}", self.address));
        let request = request.header("content-type", "application/grpc").body(()).unwrap();
        let (response, mut body) = sender.send_request(request, false).map_err(io::Error::other)?;
        body.send_data(messages, true).map_err(io::Error::other)?;
        let (head, mut answer) = response.await.map_err(io::Error::other)?.into_parts();

        let mut bytes = 0;
        while let Some(part) = answer.data().await {
            let length = part.map_err(io::Error::other)?.len();
            pace.after(length).await;
            bytes += length;
            if bytes >= self.answer_bytes {
                return Ok(true);
            }
            answer.flow_control().release_capacity(length).map_err(io::Error::other)?;
        }

        let trailers = answer.trailers().await.map_err(io::Error::other)?.unwrap_or(head.headers);
        let status = tonic::Status::from_header_map(&trailers).expect("a call ends with a status");
        // A stream of requests has its refusals in its messages.
        let is_refused = status.code() == Code::Ok && path.ends_with("/Requests");
        let may_retry =
            [Code::ResourceExhausted, Code::Unavailable, Code::DeadlineExceeded].contains(&status.code());
        assert!(is_refused || may_retry, "{path} has ended after {bytes} bytes: {status}");
        Ok(false)
    }

    /// `None`: the connection has ended before the answer was complete.
    async fn ask(&self, connection: &str, pace: Pace) -> io::Result<Option<TcpStream>> {
        let (target, body) = match &self.question {
            Question::Page { target } => (format!("GET {target}"), ""),
            Question::Post { target, body } => (format!("POST {target}"), *body),
            Question::Call { path, .. } => panic!("{path} needs HTTP/2"),
        };
        let headers =
            format!("Host: localhost\r\nConnection: {connection}\r\nContent-Length: {}", body.len());
        let mut socket = self.connect().await?;
        socket.write_all(format!("{target} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes()).await?;

        let mut status = [0; 12];
        socket.read_exact(&mut status).await?;
        let status = String::from_utf8_lossy(&status[9..]).into_owned();
        assert!(["200", "429", "503", "504"].contains(&&*status), "{target} has the status {status}");

        let (mut bytes, mut buffer) = (0, vec![0; 32 * 1024]);
        while bytes < self.answer_bytes {
            let length = socket.read(&mut buffer).await?;
            if length == 0 {
                return Ok(None);
            }
            pace.after(length).await;
            bytes += length;
        }
        Ok(Some(socket))
    }
}
