//! Sends a snapshot to a replica on another node, as one gRPC stream.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::Either;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, future, stream};
use tokio::sync::oneshot;
use tonic::metadata::MetadataMap;

use quorate_base::types::log::Vote;

use crate::error::{Error, Result};
use crate::wire::connector::Connector;
use crate::wire::convert::transport as convert;
use crate::wire::proto::v1;
use crate::wire::proto::v1::transport_client::TransportClient;
use crate::wire::request::SnapshotHeader;
use crate::wire::status::SentCall;

/// Sends a snapshot and returns the receiver's vote. There is no deadline, because a snapshot may be large.
/// If the receiver fails, the connection breaks.
pub(in crate::wire) async fn send(
    receiver: &str,
    connector: &Connector,
    headers: MetadataMap,
    snapshot: SnapshotHeader,
    chunks: BoxStream<'static, Result<Bytes>>,
) -> Result<Vote> {
    let connection = connector.connection().await?;
    let (parts, failed) = parts_of(snapshot, chunks);
    let mut request = tonic::Request::new(parts);
    *request.metadata_mut() = headers;
    let mut client = TransportClient::new(connection.channel.clone());
    let answer = tokio::select! {
        biased;
        Ok(error) = failed => return Err(error),
        answer = client.snapshot(request) => answer,
    };
    let sent = SentCall { what: receiver, write: None, deadline: Duration::MAX };
    match answer {
        Ok(response) => {
            let vote = convert::vote_of(response.into_inner().vote);
            vote.map_err(|error| sent.unreadable(&error))
        }
        Err(status) => {
            connector.check(&connection, &status);
            Err(sent.failed(&status))
        }
    }
}

/// The messages of a snapshot, and the error of the source if it fails. After an error no `End` follows, so
/// that the receiver does not install an incomplete snapshot.
fn parts_of(
    snapshot: SnapshotHeader,
    chunks: BoxStream<'static, Result<Bytes>>,
) -> (Parts, oneshot::Receiver<Error>) {
    use v1::snapshot_request::{End, Part};
    let (fail, failed) = oneshot::channel();
    let mut fail = Some(fail);
    let chunks = chunks.then(move |chunk| match chunk {
        Ok(chunk) => Either::Left(future::ready(Part::Chunk(chunk))),
        Err(error) => {
            let _ = fail.take().map(|fail| fail.send(error));
            Either::Right(future::pending())
        }
    });
    let header = Part::Header(convert::header_out(snapshot));
    let parts = stream::once(future::ready(header)).chain(chunks);
    let parts = parts.chain(stream::once(future::ready(Part::End(End {}))));
    let parts = parts.map(|part| v1::SnapshotRequest { part: Some(part) });
    (Parts(parts.boxed()), failed)
}

/// A named type, because the compiler cannot prove that the anonymous stream is `Send`.
struct Parts(BoxStream<'static, v1::SnapshotRequest>);

impl Stream for Parts {
    type Item = v1::SnapshotRequest;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}
