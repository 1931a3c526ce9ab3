//! Opens watches, through the API of Quorate or of etcd.

use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt as _, stream};
use quorate::client::watch::WatchBatch;
use quorate::client::{Kv, WatchOptions};
use quorate::types::KeyRange;
use quorate::wire::proto::etcd::watch_client::WatchClient;
use quorate::wire::proto::etcd::watch_request::RequestUnion;
use quorate::wire::proto::etcd::{WatchCreateRequest, WatchRequest, WatchResponse};
use quorate::wire::proto::v1;
use tokio::sync::watch::{Receiver, channel};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use crate::Failed;

/// Time limit for opening watches, and for the events of the last puts.
pub(crate) const ANSWER_MAX: Duration = Duration::from_secs(120);

/// A watch of the library. It sends requests only while it is polled.
pub(crate) type LibraryWatch = BoxStream<'static, quorate::error::Result<WatchBatch>>;

/// A watch of the etcd API on a prefix, with the previous values. It counts its events.
pub(crate) struct PrefixWatch {
    events: Receiver<u64>,
    _receiver: AbortOnDropHandle<()>,
}

impl PrefixWatch {
    pub(crate) async fn open(address: &str, prefix: &str) -> Result<PrefixWatch, Failed> {
        let KeyRange { start: key, end } = KeyRange::of_prefix(prefix.as_bytes());
        let create = WatchCreateRequest {
            key,
            range_end: end.unwrap_or_default(),
            prev_kv: true,
            ..Default::default()
        };
        let mut responses = watch_etcd(address, vec![create]).await?;
        let (counter, events) = channel(0);
        let receiver = tokio::spawn(async move {
            while let Ok(Some(response)) = responses.message().await {
                counter.send_modify(|events| *events += response.events.len() as u64);
            }
        });
        Ok(PrefixWatch { events, _receiver: AbortOnDropHandle::new(receiver) })
    }

    pub(crate) async fn wait_for(mut self, count: u64) -> Result<(), Failed> {
        let arrived = timeout(ANSWER_MAX, self.events.wait_for(|events| *events >= count)).await;
        arrived.map_err(|_| "an event has not arrived")??;
        Ok(())
    }
}

pub(crate) fn connect(address: &str) -> Result<Channel, Failed> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?.tcp_nodelay(true).connect_lazy())
}

/// Opens watches on one connection, and waits until all exist.
pub(crate) async fn watch_etcd(
    address: &str,
    creates: Vec<WatchCreateRequest>,
) -> Result<Streaming<WatchResponse>, Failed> {
    let count = creates.len();
    let creates = creates
        .into_iter()
        .map(|create| WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    let requests = stream::iter(creates).chain(stream::pending());
    let mut responses = WatchClient::new(connect(address)?)
        .max_decoding_message_size(usize::MAX)
        .watch(requests)
        .await?
        .into_inner();
    let created = async {
        for _ in 0..count {
            let response = responses.message().await?.ok_or("the stream has ended")?;
            if !response.created || response.canceled {
                return Err(format!("a watch was not created: {response:?}").into());
            }
        }
        Ok::<(), Failed>(())
    };
    timeout(ANSWER_MAX, created).await.map_err(|_| "the watches were not created in time")??;
    Ok(responses)
}

/// Opens a watch for a key with the library, and waits until it has begun.
pub(crate) async fn watch_library(kv: &Kv, key: Bytes) -> Result<LibraryWatch, Failed> {
    let mut batches = kv.watch(WatchOptions::of(KeyRange::of_prefix(&key)));
    batches.next().await.ok_or("the watch has ended")??;
    Ok(batches)
}

/// Opens a watch for a key with the call `Kv.Watch`, and waits until it has begun.
pub(crate) async fn watch_quorate(
    mut client: v1::kv_client::KvClient<Channel>,
    key: Bytes,
) -> Result<Streaming<v1::WatchResponse>, Failed> {
    let mut responses =
        client.watch(v1::WatchRequest { prefixes: vec![key], ..Default::default() }).await?.into_inner();
    responses.message().await?.ok_or("the stream has ended")?;
    Ok(responses)
}
