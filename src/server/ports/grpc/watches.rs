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

use crate::memory::answer_sizes;
use crate::memory::budgets::{Budgets, Receiver};
use crate::ports::endpoint::{CallContext, Endpoint};

/// Time limit of a request, in addition to the time that it waits on purpose.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// Bytes of keys and values after which a message ends. Clients accept 4 MiB by default, and a value has up to 1 MiB.
const MESSAGE_BYTES_MAX: usize = 1024 * 1024;
/// While the node has little memory, a message ends with the write that exceeds this. Such messages slow down a late watch by a seventh.
const SHORT_MESSAGE_BYTES: usize = 32 * 1024;

/// The caller of a watch.
#[derive(Clone)]
pub(super) struct Watcher {
    pub(super) endpoint: Arc<Endpoint>,
    pub(super) budgets: Arc<Budgets>,
    pub(super) caller: CallContext,
    pub(super) cluster: Option<ClusterId>,
    pub(super) keyspace: Option<KeyspaceName>,
}

impl Source for Watcher {
    fn ask(&self, request: KeyRequest, resume: Option<Key>) -> BoxFuture<'static, Result<KeyResponse>> {
        let Watcher { endpoint, budgets, caller, cluster, keyspace } = self.clone();
        let caller = CallContext { deadline: Some(request.wait() + ANSWER_MAX), trace: None, ..caller };
        let request = TypedRequest::from(request).within(KeyspacePosition { keyspace, resume });
        async move {
            let mut page = endpoint.ask(caller, request, cluster).await?;
            count_until_sent(&budgets, &mut page);
            Ok(page)
        }
        .boxed()
    }

    fn lacks_memory(&self) -> bool {
        self.budgets.is_full()
    }
}

/// A watch keeps a page until its reader has taken the last change.
fn count_until_sent(budgets: &Budgets, page: &mut KeyResponse) {
    let bytes = answer_sizes::bytes(page);
    // Each counts in the part of the budget in which it has found room.
    let (receiver, last_key) = if let KeyResponse::WatchShard(page) = page {
        (Receiver::Watch, page.versions.last_mut().map(|version| &mut version.key))
    } else if let KeyResponse::Scan(page) = page {
        (Receiver::Client, page.items.last_mut().map(|item| &mut item.key))
    } else {
        return;
    };

    if let Some(key) = last_key {
        budgets.count_while_kept(receiver, bytes, key);
    }
}

/// The messages of a watch. It ends with the first error: another node may be able to continue.
pub(super) fn messages(
    watcher: Watcher,
    options: WatchOptions,
) -> BoxStream<'static, Result<WatchResponse, Status>> {
    let budgets = Arc::clone(&watcher.budgets);
    let batches = stream::unfold(Some(watch::start(Arc::new(watcher), options)), |batches| async {
        let mut batches = batches?;
        match batches.next().await? {
            Ok(batch) => Some((Ok(batch), Some(batches))),
            Err(error) => Some((Err(error), None)),
        }
    });
    let messages = batches.flat_map(move |batch| match batch {
        Ok(batch) => {
            let bytes_enough =
                if budgets.is_ample(Receiver::Client) { MESSAGE_BYTES_MAX } else { SHORT_MESSAGE_BYTES };
            stream::iter(divided(batch, bytes_enough).into_iter().map(Ok).collect::<Vec<_>>())
        }
        Err(error) => stream::iter(vec![Err(Status::from(error))]),
    });
    messages.boxed()
}

/// The messages for a batch. Only the last one says that it is complete.
fn divided(WatchBatch { changes, resolved }: WatchBatch, bytes_enough: usize) -> Vec<WatchResponse> {
    let mut messages = vec![WatchResponse::default()];
    let mut bytes = 0;
    let mut last_version = None;
    for change in changes {
        let is_new_write = last_version.replace(change.version) != Some(change.version);
        if bytes > MESSAGE_BYTES_MAX || (bytes > bytes_enough && is_new_write) {
            messages.push(WatchResponse::default());
            bytes = 0;
        }
        bytes += change.bytes();
        messages.last_mut().expect("it begins with one").changes.push(kv::encode_version(change));
    }
    messages.last_mut().expect("it begins with one").resolved = resolved.unwrap_or_default().0;
    messages
}
