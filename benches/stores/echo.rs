//! A bare gRPC echo: what the machine and the gRPC library allow at most.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::task::{Context, Poll};
use std::thread;

use bytes::Bytes;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{NamedService, UnaryService};
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::Failed;

#[derive(Clone)]
struct Echo;

impl NamedService for Echo {
    const NAME: &'static str = "quorate.bench.Echo";
}

impl Service<http::Request<Body>> for Echo {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(async move {
            let codec = ProstCodec::<Bytes, Bytes>::default();
            Ok(tonic::server::Grpc::new(codec).unary(SendBack, request).await)
        })
    }
}

struct SendBack;

impl UnaryService<Bytes> for SendBack {
    type Response = Bytes;
    type Future = Ready<Result<Response<Bytes>, Status>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        ready(Ok(Response::new(request.into_inner())))
    }
}

/// Serves on a free port of this machine until the program ends. Returns the address. The server has its own threads,
/// like the nodes of the stores.
pub(crate) async fn serve() -> Result<String, Failed> {
    let runtime = Runtime::new()?;
    let (bound, address) = oneshot::channel();
    thread::spawn(move || {
        runtime.block_on(async {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            // The receiver waits for it.
            let _ = bound.send(listener.local_addr()?.to_string());
            let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
            Server::builder().add_service(Echo).serve_with_incoming(incoming).await?;
            Ok::<(), Failed>(())
        })
    });
    Ok(address.await?)
}
