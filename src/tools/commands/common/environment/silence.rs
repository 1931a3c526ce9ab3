//! Tells the user that no node answers, while a command repeats its request.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_api::wire::connector::NO_NODE;
use quorate_api::wire::request::{
    AppendRequest, AppendResponse, Call, Channel, Response, Route, Service, SnapshotHeader,
};
use quorate_api::wire::retry_hint::CallFailure;
use quorate_base::types::NodeId;
use quorate_base::types::log::Vote;
use quorate_base::types::node::{DiskSpace, Member};

/// Longer than it takes a command to try several nodes.
const SILENCE_MAX: Duration = Duration::from_secs(1);

/// Whether any node has answered a command.
pub(super) struct Silence {
    began: OnceLock<Instant>,
    /// Whether a node has answered, or the user has been told that none does.
    is_over: AtomicBool,
    tell: Box<dyn Fn(&str) + Send + Sync>,
}

impl Silence {
    pub(super) fn new(tell: impl Fn(&str) + Send + Sync + 'static) -> Silence {
        Silence { began: OnceLock::new(), is_over: AtomicBool::new(false), tell: Box::new(tell) }
    }

    fn observe(&self, address: &str, error: Option<&Error>) {
        let is_silent =
            matches!(error, Some(Error::Unavailable { reason, .. }) if reason.starts_with(NO_NODE));
        let is_long = self.began.get_or_init(Instant::now).elapsed() >= SILENCE_MAX;
        if !is_silent {
            self.is_over.store(true, Ordering::Relaxed);
        } else if is_long && !self.is_over.swap(true, Ordering::Relaxed) {
            (self.tell)(&format!("{NO_NODE} at {address}; still trying"));
        }
    }
}

/// A channel that observes the answers.
pub(super) struct AnnouncedChannel {
    pub(super) channel: Arc<dyn Channel>,
    pub(super) silence: Arc<Silence>,
}

impl AnnouncedChannel {
    fn observed(&self, service: Arc<dyn Service>, address: &str) -> Arc<dyn Service> {
        Arc::new(AnnouncedService {
            service,
            address: address.to_owned(),
            silence: Arc::clone(&self.silence),
        })
    }
}

impl Channel for AnnouncedChannel {
    fn node(&self, id: NodeId) -> Arc<dyn Service> {
        self.channel.node(id)
    }

    fn address(&self, address: &str) -> Arc<dyn Service> {
        self.observed(self.channel.address(address), address)
    }

    fn address_once(&self, address: &str) -> Arc<dyn Service> {
        self.observed(self.channel.address_once(address), address)
    }

    fn learn(&self, member: Member) {
        self.channel.learn(member);
    }

    fn disk_space(&self, node: NodeId) -> Option<DiskSpace> {
        self.channel.disk_space(node)
    }
}

struct AnnouncedService {
    service: Arc<dyn Service>,
    address: String,
    silence: Arc<Silence>,
}

impl Service for AnnouncedService {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
        self.call_with_hint(call).map(|answer| answer.map_err(|failure| failure.error)).boxed()
    }

    fn call_with_hint(&self, call: Call) -> BoxFuture<'static, Result<Response, CallFailure>> {
        let (silence, address) = (Arc::clone(&self.silence), self.address.clone());
        silence.began.get_or_init(Instant::now);
        let answer = self.service.call_with_hint(call);
        answer
            .inspect(move |answer| {
                silence.observe(&address, answer.as_ref().err().map(|failure| &failure.error))
            })
            .boxed()
    }

    fn is_ready(&self, deadline: Duration) -> BoxFuture<'static, Result<bool>> {
        self.service.is_ready(deadline)
    }

    fn append(
        &self,
        route: Route,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        self.service.append(route, requests)
    }

    fn snapshot(
        &self,
        snapshot: SnapshotHeader,
        chunks: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        self.service.snapshot(snapshot, chunks)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_user_is_told_once_that_no_node_answers() {
        let told = Arc::new(Mutex::new(Vec::new()));
        let lines = Arc::clone(&told);
        let silence = Silence::new(move |line| lines.lock().unwrap().push(line.to_owned()));
        let refused = Error::unavailable("a:1", format!("{NO_NODE}: refused"));
        silence.observe("a:1", Some(&refused));
        assert!(told.lock().unwrap().is_empty());
        tokio::time::advance(SILENCE_MAX).await;
        silence.observe("a:1", Some(&refused));
        silence.observe("a:1", Some(&refused));
        assert_eq!(*told.lock().unwrap(), ["no node answers at a:1; still trying"]);
    }
}
