//! Pauses a command at any of its steps. A test can then kill it, run a second command, or change the cluster.
//!
//! Each request is two steps: one before it is sent, and one after its effect but before its answer arrives.

use super::*;

use std::sync::atomic::AtomicUsize;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, LocalBoxFuture};
use futures::stream::BoxStream;
use quorate::error::Result;
use quorate::types::NodeId;
use quorate::types::log::Vote;
use quorate::types::node::Member;
use quorate::wire::request::{
    AppendRequest, AppendResponse, Call, Channel, Response, Route, Service, SnapshotHeader,
};

/// A command whose requests and answers wait.
pub(super) struct Paused {
    command: LocalBoxFuture<'static, u8>,
    gate: Arc<Gate>,
    out: Shared,
    err: Shared,
}

impl Paused {
    /// Runs a command up to a step, counted from 0. Returns `None` if it ends before that step. The endpoints are `n1` to `n3`,
    /// unless the words have `--endpoints`.
    pub(super) async fn at(
        step: usize,
        network: &(impl Channel + Clone),
        words: &[impl AsRef<str>],
        input: &str,
    ) -> Option<Paused> {
        let mut line: Vec<&str> = ["quorate"].into_iter().chain(words.iter().map(AsRef::as_ref)).collect();
        if !line.contains(&"--endpoints") {
            line.splice(1..1, ["--endpoints", "n1:7400,n2:7400,n3:7400"]);
        }
        let cli = cli::parse(line.into_iter().map(Into::into).collect()).unwrap();

        let gate = Arc::new(Gate { step, ..Gate::default() });
        let network = Gated { inner: Arc::new(network.clone()) as Arc<dyn Channel>, gate: Arc::clone(&gate) };
        let network: Arc<dyn Channel> = Arc::new(network);
        let stdin = std::io::Cursor::new(input.to_owned());
        let [out, err] = [(); 2].map(|()| Shared::default());
        let environment =
            Environment::new(move || Arc::clone(&network), ids, stdin, out.clone(), err.clone());

        let command = cli::run(cli, environment);
        let mut command = command.map(|ended| ended.map_or_else(|it| it.exit_code, |()| 0)).boxed_local();
        let is_paused = tokio::select! {
            biased;
            () = gate.reached.cancelled() => true,
            _ = &mut command => false,
        };
        is_paused.then_some(Paused { command, gate, out, err })
    }

    /// Ends the command as SIGKILL does. Returns its standard error.
    pub(super) fn kill(self) -> String {
        self.err.text()
    }

    /// Lets the command run to its end.
    pub(super) async fn resume(self) -> CommandResult {
        self.gate.opened.cancel();
        let code = self.command.await;
        let out = self.out.0.lock().unwrap().clone();
        CommandResult { code, out, err: self.err.text() }
    }
}

#[derive(Default)]
struct Gate {
    /// The first step that waits.
    step: usize,
    passed: AtomicUsize,
    reached: CancellationToken,
    opened: CancellationToken,
}

impl Gate {
    async fn pass(&self) {
        if self.passed.fetch_add(1, Ordering::Relaxed) >= self.step {
            self.reached.cancel();
            self.opened.cancelled().await;
        }
    }
}

/// A network or a node behind a gate.
struct Gated<T: ?Sized> {
    inner: Arc<T>,
    gate: Arc<Gate>,
}

impl Channel for Gated<dyn Channel> {
    fn node(&self, id: NodeId) -> Arc<dyn Service> {
        Arc::new(Gated { inner: self.inner.node(id), gate: Arc::clone(&self.gate) })
    }

    fn address(&self, address: &str) -> Arc<dyn Service> {
        Arc::new(Gated { inner: self.inner.address(address), gate: Arc::clone(&self.gate) })
    }

    fn learn(&self, member: Member) {
        self.inner.learn(member);
    }
}

impl Service for Gated<dyn Service> {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
        let node = Arc::clone(&self.inner);
        let gate = Arc::clone(&self.gate);
        Box::pin(async move {
            gate.pass().await;
            let answer = node.call(call).await;
            gate.pass().await;
            answer
        })
    }

    fn append(
        &self,
        route: Route,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        self.inner.append(route, requests)
    }

    fn snapshot(
        &self,
        snapshot: SnapshotHeader,
        chunks: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        self.inner.snapshot(snapshot, chunks)
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_is_paused_before_and_after_its_effect() {
    let mut outcomes = Vec::new();
    for step in 0.. {
        let [killed, resumed] = [Cluster::new(), Cluster::new()];
        let Some(command) = Paused::at(step, &killed, &["put", "a", "1"], "").await else { break };
        assert_eq!(command.kill(), "");
        outcomes.push(values(&killed).len());

        let command = Paused::at(step, &resumed, &["put", "a", "1"], "").await.unwrap();
        assert_eq!((command.resume().await.code, values(&resumed).len()), (0, 1));
    }
    outcomes.dedup();
    assert_eq!(outcomes, [0, 1]);
}
