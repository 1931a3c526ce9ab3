//! A stream of watches. It reads the events of its watches from their positions and sends them in order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt as _, Stream, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use quorate_api::error::Result;
use quorate_api::etcd::watch::{Watch, canceled, compacted, created, not_created, progress};
use quorate_api::wire::proto::etcd::watch_request::RequestUnion;
use quorate_api::wire::proto::etcd::{WatchCreateRequest, WatchRequest, WatchResponse};
use quorate_base::telemetry::traffic::OpenWatches;
use quorate_base::types::Timestamp;

use crate::etcd::events::{EventReader, Events, Missing};
use crate::etcd::feed::{Deleted, Feed, Subscription};
use crate::etcd::range::Head;
use crate::etcd::{EtcdApi, leader_checks};
use crate::memory::budgets::Receiver;

/// Watches of one stream. Further ones are refused.
const WATCHES_MAX: usize = 10_000;
const READ_MAX: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long a stream that requires a leader does without one.
const NO_LEADER_MAX: Duration = Duration::from_secs(3);
/// Pause before events are read again after an error.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Why a stream ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StreamEnd {
    /// The client has closed it or does not read any more.
    Closed,
    /// The client requires a leader, and there is none.
    NoLeader,
    /// The cluster is closed for the promotion of its standby, which gets all further changes.
    ClusterClosed,
    /// The keyspace was deleted.
    Deleted,
}

impl From<Deleted> for StreamEnd {
    fn from(_: Deleted) -> StreamEnd {
        StreamEnd::Deleted
    }
}

pub(crate) struct WatchStream {
    api: EtcdApi,
    feed: Arc<Feed>,
    subscription: Subscription,
    watches: BTreeMap<i64, Watch>,
    next_id: i64,
    responses: mpsc::Sender<WatchResponse>,
    needs_leader: bool,
    leader_seen: Instant,
}

impl WatchStream {
    /// Opens a stream whose responses go to `responses`.
    pub(crate) fn new(
        api: EtcdApi,
        responses: mpsc::Sender<WatchResponse>,
        needs_leader: bool,
    ) -> WatchStream {
        let feed = api.feed();
        WatchStream {
            subscription: feed.subscribe(&api),
            api,
            feed,
            watches: BTreeMap::new(),
            next_id: 0,
            responses,
            needs_leader,
            leader_seen: Instant::now(),
        }
    }

    /// Serves the requests of a client until the stream ends.
    pub(crate) async fn run(mut self, mut requests: impl Stream<Item = WatchRequest> + Unpin) -> StreamEnd {
        let responses = self.responses.clone();
        let mut progress_ticks = ticks(PROGRESS_INTERVAL).await;
        let mut leader_ticks = ticks(leader_checks::INTERVAL).await;
        let mut counted = OpenWatches::new(0);
        loop {
            counted.set(self.watches.len());
            let served = tokio::select! {
                biased;
                () = responses.closed() => Err(StreamEnd::Closed),
                request = requests.next() => match request {
                    Some(WatchRequest { request_union: Some(request) }) => self.serve(request).await,
                    Some(WatchRequest { request_union: None }) => Ok(()),
                    None => Err(StreamEnd::Closed),
                },
                woken = self.subscription.woken() => match woken {
                    Ok(()) => self.deliver().await,
                    Err(Deleted) => Err(StreamEnd::Deleted),
                },
                _ = progress_ticks.tick() => self.report_progress().await,
                _ = leader_ticks.tick() => self.check_leader().await,
            };
            if let Err(end) = served {
                return end;
            }
        }
    }

    async fn serve(&mut self, request: RequestUnion) -> Result<(), StreamEnd> {
        match request {
            RequestUnion::CreateRequest(create) => self.create(create).await,
            RequestUnion::CancelRequest(cancel) => match self.watches.remove(&cancel.watch_id) {
                Some(watch) => {
                    self.subscription.remove(&watch.range);
                    self.send(canceled(watch.id, watch.next - 1)).await
                }
                None => Ok(()),
            },
            RequestUnion::ProgressRequest(_) => self.answer_progress().await,
        }
    }

    async fn send(&self, response: WatchResponse) -> Result<(), StreamEnd> {
        let header = self.api.header(response.header);
        let response = WatchResponse { header, ..response };

        // With little memory, only one response waits.
        if !self.api.budgets().is_ample(Receiver::Watch) {
            drop(self.responses.reserve_many(self.responses.max_capacity()).await);
        }
        self.responses.send(response).await.map_err(|_| StreamEnd::Closed)
    }

    fn count_until_sent(&self, responses: &mut [WatchResponse], bytes: usize) {
        let last_event = responses.last_mut().and_then(|response| response.events.last_mut());
        if let Some(last) = last_event.and_then(|event| event.kv.as_mut()) {
            self.api.budgets().count_while_kept(Receiver::Watch, bytes, &mut last.key);
        }
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), StreamEnd> {
        self.check_open().await?;
        let head = self.newest().await?;
        if self.watches.len() >= WATCHES_MAX {
            return self.send(not_created(head.revision, "too many watches in one stream")).await;
        }
        let id = match request.watch_id {
            0 => self.free_id(),
            taken if self.watches.contains_key(&taken) => {
                let reason = "mvcc: duplicate watch ID provided on the WatchStream";
                return self.send(not_created(head.revision, reason)).await;
            }
            id => id,
        };
        let next = if request.start_revision > 0 { request.start_revision } else { head.revision + 1 };
        if next <= head.revision && self.is_compacted(next, head).await {
            self.send(created(id, next - 1)).await?;
            return self.send(compacted(id, head.revision, self.oldest(head.revision).await)).await;
        }
        // Revision 1 has no changes, and it is stored only when the first client writes.
        let next = next.max(2);
        let watch = Watch::new(id, &request, next);
        // Registered before the history is read: no event can fall between the two.
        self.subscription.add(&watch.range);
        self.watches.insert(id, watch);
        self.send(created(id, head.revision.min(next - 1))).await?;
        self.deliver_to(id, next).await
    }

    async fn is_compacted(&self, revision: i64, head: Head) -> bool {
        let compacted = self.api.compacted(head, Instant::now() + READ_MAX).await;
        // Without an answer, the missing lists tell.
        compacted.is_ok_and(|compacted| revision < compacted)
    }

    async fn oldest(&self, head: i64) -> i64 {
        self.api.oldest_revision().await.unwrap_or(head)
    }

    fn free_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// The newest revision. Without a quorum, returns the newest revision on this node after a second. Waits
    /// while the node knows none.
    async fn newest(&mut self) -> Result<Head, StreamEnd> {
        loop {
            if let Ok(Ok(head)) = timeout(Duration::from_secs(1), self.api.head(false)).await {
                return Ok(head);
            }
            if let Some(head) = self.feed.head() {
                return Ok(Head { revision: self.api.newest_told().max(head), as_of: Timestamp::ZERO });
            }
            self.pause().await?;
        }
    }

    /// Waits before another attempt to read, unless the stream must end.
    async fn pause(&mut self) -> Result<(), StreamEnd> {
        if self.responses.is_closed() {
            return Err(StreamEnd::Closed);
        }
        self.check_leader().await?;
        sleep(RETRY_PAUSE).await;
        Ok(())
    }

    /// Sends the events of all watches up to the newest revision of the feed.
    async fn deliver(&mut self) -> Result<(), StreamEnd> {
        let Some(first) = self.subscription.take() else { return Ok(()) };
        let ids: Vec<i64> = self.watches.keys().copied().collect();
        for id in ids {
            self.deliver_to(id, first).await?;
        }
        Ok(())
    }

    /// Sends the events of a watch. Nothing before `first` concerns it, except what it has not read yet.
    async fn deliver_to(&mut self, id: i64, first: i64) -> Result<(), StreamEnd> {
        let mut kept = None;
        while let (Some(watch), Some(head)) = (self.watches.get(&id), self.feed.head()) {
            let from = watch.next.max(first);
            if from > head {
                return Ok(());
            }
            let reader = kept.take().unwrap_or_else(|| EventReader::new(self.api.clone()));
            match reader.read(&self.feed, watch, from, head).boxed().await {
                Ok(Events { batch, next, reader }) => {
                    let _read_ahead = self.api.budgets().count_answer(Receiver::Watch, reader.bytes());
                    kept = Some(reader);

                    let watch = self.watches.get_mut(&id).expect("only this task removes watches");
                    watch.next = next;
                    if batch.is_empty() {
                        continue;
                    }

                    let bytes = batch.bytes();
                    let mut responses = batch.into_responses(&watch.clone(), next - 1);
                    self.count_until_sent(&mut responses, bytes);
                    for response in responses {
                        self.send(response).await?;
                    }
                }
                Err(Missing::Compacted) => return self.end_compacted(id, head).await,
                Err(Missing::Unreadable(error)) => {
                    tracing::debug!(%error, "events cannot be read now");
                    self.pause().await?;
                }
            }
        }
        Ok(())
    }

    /// Ends a watch whose history is gone, and tells the client from which revision on a watch works.
    async fn end_compacted(&mut self, id: i64, head: i64) -> Result<(), StreamEnd> {
        let Some(watch) = self.watches.remove(&id) else { return Ok(()) };
        self.subscription.remove(&watch.range);
        let oldest = self.oldest(head).await;
        self.send(compacted(id, head, oldest.max(watch.next + 1))).await
    }

    /// All watches have everything up to the newest revision, which was read from the leader.
    async fn answer_progress(&mut self) -> Result<(), StreamEnd> {
        let Ok(head) = self.api.head(false).await else {
            return Ok(());
        };
        let until = Instant::now() + READ_MAX;
        while self.feed.head().unwrap_or(0) < head.revision && Instant::now() < until {
            if let Ok(woken) = timeout(RETRY_PAUSE, self.subscription.woken()).await {
                woken?;
            }
            self.deliver().await?;
        }
        self.deliver().await?;
        let is_waiting = self.watches.values().any(|watch| watch.next > head.revision + 1);
        let is_behind = self.feed.head().unwrap_or(0) < head.revision;
        match is_waiting || is_behind {
            true => Ok(()),
            false => self.send(progress(-1, head.revision)).await,
        }
    }

    /// Tells clients that asked for it how far their idle watches are.
    async fn report_progress(&mut self) -> Result<(), StreamEnd> {
        if !self.watches.values().any(|watch| watch.reports_progress) {
            return Ok(());
        }
        // The head is read first: changes after it wake the stream again.
        let Some(head) = self.feed.head() else { return Ok(()) };
        self.deliver().await?;
        let idle = self.watches.values().filter(|watch| watch.reports_progress && watch.next <= head + 1);
        for id in idle.map(|watch| watch.id).collect::<Vec<_>>() {
            self.send(progress(id, head)).await?;
        }
        Ok(())
    }

    async fn check_open(&mut self) -> Result<(), StreamEnd> {
        if !self.api.host().is_ok_and(|host| host.cluster.closure.is_closed()) {
            return Ok(());
        }

        // Some clients open the next stream at once, possibly at this node.
        sleep(RETRY_PAUSE).await;
        Err(if self.needs_leader { StreamEnd::NoLeader } else { StreamEnd::ClusterClosed })
    }

    async fn check_leader(&mut self) -> Result<(), StreamEnd> {
        self.check_open().await?;
        if !self.needs_leader {
            return Ok(());
        }
        let checked = self.api.0.leader.last_seen(self.api.head(false)).await;
        self.leader_seen = self.leader_seen.max(checked.unwrap_or(self.leader_seen));
        match self.leader_seen.elapsed() > NO_LEADER_MAX {
            true => Err(StreamEnd::NoLeader),
            false => Ok(()),
        }
    }
}

/// Ticks of which the first one comes after the interval.
async fn ticks(every: Duration) -> tokio::time::Interval {
    let mut ticks = interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    ticks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::EtcdApis;
    use crate::host_cell::HostCell;
    use quorate_api::etcd::names;
    use quorate_base::env::clock::Clock;

    #[tokio::test]
    async fn a_watch_from_now_waits_until_the_node_knows_a_revision() {
        // The node is not open yet, so that it cannot read.
        let apis = EtcdApis::new(HostCell::default(), Clock::system(), String::new(), None, String::new());
        let api = apis.api(names::keyspace());
        let (responses, _client) = mpsc::channel(1);
        let mut stream = WatchStream::new(api.clone(), responses, false);
        assert!(stream.newest().now_or_never().is_none());
        api.record_served_revision(7);
        assert!(stream.newest().now_or_never().is_none(), "it may be old");
        stream.feed.publish(5, Vec::new());
        assert_eq!(stream.newest().await.unwrap().revision, 7);
    }
}
