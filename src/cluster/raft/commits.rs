//! Lets the commit position travel with the next log entry.
//!
//! When an entry is committed, openraft sends each follower a request without entries, so that it applies the entry.
//! During writes the next entry follows soon, and contains the commit position too. So a request without entries waits for
//! it: briefly after a pause, and longer while entries follow each other. This saves a message, its answer and their wake-ups for most entries.
//!
//! Readers at a follower wait until it has applied what was committed before their request. So nothing waits while
//! followers have such readers. Readers at read replicas count separately, so that they cost the voters no message.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::stream::Fuse;
use futures::{Stream, StreamExt, stream};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep};

use quorate_api::wire::request::AppendRequest;
use quorate_base::env::sync::Locked;
use quorate_base::types::ReplicaKind;

use crate::raft::Group;

/// How long a commit position waits for an entry. A client that writes without a pause sends the next one sooner.
const WAIT_MAX: Duration = Duration::from_millis(5);
/// The same if the last two entries were at most this far apart, as when many writes are spread over many shards.
const BUSY_WAIT_MAX: Duration = Duration::from_millis(80);
/// A follower has readers for so long after it has asked for them.
const READERS_REMAIN: Duration = Duration::from_secs(1);

/// When the readers of a follower last needed the commit position.
#[derive(Default)]
pub(super) struct FollowerReaders {
    last: Mutex<Option<Instant>>,
    /// Changes when the first of them arrives.
    arrivals: watch::Sender<()>,
}

impl FollowerReaders {
    /// Records that they need it now.
    pub(super) fn record(&self) {
        let before = self.last.locked().replace(Instant::now());
        if before.is_none_or(|before| before.elapsed() >= READERS_REMAIN) {
            self.arrivals.send_replace(());
        }
    }

    fn are_recent(&self) -> bool {
        self.last.locked().is_some_and(|last| last.elapsed() < READERS_REMAIN)
    }
}

impl Group {
    /// For the leader: tells the followers of this kind at once what is committed from now on, for a second.
    pub(super) fn expect_follower_readers(&self, kind: ReplicaKind) {
        self.inner.network.readers_at(kind).record();
    }
}

/// The requests of openraft to one follower, without those whose commit position travels with the next one.
pub(super) fn join_commits(
    requests: impl Stream<Item = AppendRequest> + Send + Unpin,
    readers: Arc<FollowerReaders>,
) -> impl Stream<Item = AppendRequest> + Send {
    let timer = Box::pin(sleep(WAIT_MAX));
    let (requests, arrivals) = (requests.fuse(), readers.arrivals.subscribe());
    let joining =
        Joining { requests, readers, arrivals, timer, last_entry: None, wait: WAIT_MAX, is_first: true };
    stream::unfold(joining, async |mut joining| {
        let request = joining.next().await?;
        Some((request, joining))
    })
}

struct Joining<S> {
    requests: Fuse<S>,
    readers: Arc<FollowerReaders>,
    arrivals: watch::Receiver<()>,
    timer: Pin<Box<Sleep>>,
    last_entry: Option<Instant>,
    wait: Duration,
    is_first: bool,
}

impl<S: Stream<Item = AppendRequest> + Unpin> Joining<S> {
    async fn next(&mut self) -> Option<AppendRequest> {
        let mut waiting = None;
        loop {
            // All branches are cancel-safe.
            tokio::select! {
                biased;
                request = self.requests.next() => match request {
                    Some(request) if self.may_wait(&request) => {
                        if waiting.replace(request).is_none() {
                            self.timer.as_mut().reset(Instant::now() + self.wait);
                        }
                    }
                    // It contains the position that was waiting.
                    Some(request) => {
                        self.record(&request);
                        return Some(request);
                    }
                    None => return waiting,
                },
                () = &mut self.timer, if waiting.is_some() => return waiting,
                Ok(()) = self.arrivals.changed(), if waiting.is_some() => return waiting,
            }
        }
    }

    fn record(&mut self, request: &AppendRequest) {
        if !request.entries.is_empty() {
            let before = self.last_entry.replace(Instant::now());
            let is_busy = before.is_some_and(|before| before.elapsed() <= BUSY_WAIT_MAX);
            self.wait = if is_busy { BUSY_WAIT_MAX } else { WAIT_MAX };
        }
    }

    fn may_wait(&mut self, request: &AppendRequest) -> bool {
        // The first request of a stream finds out what the follower has. openraft waits for its answer.
        let is_first = std::mem::take(&mut self.is_first);
        !is_first && request.entries.is_empty() && !self.readers.are_recent()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::advance;

    use super::*;
    use quorate_base::types::log::{LogEntry, Payload, Vote};
    use quorate_base::types::{Position, ReplicaId};

    fn request(last: u64, committed: u64, entries: u64) -> AppendRequest {
        let at = |index| Position { term: 1, index };
        let entry = |index| LogEntry { position: at(index), payload: Payload::Blank };
        AppendRequest {
            vote: Vote { term: 1, replica: ReplicaId(1), committed: true },
            previous: Some(at(last)),
            entries: (last + 1..=last + entries).map(entry).collect(),
            committed: Some(at(committed)),
            purged_index: 0,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_waits_for_the_next_entry_unless_a_follower_has_readers() {
        let (sender, requests) = futures::channel::mpsc::unbounded();
        let send = |request: &AppendRequest| sender.unbounded_send(request.clone()).unwrap();
        let readers = Arc::new(FollowerReaders::default());
        let mut joined = Box::pin(join_commits(requests, Arc::clone(&readers)));
        let first = request(4, 4, 0);
        send(&first);
        assert_eq!(joined.next().now_or_never(), Some(Some(first)));
        let (commit, entry) = (request(4, 4, 0), request(4, 4, 1));
        send(&commit);
        assert_eq!(joined.next().now_or_never(), None);
        send(&entry);
        assert_eq!(joined.next().now_or_never(), Some(Some(entry)), "only the entry is sent");
        let commit = request(5, 5, 0);
        send(&commit);
        assert_eq!(joined.next().now_or_never(), None);
        advance(WAIT_MAX).await;
        assert_eq!(joined.next().now_or_never(), Some(Some(commit.clone())), "no entry has followed");
        let (entry, commit) = (request(5, 5, 1), request(6, 6, 0));
        send(&entry);
        assert_eq!(joined.next().now_or_never(), Some(Some(entry)));
        send(&commit);
        assert_eq!(joined.next().now_or_never(), None);
        advance(BUSY_WAIT_MAX / 2).await;
        assert_eq!(joined.next().now_or_never(), None, "entries follow each other");
        readers.record();
        assert_eq!(joined.next().now_or_never(), Some(Some(commit.clone())), "the first reader needs it");
        send(&commit);
        assert_eq!(joined.next().now_or_never(), Some(Some(commit.clone())));
        advance(READERS_REMAIN).await;
        send(&commit);
        assert_eq!(joined.next().now_or_never(), None);
        drop(sender);
        assert_eq!(joined.next().now_or_never(), Some(Some(commit)));
        assert_eq!(joined.next().now_or_never(), Some(None));
    }
}
