//! Asks other nodes for the voters of groups that have no leader, although they seem to have a majority. Only a leader tells a
//! replica of a change that it has missed, such as its own removal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use quorate_api::wire::request::{Call, InternalRequest, NodeSurvey, SurveyedReplica};
use quorate_base::env::sync::Locked;
use quorate_base::types::{GroupId, NodeId, Position};
use quorate_cluster::raft::Group;
use quorate_storage::machine::Membership;

use crate::health::readiness::{Fault, has_majority};
use crate::host::Host;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How long a group lacks a leader before the first survey, and the pause between surveys.
const SURVEY_INTERVAL: Duration = Duration::from_secs(5);
/// How long a node may take to list its replicas.
const SURVEY_MAX: Duration = Duration::from_secs(2);

/// The voters of such groups according to the replica with the newest log, and the end of that log.
#[derive(Default)]
pub(crate) struct NewestVoters(Mutex<BTreeMap<GroupId, (Option<Position>, Membership)>>);

impl NewestVoters {
    /// Why a group has no leader.
    pub(crate) fn why_unserved(&self, group: &Group, answering: &BTreeSet<NodeId>) -> Fault {
        if !has_majority(&group.membership(), answering) {
            return Fault::NoMajority;
        }
        match self.0.locked().get(&group.id()) {
            Some((_, newest)) if !has_majority(newest, answering) => Fault::NoNewerMajority,
            Some(_) | None => Fault::NoLeader,
        }
    }

    /// Never returns. Cancel-safe: it only reads from other nodes.
    pub(crate) async fn run(&self, host: &Host) {
        let mut waits_since = Instant::now();
        loop {
            sleep(CHECK_INTERVAL).await;
            let faults = host.readiness.report().faults;
            self.0.locked().retain(|group, _| faults.contains_key(group));
            self.check_removed(host, &faults);
            if !faults.values().any(|fault| matches!(fault, Fault::NoLeader | Fault::NoNewerMajority)) {
                waits_since = Instant::now();
            } else if waits_since.elapsed() >= SURVEY_INTERVAL {
                self.maybe_survey(host).await;
                waits_since = Instant::now();
            }
        }
    }

    /// While all members answer, any voters have a majority. Surveys would then only slow down the elections of many groups.
    async fn maybe_survey(&self, host: &Host) {
        let nodes: Vec<NodeId> = host.cluster.members.list().iter().map(|member| member.id).collect();
        if join_all(nodes.iter().map(|node| host.answers(*node))).await.contains(&false) {
            let surveys = join_all(nodes.iter().map(|node| survey(host, *node))).await;
            surveys.into_iter().flatten().for_each(|survey| self.record(survey.replicas));
        }
    }

    fn record(&self, replicas: Vec<SurveyedReplica>) {
        let mut newest = self.0.locked();
        // A new replica knows no voters yet.
        for SurveyedReplica { shard, voters, last, .. } in
            replicas.into_iter().filter(|it| !it.voters.is_empty())
        {
            if newest.get(&shard.id.group()).is_none_or(|(known, _)| *known <= last) {
                let nodes = voters.iter().flatten().map(|voter| (voter.id, voter.node)).collect();
                let voters = voters.iter().map(|set| set.iter().map(|voter| voter.id).collect()).collect();
                newest.insert(shard.id.group(), (last, Membership { voters, nodes }));
            }
        }
    }

    /// When its group has a majority again, a removed replica keeps the node from being ready. Its own checks have become rare
    /// by then.
    fn check_removed(&self, host: &Host, faults: &BTreeMap<GroupId, Fault>) {
        for (id, (_, newest)) in self.0.locked().iter() {
            if faults.get(id) == Some(&Fault::NoLeader)
                && let Ok(group) = host.replicas.registry.group(*id)
                && !group.replica().is_read_replica()
                && !newest.nodes.contains_key(&group.replica())
            {
                host.replicas.hints.may_have_left(group.replica());
            }
        }
    }
}

/// `None` if the node does not answer in time.
async fn survey(host: &Host, node: NodeId) -> Option<NodeSurvey> {
    if node == host.identity.node {
        return host.replicas.survivor.survey(Vec::new()).await.ok();
    }
    let request = InternalRequest::survey_node(Vec::new());
    let call = Call { request, deadline: SURVEY_MAX, forwarded: true, cluster: None };
    host.cluster.channel.node(node).ask(call).await.ok().map(|survey| *survey)
}
