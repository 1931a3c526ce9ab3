//! Serves watches of keys. The node follows the keys as a client of its own, with the rights of its caller.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, stream};
use tonic::Status;

use quorate_api::error::Result;
use quorate_api::wire::convert::kv;
use quorate_api::wire::proto::v1::WatchResponse;
use quorate_api::wire::request::{KeyRequest, KeyResponse, KeyspacePosition, TypedRequest};
use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::{ClusterId, Key};
use quorate_client::watch;
use quorate_client::watch::{Source, WatchBatch, WatchOptions};

use crate::ports::endpoint::{CallContext, Endpoint};

/// Time limit of a request, in addition to the time that it waits on purpose.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// Bytes of keys and values after which a message ends. Clients accept 4 MiB by default, and a value has up to 1 MiB.
const MESSAGE_BYTES_MAX: usize = 1024 * 1024;

/// The caller of a watch.
#[derive(Clone)]
pub(super) struct Watcher {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) caller: CallContext,
    pub(super) cluster: Option<ClusterId>,
    pub(super) keyspace: Option<KeyspaceName>,
}

impl Source for Watcher {
    fn ask(&self, request: KeyRequest, resume: Option<Key>) -> BoxFuture<'static, Result<KeyResponse>> {
        let Watcher { endpoint, caller, cluster, keyspace } = self.clone();
        let caller = CallContext { deadline: Some(request.wait() + ANSWER_MAX), trace: None, ..caller };
        let request = TypedRequest::from(request).within(KeyspacePosition { keyspace, resume });
        async move { endpoint.ask(caller, request, cluster).await }.boxed()
    }
}

/// The messages of a watch. It ends with the first error: another node may be able to continue.
pub(super) fn messages(
    watcher: Watcher,
    options: WatchOptions,
) -> BoxStream<'static, Result<WatchResponse, Status>> {
    let batches = stream::unfold(Some(watch::start(Arc::new(watcher), options)), |batches| async {
        let mut batches = batches?;
        match batches.next().await? {
            Ok(batch) => Some((Ok(batch), Some(batches))),
            Err(error) => Some((Err(error), None)),
        }
    });
    let messages = batches.flat_map(|batch| match batch {
        Ok(batch) => stream::iter(divided(batch).into_iter().map(Ok).collect::<Vec<_>>()),
        Err(error) => stream::iter(vec![Err(Status::from(error))]),
    });
    messages.boxed()
}

/// The messages for a batch. Only the last one says that it is complete.
fn divided(WatchBatch { changes, resolved }: WatchBatch) -> Vec<WatchResponse> {
    let mut messages = vec![WatchResponse::default()];
    let mut bytes = 0;
    for change in changes {
        if bytes > MESSAGE_BYTES_MAX {
            messages.push(WatchResponse::default());
            bytes = 0;
        }
        bytes += change.bytes();
        messages.last_mut().expect("it begins with one").changes.push(kv::encode_version(change));
    }
    messages.last_mut().expect("it begins with one").resolved = resolved.unwrap_or_default().0;
    messages
}
