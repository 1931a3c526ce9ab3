//! HTTP requests to servers outside of the cluster, such as an S3 storage.
//!
//! Their certificates are verified with the certificate authorities (CAs) that the operating system trusts. So the CA of
//! an organisation works as soon as the machine knows it, and a removed one is not trusted for as long as the program is
//! used. `SSL_CERT_FILE` names another file with CAs. Only a container without an operating system uses the public CAs
//! that are built into the program.
//!
//! The variables `HTTPS_PROXY`, `HTTP_PROXY`, `ALL_PROXY` and `NO_PROXY` count here only: connections to nodes do not
//! use them.

use std::error::Error;
use std::io;
use std::io::IoSlice;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsConnector;
use tonic::codegen::Service;
use tonic::codegen::http::header::{CONTENT_LENGTH, PROXY_AUTHORIZATION, RETRY_AFTER};
use tonic::codegen::http::uri::Scheme;
use tonic::codegen::http::{Request, Uri};

use crate::wire::tls::configs;
use crate::wire::tls::stream::Stream;

const CONNECT_MAX: Duration = Duration::from_secs(10);
/// Time limit for a request, for each of these parts of its longer body. That suffices at 1 Mbit/s.
const PART_TIME_MAX: Duration = Duration::from_secs(300);
const PART_BYTES: u64 = 32 * 1024 * 1024;
/// Longest response, unless the caller allows more.
const RESPONSE_BYTES_MAX: u64 = 64 * 1024 * 1024;

#[derive(Debug, Clone)]
pub struct HttpRequest {
    /// The method, such as `GET`.
    pub method: &'static str,
    pub url: String,
    /// Names and values of the headers.
    pub headers: Vec<(String, String)>,
    pub body: Bytes,
}

/// The response to a request, whatever its status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpResponse {
    /// The status, such as 200.
    pub status: u16,
    /// The header `Retry-After`.
    pub retry_after: Option<String>,
    pub body: Bytes,
}

/// Sends requests to one server, over connections that are used again. Clones share them.
#[derive(Debug, Clone)]
pub struct HttpClient {
    client: Client<Connector, Full<Bytes>>,
    /// The proxy for requests without TLS. With TLS, the proxy only connects.
    forwarding: Option<Intercept>,
    response_bytes_max: u64,
}

impl HttpClient {
    /// For the server with this scheme and host. Reads the CAs if it has TLS. The error is a message for the
    /// user.
    pub fn new(server: &str) -> Result<HttpClient, String> {
        let server = parse(server)?;
        HttpClient::with(&server, proxy_of(&server, &Matcher::from_env(), &|name| std::env::var(name).ok())?)
    }

    /// The same for a server that no proxy can reach.
    pub fn without_proxy(server: &str) -> Result<HttpClient, String> {
        HttpClient::with(&parse(server)?, None)
    }

    /// The host to which a request for this URL is sent.
    pub fn host(url: &str) -> Result<String, String> {
        Ok(host_of(&parse(url)?).to_owned())
    }

    fn with(server: &Uri, proxy: Option<Intercept>) -> Result<HttpClient, String> {
        let with_tls = server.scheme() == Some(&Scheme::HTTPS);
        let tls = with_tls.then(configs::of_outside).transpose()?;
        let mut sockets = HttpConnector::new();
        sockets.enforce_http(false);
        sockets.set_nodelay(true);
        sockets.set_connect_timeout(Some(CONNECT_MAX));
        let forwarding = proxy.clone().filter(|_| !with_tls);
        let client = Client::builder(TokioExecutor::new()).build(Connector { sockets, proxy, tls });
        Ok(HttpClient { client, forwarding, response_bytes_max: RESPONSE_BYTES_MAX })
    }

    /// The same client with another limit for the length of responses.
    pub fn with_response_bytes_max(self, response_bytes_max: u64) -> HttpClient {
        HttpClient { response_bytes_max, ..self }
    }

    /// Sends a request. The error is the reason why there is no response.
    pub async fn send(&self, request: HttpRequest) -> Result<HttpResponse, String> {
        let began = Instant::now();
        let sent_bytes = request.body.len() as u64;
        let mut message = Request::builder().method(request.method).uri(request.url);
        for (name, value) in request.headers {
            message = message.header(name, value);
        }
        if let Some(password) = self.forwarding.as_ref().and_then(Intercept::basic_auth) {
            message = message.header(PROXY_AUTHORIZATION, password);
        }
        let message = message.body(Full::new(request.body)).map_err(|error| error.to_string())?;

        let response = in_time(began, sent_bytes, self.client.request(message)).await?;
        let response = response.map_err(|error| first_cause(&error))?;
        let status = response.status().as_u16();
        let header = |name| response.headers().get(name).and_then(|it| it.to_str().ok());
        let retry_after = header(RETRY_AFTER).map(str::to_owned);
        let announced_bytes: u64 = header(CONTENT_LENGTH).and_then(|it| it.parse().ok()).unwrap_or(0);

        let longer_bytes = sent_bytes.max(announced_bytes.min(self.response_bytes_max));
        let body =
            Limited::new(response.into_body(), self.response_bytes_max.try_into().unwrap_or(usize::MAX));
        let body = in_time(began, longer_bytes, body.collect()).await?;
        Ok(HttpResponse { status, retry_after, body: body.map_err(|error| first_cause(&*error))?.to_bytes() })
    }
}

/// Waits for a step of a request whose longer body has these bytes.
async fn in_time<T>(began: Instant, bytes: u64, step: impl Future<Output = T>) -> Result<T, String> {
    let limit = PART_TIME_MAX * bytes.div_ceil(PART_BYTES).max(1) as u32;
    timeout_at(began + limit, step)
        .await
        .map_err(|_| format!("the request took longer than {} s", limit.as_secs()))
}

fn parse(url: &str) -> Result<Uri, String> {
    url.parse().map_err(|error| format!("{url} is not an address: {error}"))
}

/// The error that the others only pass on.
fn first_cause(mut error: &(dyn Error + 'static)) -> String {
    while let Some(cause) = error.source() {
        error = cause;
    }
    error.to_string()
}

/// The proxy through which a server is reached. As in other programs, there is none for the own machine.
fn proxy_of(
    server: &Uri,
    configured: &Matcher,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Result<Option<Intercept>, String> {
    let host = host_of(server);
    let is_own = host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    let proxy = configured.intercept(server).filter(|_| !is_own);
    match &proxy {
        Some(proxy) if proxy.uri().scheme() != Some(&Scheme::HTTP) => {
            let own = if server.scheme() == Some(&Scheme::HTTPS) { "HTTPS_PROXY" } else { "HTTP_PROXY" };
            let mut names =
                [own, "ALL_PROXY"].into_iter().flat_map(|name| [name.to_owned(), name.to_lowercase()]);
            let source = names.find(|name| variable(name).is_some_and(|value| !value.is_empty()));
            Err(format!(
                "{} names the proxy {}, but only proxies with http:// are supported; set {own} to such a proxy, or add \
                 {host} to NO_PROXY",
                source.as_deref().unwrap_or(own),
                proxy.uri()
            ))
        }
        _ => Ok(proxy),
    }
}

fn host_of(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// Connects to the server in a URL.
#[derive(Debug, Clone)]
struct Connector {
    sockets: HttpConnector,
    proxy: Option<Intercept>,
    tls: Option<Arc<ClientConfig>>,
}

impl Connector {
    async fn connect(mut self, server: Uri) -> io::Result<HttpStream> {
        let host = host_of(&server).to_owned();
        let Some(tls) = self.tls else {
            let is_proxy = self.proxy.is_some();
            let next = self.proxy.map_or(server, |proxy| proxy.uri().clone());
            let socket = self.sockets.call(next).await.map_err(io::Error::other)?;
            return Ok(HttpStream { stream: Stream::Plain(socket.into_inner()), is_proxy });
        };
        let socket = match self.proxy {
            None => self.sockets.call(server).await.map_err(io::Error::other)?,
            Some(proxy) => tunnel(&proxy, self.sockets, server).await?,
        };
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        let stream =
            timeout(CONNECT_MAX, TlsConnector::from(tls).connect(name, socket.into_inner())).await??;
        Ok(HttpStream { stream: Stream::Tls(Box::new(stream.into())), is_proxy: false })
    }
}

/// Lets a proxy connect to a server.
async fn tunnel(proxy: &Intercept, sockets: HttpConnector, server: Uri) -> io::Result<TokioIo<TcpStream>> {
    let mut tunnel = Tunnel::new(proxy.uri().clone(), sockets);
    if let Some(password) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(password.clone());
    }
    let connected = timeout(CONNECT_MAX, tunnel.call(server)).await?;
    connected.map_err(|error| io::Error::other(format!("proxy {}: {}", proxy.uri(), first_cause(&error))))
}

impl Service<Uri> for Connector {
    type Response = TokioIo<HttpStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.sockets.poll_ready(context).map_err(io::Error::other)
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        self.clone().connect(server).map_ok(TokioIo::new).boxed()
    }
}

/// A connection to a server, or to a proxy that forwards requests.
struct HttpStream {
    stream: Stream<TcpStream>,
    is_proxy: bool,
}

impl HttpStream {
    fn stream(self: Pin<&mut Self>) -> Pin<&mut Stream<TcpStream>> {
        Pin::new(&mut self.get_mut().stream)
    }
}

impl Connection for HttpStream {
    fn connected(&self) -> Connected {
        // A proxy needs the whole URL in each request.
        self.stream.transport().connected().proxy(self.is_proxy)
    }
}

impl AsyncRead for HttpStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream().poll_read(context, buffer)
    }
}

impl AsyncWrite for HttpStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.stream().poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream().poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream().poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_is_used_except_for_the_own_machine_and_named_hosts() {
        let configured = |proxy: &str| {
            Matcher::builder().https(proxy.to_owned()).no("corp.example,10.0.0.0/8".to_owned()).build_lossy()
        };
        let check = |server: &str, expected: Option<&str>| {
            let proxy = proxy_of(&server.parse().unwrap(), &configured("proxy:3128"), &|_| None).unwrap();
            assert_eq!(proxy.map(|proxy| proxy.uri().to_string()).as_deref(), expected, "{server}");
        };
        check("https://storage.example", Some("http://proxy:3128/"));
        check("http://storage.example", None);
        for own in ["localhost:9000", "127.0.0.1:9000", "[::1]", "s3.corp.example", "10.1.2.3"] {
            check(&format!("https://{own}"), None);
        }
        let variable = |name: &str| (name == "all_proxy").then(|| "socks5://proxy".to_owned());
        let all = Matcher::builder().all("socks5://proxy".to_owned()).build_lossy();
        let error = proxy_of(&"https://a".parse().unwrap(), &all, &variable).unwrap_err();
        assert!(error.starts_with("all_proxy names the proxy socks5://proxy/, but"), "{error}");
        assert!(error.ends_with("set HTTPS_PROXY to such a proxy, or add a to NO_PROXY"), "{error}");
    }
}
