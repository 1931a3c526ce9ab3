//! Serves the connections of the HTTP API.
//!
//! The server of tonic is not used, because it always closes an idle HTTP/1.1 connection after 30 s.

use std::io;
use std::pin::pin;

use axum::{Extension, Router};
use futures::stream::BoxStream;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected as _;
use tracing::debug;

use crate::ports::accept::{Accepted, serve_each};
use crate::ports::monitoring::accept::IDLE_MAX;
use crate::ports::{CALLS_PER_CLIENT_MAX, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, WINDOWS_PER_CONNECTION};

/// Accepts connections until `closing` is cancelled. Returns when their requests have ended.
pub(super) async fn serve_all(
    incoming: BoxStream<'static, io::Result<Accepted>>,
    routes: Router,
    window_bytes: u32,
    closing: CancellationToken,
) {
    let serve = move |accepted: Accepted, closing| {
        let routes = routes.clone().layer(Extension(accepted.connect_info()));
        serve_one(accepted, routes, window_bytes, closing)
    };
    serve_each(incoming, closing, serve).await;
}

async fn serve_one<S>(socket: S, routes: Router, window_bytes: u32, closing: CancellationToken)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let server = server(window_bytes);
    let mut connection =
        pin!(server.serve_connection(TokioIo::new(socket), TowerToHyperService::new(routes)));
    let served = tokio::select! {
        biased;
        served = connection.as_mut() => served,
        () = closing.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.as_mut().await
        }
    };
    if let Err(error) = served {
        debug!(%error, "a connection of the HTTP API ended");
    }
}

/// HTTP/2 has the same limits as on the port for gRPC.
fn server(window_bytes: u32) -> Builder<TokioExecutor> {
    let mut server = Builder::new(TokioExecutor::new());
    // The time for the header of a request begins at the end of the last response.
    server.http1().timer(TokioTimer::new()).header_read_timeout(IDLE_MAX);
    server
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(CALLS_PER_CLIENT_MAX)
        .max_pending_accept_reset_streams(CALLS_PER_CLIENT_MAX as usize)
        .initial_stream_window_size(window_bytes)
        .initial_connection_window_size(WINDOWS_PER_CONNECTION * window_bytes)
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT);
    server
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};
    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_is_closed_after_75_seconds() {
        let (mut client, socket) = duplex(4096);
        client.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
        let began = Instant::now();
        timeout(IDLE_MAX * 2, serve_one(socket, Router::new(), 1 << 20, CancellationToken::new()))
            .await
            .unwrap();
        assert!(began.elapsed().as_secs() >= 75, "{:?}", began.elapsed());
    }
}
