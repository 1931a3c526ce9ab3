//! gRPC on one HTTP/2 connection, with only the parts that the comparison needs. The clients run on the same processors
//! as the nodes, so the processor time that they take lowers all results and moves the ratios towards 1.

use std::future::poll_fn;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::client::{Builder, SendRequest};
use http::header::{CONTENT_TYPE, TE};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderValue, Method, Request, Uri};
use prost::Message;
use quorate::wire::status::from_status;
use quorate::wire::tls::connect::handshake;
use quorate::wire::tls::directory::{ClientTls, OutgoingTls};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tonic::Status;

use crate::Failed;

/// Data that a node may send before this side has read it: more than the responses to all clients of a connection.
const WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// In front of each message: whether it is compressed (1 byte), and its length (4 bytes).
const PREFIX_BYTES: usize = 5;

/// A connection to one node. Cloning shares it.
#[derive(Clone)]
pub(crate) struct Connection {
    requests: SendRequest<Bytes>,
    authority: Authority,
}

impl Connection {
    pub(crate) async fn open(address: &str, tls: Option<ClientTls>) -> Result<Connection, Failed> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        match tls {
            None => Connection::on(socket, address).await,
            Some(tls) => Connection::on(handshake(&OutgoingTls::Client(tls), socket).await?, address).await,
        }
    }

    async fn on<S>(stream: S, address: &str) -> Result<Connection, Failed>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let mut builder = Builder::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        let (requests, connection) = builder.handshake(stream).await?;
        // If it fails, the requests that wait for it fail too.
        tokio::spawn(connection);
        Ok(Connection { requests, authority: address.parse()? })
    }

    /// Sends a request and returns its response.
    pub(crate) async fn call<S>(&mut self, path: &'static str, request: &impl Message) -> Result<S, Failed>
    where
        S: Message + Default,
    {
        let last = self.call_streaming(path, request).await?.pop();
        last.ok_or_else(|| format!("{path}: the response has no message").into())
    }

    /// Sends a request and returns all messages of its response.
    pub(crate) async fn call_streaming<S>(
        &mut self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<Vec<S>, Failed>
    where
        S: Message + Default,
    {
        poll_fn(|context| self.requests.poll_ready(context)).await?;
        let (response, mut body) = self.requests.send_request(self.head(path)?, false)?;
        body.send_data(encode(request)?, true)?;
        let (head, mut body) = response.await?.into_parts();
        let (mut received, mut joined) = (Bytes::new(), BytesMut::new());
        while let Some(part) = body.data().await {
            let part = part?;
            body.flow_control().release_capacity(part.len())?;
            joined.extend_from_slice(&std::mem::replace(&mut received, part));
        }
        if !joined.is_empty() {
            joined.extend_from_slice(&received);
            received = joined.freeze();
        }
        let trailers = body.trailers().await?;
        check(trailers.as_ref().unwrap_or(&head.headers))?;
        decode(received)
    }

    fn head(&self, path: &'static str) -> Result<Request<()>, Failed> {
        let uri = Uri::builder().scheme(Scheme::HTTP).authority(self.authority.clone());
        let mut head = Request::new(());
        *head.method_mut() = Method::POST;
        *head.uri_mut() = uri.path_and_query(PathAndQuery::from_static(path)).build()?;
        head.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        head.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
        Ok(head)
    }
}

fn encode(message: &impl Message) -> Result<Bytes, Failed> {
    let length = message.encoded_len();
    let mut encoded = BytesMut::with_capacity(PREFIX_BYTES + length);
    encoded.put_u8(0);
    encoded.put_u32(length.try_into()?);
    message.encode(&mut encoded)?;
    Ok(encoded.freeze())
}

fn decode<S: Message + Default>(mut received: Bytes) -> Result<Vec<S>, Failed> {
    let mut messages = Vec::with_capacity(1);
    while !received.is_empty() {
        let is_compressed = received.try_get_u8()? != 0;
        let length = received.try_get_u32()? as usize;
        if is_compressed || length > received.len() {
            return Err("a response is compressed or incomplete".into());
        }
        messages.push(S::decode(received.split_to(length))?);
    }
    Ok(messages)
}

/// An error of Quorate's own API is a [`quorate::error::Error`].
fn check(trailers: &HeaderMap) -> Result<(), Failed> {
    let value = |name: &str| trailers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match value("grpc-status") {
        "0" => Ok(()),
        status => match Status::from_header_map(trailers).as_ref().and_then(from_status) {
            Some(error) => Err(error.into()),
            None => Err(format!("status {status}: {}", value("grpc-message")).into()),
        },
    }
}
