//! Formation of a cluster from a list of nodes, under message loss, reordering, duplicates, crashes at every
//! point and wiped disks.
//!
//! At most one cluster forms, no node returns with an identity whose disk was wiped, and the cluster forms
//! once the faults stop.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use proptest::prelude::*;
use quorate::error::{Error, Result};
use quorate::node::members::formation::{Formation, NextAction};
use quorate::node::members::formation_driver::{FormationError, FormationHandle, Setup, prepare};
use quorate::node::members::formation_refusal::{FormationRefusal, WaitReason};
use quorate::node::members::founding::check_address;
use quorate::node::members::identity::{DataDirectory, IdentityError};
use quorate::node::members::initial_nodes::{
    FormationRecord, Formed, InitialNodeList, ListedNode, hash_of_listed,
};
use quorate::node::members::layout::layout;
use quorate::testkit::disk::CrashDisk;
use quorate::types::log::Vote;
use quorate::types::node::Member;
use quorate::types::{ClusterId, Incarnation, KeyRange, NodeId};
use quorate::wire::request::{
    AppendRequest, AppendResponse, Call, Channel, FormRequest, FormResponse, InitialNode, InternalRequest,
    InternalResponse, Introduction, Request, Response, Route, Service, SnapshotHeader,
};

fn listed(count: usize) -> Vec<ListedNode> {
    (0..count).map(entry).collect()
}

fn entry(index: usize) -> ListedNode {
    ListedNode { name: format!("n{}", index + 1), address: format!("host{}:7401", index + 1) }
}

fn initial_node(index: usize, incarnation: Incarnation) -> InitialNode {
    InitialNode {
        name: entry(index).name,
        incarnation,
        node_address: entry(index).address,
        client_address: format!("host{}:7400", index + 1),
    }
}

/// The data that survives a crash.
#[derive(Debug, Clone)]
struct Disk {
    incarnation: Incarnation,
    record: FormationRecord,
}

#[derive(Debug)]
struct Node {
    disk: Disk,
    token: String,
    /// `None` if the node has crashed, was stopped or has not started.
    running: Option<Formation>,
    refused: Option<FormationRefusal>,
    /// Rises with each start. Answers to requests from before a restart are dropped.
    life: u32,
}

#[derive(Debug, Clone)]
enum Message {
    Dial { from: usize, life: u32, to: usize, request: FormRequest },
    Answer { from: usize, to: usize, life: u32, asked: FormRequest, response: FormResponse },
}

/// The point at which a node crashes.
#[derive(Debug, Clone, Copy)]
enum CrashPoint {
    None,
    BeforeSync,
    AfterSync,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Dial(usize, usize),
    Deliver { message: usize, again: bool },
    Lose(usize),
    Decide(usize, CrashPoint),
    Crash(usize),
    Start(usize),
    Wipe(usize),
    Retoken(usize, u8),
}

struct Simulation {
    nodes: Vec<Node>,
    messages: Vec<Message>,
    incarnations: u8,
    /// Every confirmation that was ever synced: node, token and confirmed cluster.
    confirmed: BTreeMap<(Incarnation, String), ClusterId>,
}

/// Limit of the messages in the network. Above it, the oldest message is lost.
const MESSAGES_MAX: usize = 40;

impl Simulation {
    fn new(count: usize) -> Simulation {
        let mut world = Simulation {
            nodes: Vec::new(),
            messages: Vec::new(),
            incarnations: 0,
            confirmed: BTreeMap::new(),
        };
        for _ in 0..count {
            let disk = world.empty_disk();
            world.nodes.push(Node { disk, token: "t0".into(), running: None, refused: None, life: 0 });
        }
        world
    }

    fn empty_disk(&mut self) -> Disk {
        self.incarnations += 1;
        Disk { incarnation: Incarnation([self.incarnations; 16]), record: FormationRecord::default() }
    }

    fn step(&mut self, step: Step) {
        let count = self.nodes.len();
        match step {
            Step::Dial(from, to) => self.send_request(from % count, to % count),
            Step::Deliver { message, again } => self.deliver_one(message, again),
            Step::Lose(message) => {
                if !self.messages.is_empty() {
                    self.messages.swap_remove(message % self.messages.len());
                }
            }
            Step::Decide(node, crash) => self.decide(node % count, crash),
            Step::Crash(node) => self.nodes[node % count].running = None,
            Step::Start(node) => self.start(node % count),
            Step::Wipe(node) => {
                let disk = self.empty_disk();
                let node = &mut self.nodes[node % count];
                node.disk = disk;
                node.running = None;
            }
            Step::Retoken(node, token) => {
                let node = &mut self.nodes[node % count];
                node.token = format!("t{token}");
                node.running = None;
            }
        }
        self.check();
    }

    fn start(&mut self, index: usize) {
        let all = listed(self.nodes.len());
        let node = &mut self.nodes[index];
        if node.running.is_some() {
            return;
        }
        let own = initial_node(index, node.disk.incarnation);
        let made = Formation::new(own, node.token.clone(), &all, node.disk.record.clone());
        node.running = Some(made.expect("the flags do not change"));
        node.refused = None;
        node.life += 1;
    }

    fn send_request(&mut self, from: usize, to: usize) {
        let node = &self.nodes[from];
        let Some(formation) = &node.running else {
            return;
        };
        // A formed node contacts no other nodes.
        if from == to || node.disk.record.formed.is_some() {
            return;
        }
        self.messages.push(Message::Dial { from, life: node.life, to, request: formation.request() });
        if self.messages.len() > MESSAGES_MAX {
            self.messages.remove(0);
        }
    }

    fn deliver_one(&mut self, message: usize, again: bool) {
        if self.messages.is_empty() {
            return;
        }
        let index = message % self.messages.len();
        let message = if again { self.messages[index].clone() } else { self.messages.swap_remove(index) };
        self.deliver(message);
    }

    fn deliver(&mut self, message: Message) {
        match message {
            Message::Dial { from, life, to, request } => {
                let Some(formation) = &mut self.nodes[to].running else {
                    return;
                };
                let response = formation.answer(&request);
                self.messages.push(Message::Answer { from: to, to: from, life, asked: request, response });
            }
            Message::Answer { from, to, life, asked, response } => {
                let node = &mut self.nodes[to];
                if let Some(formation) = node.running.as_mut().filter(|_| node.life == life) {
                    formation.receive(&entry(from).name, &asked, response);
                }
            }
        }
    }

    fn decide(&mut self, index: usize, crash: CrashPoint) {
        let node = &mut self.nodes[index];
        let Some(formation) = &mut node.running else {
            return;
        };
        match formation.decide() {
            NextAction::Wait(_) | NextAction::Formed(_) => {}
            NextAction::Refused(refusal) => {
                node.refused = Some(refusal);
                node.running = None;
            }
            NextAction::Sync(record) => {
                if matches!(crash, CrashPoint::BeforeSync) {
                    node.running = None;
                    return;
                }
                node.disk.record = record.clone();
                if matches!(crash, CrashPoint::AfterSync) {
                    node.running = None;
                } else {
                    formation.synced(record);
                }
                self.note_confirmations(index);
            }
        }
    }

    fn note_confirmations(&mut self, index: usize) {
        let disk = self.nodes[index].disk.clone();
        for list in disk.record.confirmed {
            let key = (disk.incarnation, list.token.clone());
            let before = self.confirmed.insert(key, list.id());
            assert!(
                before.is_none_or(|before| before == list.id()),
                "an incarnation confirmed two lists under one token"
            );
        }
    }

    fn formed(&self) -> Vec<(usize, &InitialNodeList)> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter_map(|(index, node)| Some((index, node.disk.record.formed.as_ref()?))).collect()
    }

    fn check(&self) {
        let formed = self.formed();
        for (index, list) in &formed {
            assert_eq!(list.id(), formed[0].1.id(), "two lists formed among disks that are there");
            let own = &list.initial_nodes[*index];
            assert_eq!(own.incarnation, self.nodes[*index].disk.incarnation);
            for initial_node in &list.initial_nodes {
                let key = (initial_node.incarnation, list.token.clone());
                assert_eq!(
                    self.confirmed.get(&key),
                    Some(&list.id()),
                    "formed without {}",
                    initial_node.name
                );
            }
        }
    }

    /// Ends the faults: all nodes run, are restarted when they stop, and all messages arrive.
    fn heal(&mut self) {
        self.messages.clear();
        let count = self.nodes.len();
        for _ in 0..8 {
            for index in 0..count {
                self.start(index);
                self.decide(index, CrashPoint::None);
                for to in 0..count {
                    self.call(index, to);
                }
                self.decide(index, CrashPoint::None);
                self.check();
            }
        }
    }

    fn call(&mut self, from: usize, to: usize) {
        self.send_request(from, to);
        while let Some(message) = self.messages.pop() {
            self.deliver(message);
        }
    }

    fn waiting(&self, index: usize) -> Vec<WaitReason> {
        match self.nodes[index].running.as_ref().unwrap().decide() {
            NextAction::Wait(waiting) => waiting,
            other => panic!("n{} does not wait: {other:?}", index + 1),
        }
    }

    fn refusal(&self, index: usize) -> FormationRefusal {
        self.nodes[index].refused.clone().unwrap()
    }
}

fn step() -> impl Strategy<Value = Step> {
    let index = 0..5_usize;
    let crash = prop_oneof![
        6 => Just(CrashPoint::None),
        1 => Just(CrashPoint::BeforeSync),
        2 => Just(CrashPoint::AfterSync),
    ];
    prop_oneof![
        30 => (index.clone(), index.clone()).prop_map(|(from, to)| Step::Dial(from, to)),
        60 => (any::<usize>(), prop::bool::weighted(0.1))
            .prop_map(|(message, again)| Step::Deliver { message, again }),
        4 => any::<usize>().prop_map(Step::Lose),
        25 => (index.clone(), crash).prop_map(|(node, crash)| Step::Decide(node, crash)),
        2 => index.clone().prop_map(Step::Crash),
        12 => index.prop_map(Step::Start),
    ]
}

fn step_or_wipe() -> impl Strategy<Value = Step> {
    prop_oneof![60 => step(), 1 => (0..5_usize).prop_map(Step::Wipe)]
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        60 => step_or_wipe(),
        1 => (0..5_usize, 0..3_u8).prop_map(|(node, token)| Step::Retoken(node, token)),
    ]
}

fn run_steps(count: usize, steps: Vec<Step>) -> Simulation {
    let mut world = Simulation::new(count);
    for index in 0..count {
        world.start(index);
    }
    for step in steps {
        world.step(step);
    }
    world
}

fn sizes() -> impl Strategy<Value = usize> {
    prop_oneof![Just(1_usize), Just(3), Just(3), Just(5)]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

    #[test]
    fn with_intact_disks_all_nodes_form_one_cluster_once_the_faults_stop(
        count in sizes(),
        steps in prop::collection::vec(step(), 0..250),
    ) {
        let mut world = run_steps(count, steps);
        world.heal();
        prop_assert_eq!(world.formed().len(), count);
    }

    #[test]
    fn wiped_nodes_never_return_and_a_new_token_allows_formation(
        count in sizes(),
        steps in prop::collection::vec(step_or_wipe(), 0..300),
    ) {
        let mut world = run_steps(count, steps);
        world.heal();
        for index in 0..count {
            world.step(Step::Retoken(index, 9));
        }
        world.heal();
        let formed: BTreeSet<usize> = world.formed().into_iter().map(|(index, _)| index).collect();
        prop_assert!(!formed.is_empty(), "no cluster formed");
        for (index, node) in world.nodes.iter().enumerate() {
            let told = matches!(
                node.refused,
                Some(FormationRefusal::Wiped { .. } | FormationRefusal::OtherCluster { .. })
            );
            prop_assert!(formed.contains(&index) || told, "n{} neither formed nor was told", index + 1);
        }
    }

    #[test]
    fn two_different_lists_never_both_form(
        count in sizes(),
        steps in prop::collection::vec(any_step(), 0..400),
    ) {
        run_steps(count, steps);
    }
}

/// Three nodes have confirmed the list, but none has received the others' confirmations.
fn confirmed_by_all() -> Simulation {
    let mut world = run_steps(3, Vec::new());
    for (from, to) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
        world.call(from, to);
    }
    for index in 0..3 {
        world.decide(index, CrashPoint::None);
    }
    assert_eq!(world.confirmed.len(), 3);
    world
}

#[test]
fn a_node_wiped_after_formation_must_join() {
    let mut world = confirmed_by_all();
    world.heal();
    world.step(Step::Wipe(2));
    world.start(2);
    world.call(2, 0);
    world.decide(2, CrashPoint::None);
    let refusal = world.refusal(2);
    assert!(matches!(refusal, FormationRefusal::Wiped { .. }), "{refusal}");
    let line = "quorate serve --name n3 --join host1:7401,host2:7401";
    assert!(refusal.to_string().contains(line), "{refusal}");
}

#[test]
fn a_node_wiped_after_its_confirmation_makes_the_others_give_up_if_none_has_formed() {
    let mut world = confirmed_by_all();
    world.step(Step::Wipe(2));
    world.start(2);
    world.call(0, 2);
    // n2 may have formed a cluster with the old n3, so n1 must ask n2 before giving up.
    let reasons = world.waiting(0);
    assert!(reasons.iter().any(|entry| entry.listed.name == "n2"), "{reasons:?}");
    world.call(0, 1);
    world.decide(0, CrashPoint::None);
    let refusal = world.refusal(0);
    assert!(matches!(refusal, FormationRefusal::Replaced { .. }), "{refusal}");
    assert!(refusal.to_string().contains("--initial-cluster-token"), "{refusal}");
}

#[test]
fn a_node_that_crashed_during_formation_adopts_the_formed_cluster() {
    let mut world = confirmed_by_all();
    world.call(0, 1);
    world.call(0, 2);
    world.decide(0, CrashPoint::None);
    assert_eq!(world.formed().len(), 1);
    // A different token has no effect any more.
    world.step(Step::Retoken(1, 5));
    world.start(1);
    world.call(1, 0);
    world.decide(1, CrashPoint::None);
    assert_eq!(world.formed().len(), 2);
}

#[test]
fn an_old_copy_of_an_initial_nodes_directory_is_rejected() {
    let mut world = run_steps(3, Vec::new());
    let copy = world.nodes[2].disk.clone();
    world.heal();
    world.nodes[2].disk = copy;
    world.nodes[2].running = None;
    world.start(2);
    world.call(2, 0);
    world.decide(2, CrashPoint::None);
    let refusal = world.refusal(2);
    assert!(matches!(refusal, FormationRefusal::NeverConfirmed { .. }), "{refusal}");
}

#[test]
fn a_confirmation_from_before_a_new_token_forms_no_cluster() {
    let mut world = confirmed_by_all();
    let late: Vec<FormRequest> =
        world.nodes[..2].iter().map(|node| node.running.as_ref().unwrap().request()).collect();
    for index in 0..3 {
        world.step(Step::Retoken(index, 1));
        world.start(index);
    }
    for _ in 0..2 {
        for (from, to) in [(2, 0), (2, 1), (0, 1), (0, 2), (1, 0), (1, 2)] {
            world.call(from, to);
            world.decide(from, CrashPoint::None);
            world.check();
        }
    }
    assert!(world.formed().len() >= 2);
    // n3 does not know the new token, returns to the first one and receives the late confirmation.
    world.nodes[2].disk.record.formed = None;
    world.step(Step::Retoken(2, 0));
    world.start(2);
    for request in &late {
        world.nodes[2].running.as_mut().unwrap().answer(request);
    }
    world.decide(2, CrashPoint::None);
    world.check();
}

#[test]
fn a_second_process_with_a_listed_name_is_ignored() {
    let mut world = confirmed_by_all();
    let impostor = FormRequest {
        token: "t0".into(),
        list: hash_of_listed(&listed(3)),
        from: initial_node(2, Incarnation([99; 16])),
        confirmed: Some(ClusterId([9; 16])),
        introduction: None,
    };
    for node in &mut world.nodes {
        node.running.as_mut().unwrap().answer(&impostor);
    }
    world.heal();
    assert_eq!(world.formed().len(), 3);
}

#[test]
fn nodes_with_different_tokens_or_lists_never_form_and_report_the_reason() {
    let mut world = run_steps(3, Vec::new());
    world.step(Step::Retoken(1, 7));
    world.start(1);
    let other_list = [entry(0), entry(2)];
    let own = initial_node(2, world.nodes[2].disk.incarnation);
    let formation = Formation::new(own, "t0".into(), &other_list, FormationRecord::default());
    world.nodes[2].running = Some(formation.unwrap());
    for (from, to) in [(0, 1), (0, 2), (1, 0), (2, 0)] {
        world.call(from, to);
    }
    let all = [world.waiting(0), world.waiting(1), world.waiting(2)].concat();
    let lines: Vec<String> = all.iter().map(ToString::to_string).collect();
    let text = lines.join("\n");
    let ours = hash_of_listed(&listed(3));
    let theirs = hash_of_listed(&other_list);
    for part in [
        "n2=host2:7401: it was started with token \"t7\", but this node with \"t0\"",
        "n1=host1:7401: it was started with token \"t0\", but this node with \"t7\"",
        &format!(
            "n3=host3:7401: its --initial-cluster (hash {theirs}) differs from this node's (hash {ours}: n1="
        ),
        &format!(
            "n1=host1:7401: its --initial-cluster (hash {ours}) differs from this node's (hash {theirs}: n1=host1:7401,n3=host3:7401)"
        ),
    ] {
        assert!(text.contains(part), "{part}\nis not in\n{text}");
    }
}

#[test]
fn changed_flags_after_a_confirmation_are_rejected_with_the_same_token() {
    let world = confirmed_by_all();
    let disk = &world.nodes[0].disk;
    let again = |token: &str, listed: &[ListedNode]| {
        let own = initial_node(0, disk.incarnation);
        Formation::new(own, token.into(), listed, disk.record.clone())
    };
    let refusal = again("t0", &listed(2)).unwrap_err();
    assert!(matches!(*refusal, FormationRefusal::ListChanged { .. }), "{refusal}");
    again("t1", &listed(2)).unwrap();
    let missing = again("t0", &[entry(1), entry(2)]).unwrap_err();
    assert!(matches!(*missing, FormationRefusal::List(_)), "{missing}");
    let twice = again("t1", &[entry(0), entry(0)]).unwrap_err();
    assert!(matches!(*twice, FormationRefusal::List(_)), "{twice}");
}

/// Listed in reverse, to distinguish the order of the node list from the order of the flags.
fn formed_of(count: usize) -> Formed {
    let initial_nodes = (0..count).rev().map(|index| initial_node(index, Incarnation([index as u8 + 1; 16])));
    InitialNodeList::new("t".into(), initial_nodes.collect()).into()
}

#[test]
fn the_initial_layout_depends_on_the_list_only() {
    let of = |count: usize| {
        let layout = layout(&formed_of(count));
        assert_eq!(layout.members.len(), count);
        assert_eq!(layout.shard.range, KeyRange::ALL);
        let replicas = layout.placement.iter().chain(&layout.shard.replicas);
        let ids: Vec<u64> = replicas.map(|replica| replica.id.0).collect();
        assert_eq!(ids, (1..=ids.len() as u64).collect::<Vec<_>>());
        let shard = layout.shard.replicas.iter();
        let nodes: Vec<u64> = shard.map(|replica| replica.node.0).collect();
        (layout.placement.len(), nodes, layout.next_id)
    };
    assert_eq!(of(1), (1, vec![1], 3));
    assert_eq!(of(2), (2, vec![1, 2], 5));
    assert_eq!(of(3), (3, vec![1, 2, 3], 7));
    assert_eq!(of(4), (3, vec![1, 2, 3], 7));
    assert_eq!(of(5), (5, vec![1, 2, 3], 9));
    assert_eq!(of(12), (5, vec![1, 2, 3], 13));
    let twelve = layout(&formed_of(12));
    assert_eq!((&*twelve.members[1].name, &*twelve.members[9].name), ("n2", "n10"));
    assert_eq!(formed_of(12).node_of(Incarnation([10; 16])), Some(NodeId(10)));
}

#[test]
fn the_computation_of_the_cluster_id_is_stable() {
    assert_eq!(formed_of(3).cluster.to_string(), "7e74f69273b685383234ff30c6558a66");
}

/// Connects the nodes of one process by their addresses.
#[derive(Clone, Default)]
struct Connections {
    listeners: Arc<Mutex<HashMap<String, FormationHandle>>>,
}

impl Connections {
    fn open(&self, address: String, handle: FormationHandle) {
        self.listeners.lock().unwrap().insert(address, handle);
    }

    fn close(&self, address: &str) {
        self.listeners.lock().unwrap().remove(address);
    }
}

struct FormationListener(Option<FormationHandle>);

impl Channel for Connections {
    fn node(&self, _: NodeId) -> Arc<dyn Service> {
        Arc::new(FormationListener(None))
    }

    fn address(&self, address: &str) -> Arc<dyn Service> {
        Arc::new(FormationListener(self.listeners.lock().unwrap().get(address).cloned()))
    }

    fn learn(&self, _: Member) {}
}

impl Service for FormationListener {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
        let handle = self.0.clone();
        Box::pin(async move {
            match (handle, call.request) {
                (Some(handle), Request::Internal(InternalRequest::Form(request))) => {
                    Ok(Response::Internal(InternalResponse::Form(handle.answer(&request).await)))
                }
                _ => Err(Error::unavailable("node", "no node listens at this address")),
            }
        })
    }

    fn append(
        &self,
        _: Route,
        _: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        unreachable!("nothing is appended while a cluster forms")
    }

    fn snapshot(
        &self,
        _: SnapshotHeader,
        _: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        unreachable!("no snapshot is sent while a cluster forms")
    }
}

/// Nodes whose disks survive a restart.
struct NodeDisks {
    disks: Vec<CrashDisk>,
    wires: Connections,
}

impl NodeDisks {
    fn new(count: usize) -> NodeDisks {
        NodeDisks { disks: (0..count).map(|_| CrashDisk::new()).collect(), wires: Connections::default() }
    }

    fn directory(&self, index: usize, fresh: u8) -> std::result::Result<DataDirectory, IdentityError> {
        let fresh = Incarnation([fresh; 16]);
        let files = Arc::new(self.disks[index].clone());
        DataDirectory::open(files, Path::new("data"), &entry(index).name, fresh)
    }

    fn setup(&self, index: usize, count: usize) -> Setup {
        Setup {
            name: entry(index).name,
            initial_cluster: listed(count),
            token: "t".into(),
            join: Vec::new(),
            auto_join: false,
            node_address: entry(index).address,
            client_address: "c:1".into(),
            command: "quorate serve".into(),
        }
    }

    async fn run(
        &self,
        index: usize,
        count: usize,
        fresh: u8,
    ) -> std::result::Result<Formed, FormationError> {
        let directory = self.directory(index, fresh)?;
        let channel = Arc::new(self.wires.clone());
        let (handle, driver) = prepare(self.setup(index, count), directory, channel)?;
        self.wires.open(entry(index).address, handle);
        let formed = driver.run().await.map(|(formed, _)| formed);
        if formed.is_err() {
            self.wires.close(&entry(index).address);
        }
        formed
    }
}

/// Enough time for everything that is possible without the missing node.
const LIMIT: Duration = Duration::from_secs(10);

#[tokio::test(start_paused = true)]
async fn three_nodes_form_and_restart_but_a_wiped_node_does_not() {
    let mut home = NodeDisks::new(3);
    let (first, second) = tokio::join!(
        tokio::time::timeout(LIMIT, home.run(0, 3, 1)),
        tokio::time::timeout(LIMIT, home.run(1, 3, 2)),
    );
    assert!(first.is_err() && second.is_err(), "formed without n3");
    let (first, second, third) = tokio::join!(home.run(0, 3, 11), home.run(1, 3, 12), home.run(2, 3, 13));
    let formed = first.unwrap();
    assert_eq!(formed.initial_nodes[0].incarnation, Incarnation([1; 16]));
    assert_eq!(second.unwrap(), formed);
    assert_eq!(third.unwrap(), formed);
    // With existing data, the node ignores the list.
    assert_eq!(home.run(0, 1, 21).await.unwrap(), formed);
    home.disks[1] = CrashDisk::new();
    let refused = home.run(1, 3, 22).await.unwrap_err();
    assert!(
        matches!(&refused, FormationError::Refused(refusal) if matches!(**refusal, FormationRefusal::Wiped { .. })),
        "{refused}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_single_node_forms_at_once() {
    let home = NodeDisks::new(2);
    let formed = home.run(0, 1, 1).await.unwrap();
    assert_eq!(formed.initial_nodes.len(), 1);
}

/// A member of a cluster with the token `t` introduces itself at the address of the first node.
fn introduction() -> FormRequest {
    let from = initial_node(1, Incarnation([2; 16]));
    let InitialNode { name, incarnation, node_address, client_address } = from.clone();
    let introduction = Introduction {
        cluster: ClusterId([7; 16]),
        member: Member { id: NodeId(2), incarnation, name, node_address, client_address },
        starts: Vec::new(),
        dry_run: false,
        addresses_hash: 0,
    };
    let introduction = Some(Box::new(introduction));
    FormRequest { token: "t".into(), list: ClusterId([0; 16]), from, confirmed: None, introduction }
}

#[tokio::test(start_paused = true)]
async fn a_node_founds_no_cluster_alone_at_an_address_that_members_call() {
    // The number of listed nodes, the token, whether the node is refused, and after how many seconds it knows.
    let cases = [
        (0, "t", true, 3),
        (1, "t", true, 3),
        (0, "quorate", true, 3),
        (0, "new", false, 5),
        (3, "t", false, 0),
    ];
    for (count, token, is_refused, seconds) in cases {
        let home = NodeDisks::new(1);
        let setup = Setup { token: token.into(), ..home.setup(0, count) };
        let directory = home.directory(0, 1).unwrap();
        let (handle, _driver) = prepare(setup.clone(), directory, Arc::new(home.wires.clone())).unwrap();

        let began = tokio::time::Instant::now();
        let check = async { (check_address(&setup, &handle).await, began.elapsed().as_secs()) };
        let call = async {
            tokio::time::sleep(Duration::from_secs(3)).await;
            handle.answer(&introduction()).await
        };
        let ((checked, took), _) = tokio::join!(check, call);
        assert_eq!((checked.is_err(), took), (is_refused, seconds), "{count} listed, token {token}");
    }
}

/// Each write during formation fails halfway once on each node. Then all nodes lose power.
#[tokio::test(start_paused = true)]
async fn a_power_cut_at_any_write_leads_to_one_cluster() {
    let mut cut = 0;
    for (victim, nth, seed) in (0..90).map(|case| (case % 3, case / 3 % 3 + 1, case)) {
        let home = NodeDisks::new(3);
        home.disks[victim].fail_write(nth as u64);
        let runs = (0..3).map(|index| tokio::time::timeout(LIMIT, home.run(index, 3, index as u8)));
        let before = futures::future::join_all(runs).await;
        cut += usize::from(matches!(before[victim], Ok(Err(FormationError::Identity(_)))));
        for disk in &home.disks {
            disk.crash(seed as u64);
        }
        let runs = (0..3).map(|index| home.run(index, 3, 10 + index as u8));
        let after = tokio::time::timeout(LIMIT, futures::future::join_all(runs)).await;
        let formed: Vec<Formed> = after.unwrap().into_iter().map(|run| run.unwrap()).collect();
        assert!(formed.iter().all(|other| *other == formed[0]));
        for run in before.into_iter().flatten().flatten() {
            assert_eq!(run, formed[0], "formed anew after the power cut");
        }
    }
    assert_eq!(cut, 90, "not every failing write was met");
}

/// The number of power cuts, out of 100, after which a directory has lost acknowledged data.
fn count_lost_data(lying: bool) -> usize {
    let forgets = |seed: u64| {
        let home = NodeDisks::new(1);
        home.disks[0].set_lying(lying);
        let incarnation = home.directory(0, 1).unwrap().incarnation();
        home.disks[0].crash(seed);
        let Ok(mut directory) = home.directory(0, 2) else {
            return true;
        };
        let list = InitialNodeList::new("t".into(), vec![initial_node(0, directory.incarnation())]);
        let record = FormationRecord { joined: None, confirmed: vec![list], formed: None };
        let known = directory.incarnation() == incarnation;
        directory.save(record.clone()).unwrap();
        home.disks[0].crash(seed + 1_000);
        let kept = home.directory(0, 3).is_ok_and(|directory| *directory.record() == record);
        !(known && kept)
    };
    (0..100).filter(|seed| forgets(*seed)).count()
}

#[test]
fn confirmations_survive_a_power_cut() {
    assert_eq!(count_lost_data(false), 0);
    // Repeat with a disk that only claims to sync, to show that the test detects losses.
    let lost = count_lost_data(true);
    assert!(lost > 20, "only {lost} of 100");
}
