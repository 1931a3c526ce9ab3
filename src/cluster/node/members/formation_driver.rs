//! Forms the cluster: calls the listed nodes, answers their calls, and writes the records that `formation.rs`
//! decides on.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{debug, info, warn};

use quorate_api::error::Error;
use quorate_api::wire::request::{Call, Channel, FormRequest, FormResponse, InitialNode, InternalRequest};
use quorate_base::env::sync::Locked;
use quorate_base::types::Incarnation;

use crate::node::members::formation::{Formation, NextAction};
use crate::node::members::formation_refusal::{FormationRefusal, WaitReason};
use crate::node::members::identity::{DataDirectory, IdentityError};
use crate::node::members::initial_nodes::{FormationRecord, Formed, ListedNode, hash_of_listed};
use crate::node::members::introductions::Introductions;

/// The token of a node whose options name none.
pub const DEFAULT_TOKEN: &str = "quorate";

/// How often a listed node without a pending call is called.
const DIAL_INTERVAL: Duration = Duration::from_millis(200);

/// How long one call may take.
const DIAL_DEADLINE: Duration = Duration::from_secs(1);

/// How often an unchanged reason to wait is logged again.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The options that select the cluster of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setup {
    pub name: String,
    /// `--initial-cluster`. Empty: a cluster of this node alone.
    pub initial_cluster: Vec<ListedNode>,
    /// `--initial-cluster-token`.
    pub token: String,
    /// `--join`. Empty if not set.
    pub join: Vec<String>,
    /// `--auto-join`.
    pub auto_join: bool,
    /// `host:port` where other nodes reach this one.
    pub node_address: String,
    /// `host:port` where clients reach this one.
    pub client_address: String,
    /// The command line of this node without the options that select its cluster.
    pub command: String,
}

impl Setup {
    /// Addresses at which other nodes of the cluster may be reached.
    pub fn hints(&self) -> Vec<String> {
        let listed = self.initial_cluster.iter();
        let listed = listed.filter(|entry| entry.name != self.name);
        let listed = listed.map(|entry| entry.address.clone());
        listed.chain(self.join.iter().cloned()).collect()
    }

    /// Whether `--initial-cluster` contains this node.
    pub fn is_listed(&self) -> bool {
        self.initial_cluster.iter().any(|entry| entry.name == self.name)
    }

    /// A request that confirms nothing, and so only asks for the state of another node.
    pub(super) fn question(&self, incarnation: Incarnation) -> FormRequest {
        FormRequest {
            token: self.token.clone(),
            list: hash_of_listed(&self.initial_cluster),
            from: self.own(incarnation),
            confirmed: None,
            introduction: None,
        }
    }

    fn own(&self, incarnation: Incarnation) -> InitialNode {
        InitialNode {
            name: self.name.clone(),
            incarnation,
            node_address: self.node_address.clone(),
            client_address: self.client_address.clone(),
        }
    }
}

/// Why a node has no cluster.
#[derive(Debug, thiserror::Error)]
pub enum FormationError {
    /// It cannot form a cluster or return to its old one.
    #[error(transparent)]
    Refused(#[from] Box<FormationRefusal>),
    /// The data directory failed.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// Answers `Form` requests before, during and after formation. Cheap to clone.
#[derive(Debug, Clone)]
pub struct FormationHandle {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    /// Never held during a write or an await.
    state: Mutex<FormationState>,
    /// Notified when a request may have changed the state.
    changed: Notify,
    introductions: OnceLock<Introductions>,
    /// The token in this node's options.
    token: String,
    /// The address of the last member of a cluster that has introduced itself. See [`FormationHandle::caller`].
    caller: Mutex<Option<String>>,
}

#[derive(Debug)]
enum FormationState {
    Forming(Box<Formation>),
    /// The node is not listed, and waits for a cluster to join. It answers with this request.
    Unlisted(FormRequest),
    Formed(FormResponse),
}

impl FormationHandle {
    /// Answers another node, with synced facts only. Waits only if that node reports a new address.
    pub async fn answer(&self, request: &FormRequest) -> FormResponse {
        let mut response = match &mut *self.shared.state.locked() {
            FormationState::Forming(formation) => formation.answer(request),
            FormationState::Unlisted(own) => FormResponse::Forming(own.clone()),
            FormationState::Formed(response) => response.clone(),
        };
        // The token matters only at the first start, so it may have been removed from the options since.
        let is_meant = request.token == self.shared.token || self.shared.token == DEFAULT_TOKEN;
        if request.introduction.is_some() && is_meant {
            *self.shared.caller.locked() = Some(request.from.node_address.clone());
        }
        self.shared.changed.notify_one();
        if let (FormResponse::Formed { welcome, .. }, Some(introductions)) =
            (&mut response, self.shared.introductions.get())
        {
            *welcome = Some(Box::new(introductions.welcome(request).await));
        }
        response
    }

    /// Why the node does not answer other requests yet.
    pub fn unavailable(&self) -> Error {
        let state = self.shared.state.locked();
        if let FormationState::Forming(formation) = &*state
            && let NextAction::Wait(waiting) = formation.decide()
        {
            let names: Vec<&str> = waiting.iter().map(|reason| reason.listed.name.as_str()).collect();
            let reason = format!("it waits for {} to form the cluster", names.join(" and "));
            return Error::unavailable(formation.name(), reason);
        }
        starting()
    }

    /// The address of a node that takes this address for that of a member, unless the tokens tell their clusters apart.
    pub(super) fn caller(&self) -> Option<String> {
        self.shared.caller.locked().clone()
    }

    /// From now on answers as a member of this cluster, which the data directory has recorded.
    pub(super) fn set_formed(&self, formed: &Formed) {
        *self.shared.state.locked() = FormationState::Formed(formed.response());
    }

    /// From now on also answers the introductions of other nodes.
    pub fn introduce(&self, introductions: Introductions) {
        let set = self.shared.introductions.set(introductions);
        set.expect("the server calls this once");
    }
}

/// Runs the formation of a cluster.
pub struct FormationDriver {
    shared: Arc<Shared>,
    directory: DataDirectory,
    channel: Arc<dyn Channel>,
    report: WaitLog,
}

/// Prepares formation without sending anything. The handle can answer at once: open the node port with it,
/// then call [`FormationDriver::run`]. A data directory that belongs to a cluster returns to it and uses the
/// options only to find the other nodes. A node that joins an existing cluster has called `joining.rs`
/// before, or calls `auto_join.rs` in place of [`FormationDriver::run`].
pub fn prepare(
    setup: Setup,
    directory: DataDirectory,
    channel: Arc<dyn Channel>,
) -> Result<(FormationHandle, FormationDriver), FormationError> {
    let token = setup.token.clone();
    let state = match directory.formed() {
        Some(formed) => {
            warn_about_other_token(&setup, &formed);
            FormationState::Formed(formed.response())
        }
        None if setup.auto_join && !setup.is_listed() => {
            FormationState::Unlisted(setup.question(directory.incarnation()))
        }
        None => FormationState::Forming(Box::new(formation(
            setup,
            directory.incarnation(),
            directory.record().clone(),
        )?)),
    };
    let shared = Arc::new(Shared {
        state: Mutex::new(state),
        changed: Notify::new(),
        introductions: OnceLock::new(),
        token,
        caller: Mutex::default(),
    });
    let handle = FormationHandle { shared: Arc::clone(&shared) };
    let driver = FormationDriver { shared, directory, channel, report: WaitLog::default() };
    Ok((handle, driver))
}

/// Checks the list of initial nodes as a first start does.
pub fn check(setup: Setup) -> Result<(), FormationError> {
    formation(setup, Incarnation([0; 16]), FormationRecord::default())?;
    Ok(())
}

fn formation(
    setup: Setup,
    incarnation: Incarnation,
    record: FormationRecord,
) -> Result<Formation, Box<FormationRefusal>> {
    let own = setup.own(incarnation);
    let alone = ListedNode { name: setup.name, address: setup.node_address };
    let listed = if setup.initial_cluster.is_empty() { vec![alone] } else { setup.initial_cluster };
    let mut formation = Formation::new(own, setup.token, &listed, record)?;
    formation.set_command(setup.command);
    Ok(formation)
}

/// The token matters only at the first start.
fn warn_about_other_token(setup: &Setup, formed: &Formed) {
    let has_list = !setup.initial_cluster.is_empty() || !setup.join.is_empty();
    if has_list && setup.token != formed.token {
        warn!(
            cluster = %formed.cluster,
            "--initial-cluster-token ignored: the data directory belongs to a cluster with another token"
        );
    }
}

type Dial = BoxFuture<'static, (String, FormRequest, Result<FormResponse, Error>)>;

impl FormationDriver {
    /// Returns when the cluster is formed and the record of it is synced, or with the reason why it cannot
    /// form. Returns the data directory and with it the lock. Dropping the call is safe, like a crash: the
    /// next start continues from the synced record.
    pub async fn run(mut self) -> Result<(Formed, DataDirectory), FormationError> {
        let formed = self.form().await?;
        Ok((formed, self.directory))
    }

    pub(super) fn handle(&self) -> FormationHandle {
        FormationHandle { shared: Arc::clone(&self.shared) }
    }

    pub(super) fn directory(&self) -> &DataDirectory {
        &self.directory
    }

    pub(super) fn into_directory(self) -> DataDirectory {
        self.directory
    }

    /// Cancel-safe: records are written without an await, and the next call repeats the calls to other nodes.
    pub(super) async fn form(&mut self) -> Result<Formed, FormationError> {
        let mut dials: FuturesUnordered<Dial> = FuturesUnordered::new();
        let mut dialled: BTreeSet<String> = BTreeSet::new();
        let mut ticks = tokio::time::interval(DIAL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            match self.act()? {
                Progress::Formed(formed) => return Ok(formed),
                Progress::WaitReason(waiting) => self.report.log(&waiting),
            }
            tokio::select! {
                biased;
                Some((name, asked, result)) = dials.next() => {
                    dialled.remove(&name);
                    self.receive(&name, &asked, result);
                }
                () = self.shared.changed.notified() => {}
                _ = ticks.tick() => {
                    for (listed, request) in self.targets() {
                        if dialled.insert(listed.name.clone()) {
                            dials.push(self.dial(listed, request));
                        }
                    }
                }
            }
        }
    }

    /// Performs actions until the node has to wait.
    fn act(&mut self) -> Result<Progress, FormationError> {
        loop {
            let next = match &*self.shared.state.locked() {
                FormationState::Formed(_) => None,
                FormationState::Unlisted(_) => Some(NextAction::Wait(Vec::new())),
                FormationState::Forming(formation) => Some(formation.decide()),
            };
            match next {
                None => return Ok(Progress::Formed(self.formed())),
                Some(NextAction::Wait(waiting)) => return Ok(Progress::WaitReason(waiting)),
                Some(NextAction::Refused(refusal)) => return Err(Box::new(refusal).into()),
                Some(NextAction::Formed(formed)) => {
                    info!(cluster = %formed.cluster, nodes = formed.initial_nodes.len(), "cluster formed");
                    self.handle().set_formed(&formed);
                }
                Some(NextAction::Sync(record)) => {
                    // Blocks for a few milliseconds. This happens twice in a node's life, and nothing else
                    // runs yet.
                    self.directory.save(record.clone())?;
                    if let FormationState::Forming(formation) = &mut *self.shared.state.locked() {
                        formation.synced(record);
                    }
                }
            }
        }
    }

    fn formed(&self) -> Formed {
        self.directory.formed().expect("the state changes to formed only after the directory has the record")
    }

    fn targets(&self) -> Vec<(ListedNode, FormRequest)> {
        match &*self.shared.state.locked() {
            FormationState::Formed(_) | FormationState::Unlisted(_) => Vec::new(),
            FormationState::Forming(formation) => {
                let targets = formation.targets().into_iter();
                targets.map(|listed| (listed, formation.request())).collect()
            }
        }
    }

    fn dial(&self, listed: ListedNode, request: FormRequest) -> Dial {
        let service = self.channel.address(&listed.address);
        let form = InternalRequest::form(request.clone());
        let call = Call { request: form, deadline: DIAL_DEADLINE, forwarded: false, cluster: None };
        Box::pin(async move {
            let answer = tokio::time::timeout(DIAL_DEADLINE, service.ask(call)).await;
            let late = |_| Error::Timeout { what: format!("dial {listed}"), after: DIAL_DEADLINE };
            let result = answer.map_err(late).and_then(|answer| answer);
            (listed.name, request, result)
        })
    }

    fn receive(&self, name: &str, asked: &FormRequest, result: Result<FormResponse, Error>) {
        match (result, &mut *self.shared.state.locked()) {
            (Ok(response), FormationState::Forming(formation)) => formation.receive(name, asked, response),
            (Ok(_), FormationState::Formed(_) | FormationState::Unlisted(_)) => {}
            (Err(error), _) => debug!(node = name, %error, "listed node does not answer"),
        }
    }
}

enum Progress {
    Formed(Formed),
    WaitReason(Vec<WaitReason>),
}

/// Logs what the node waits for: when it changes, and every few seconds.
#[derive(Default)]
struct WaitLog {
    last: Option<(Vec<WaitReason>, Instant)>,
}

impl WaitLog {
    fn log(&mut self, waiting: &[WaitReason]) {
        let now = Instant::now();
        let is_logged =
            self.last.as_ref().is_some_and(|(last, at)| last == waiting && now < *at + REPORT_INTERVAL);
        if is_logged {
            return;
        }
        for entry in waiting {
            info!(node = %entry.listed, reason = %entry.reason, "waiting for listed node");
        }
        self.last = Some((waiting.to_vec(), now));
    }
}

/// The answer of a node that cannot serve yet.
pub fn starting() -> Error {
    Error::unavailable("the node", "it is starting")
}
