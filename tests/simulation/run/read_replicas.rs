//! The rules of a run with read replicas, and the checks that only such a run has.

use std::time::Duration;

use quorate::raft::{Group, GroupView};
use quorate::types::overview::Arrangement;
use quorate::types::read_replicas::{self, ReadReplicas};
use quorate::types::rule::Rule;
use quorate::types::shard::Replica;
use quorate::types::{Key, NodeId};
use tokio::time::Instant;

use super::super::cluster::read_label;
use super::{ABSENCE, PATIENCE, Run};

/// The keys of this rule get no read replicas, so that shards lose theirs too.
const NOT_COPIED: &str = "reg/";

impl Run {
    pub(super) fn set_rule(&self, prefix: &'static str, replicas: usize) {
        let mut rule = Rule { prefix: prefix.into(), replicas, ..Rule::default() };
        let mut arrangements = Vec::new();
        if let Some(nodes) = self.read_nodes {
            rule.forbidden.extend((nodes.are_read_only && replicas < nodes.first as usize).then(read_label));
            let wanted = [ReadReplicas { count: nodes.count, label: read_label() }];
            let value =
                read_replicas::encode(&wanted).filter(|_| prefix != NOT_COPIED && nodes.count != Some(0));
            arrangements.push(Arrangement::SetSetting { name: read_replicas::setting(&rule.prefix), value });
        }
        arrangements.push(Arrangement::SetRule(rule));
        self.arrange(arrangements);
    }

    /// Checks that a shard under the rule with this prefix has all read replicas for which there are nodes, and no others.
    pub(super) fn has_read_replicas(&self, view: &GroupView, prefix: &Key) -> Result<(), String> {
        let state = self.placement()?;
        let (read_replicas, voters): (Vec<&Replica>, Vec<_>) =
            view.replicas.iter().partition(|it| it.id.is_read_replica());
        let has_voter = |node| voters.iter().any(|voter| voter.node == node);
        let free = state
            .members()
            .filter(|it| read_label().is_on(&state.node(it.id).labels) && !has_voter(it.id))
            .count();
        let wanted =
            state.read_replicas().get(prefix).map_or(0, |wanted| wanted[0].count.unwrap_or(free).min(free));
        if read_replicas.len() == wanted {
            return Ok(());
        }
        Err(format!("a shard has the read replicas {read_replicas:?} instead of {wanted}"))
    }

    /// Placement asks a node that did not accept a read replica again after five minutes. Returns that time if it is waiting.
    pub(super) async fn pause_after_rejection(&mut self) -> Duration {
        let (Some(_), Ok(state)) = (self.read_nodes, self.placement()) else { return Duration::ZERO };
        let is_reason =
            |text: &str| text.contains("read replicas on") && text.contains("recently did not accept it");
        for shard in state.shards() {
            let explained = self.admin().explain(shard.id, None).await;
            if explained.is_ok_and(|it| it.findings.iter().any(|finding| is_reason(&finding.text))) {
                return Duration::from_secs(300);
            }
        }
        Duration::ZERO
    }

    /// Pauses a node with read replicas. The groups of which it has no voter must still sleep.
    pub(super) async fn sleep_beside_silent_read_replica(&mut self) {
        let Some(node) = self.read_nodes.filter(|nodes| nodes.are_read_only).map(|nodes| NodeId(nodes.first))
        else {
            return;
        };
        let is_read_there = move |group: &Group| {
            group.view().replicas.iter().any(|it| it.node == node && it.id.is_read_replica())
        };
        let sleep = |run: &Run| {
            let groups = run.cluster.open().into_iter().flat_map(|(_, opened)| opened.registry.groups());
            let leaders: Vec<Group> =
                groups.filter(|group| group.leading().is_ok() && is_read_there(group)).collect();
            let sleeps = leaders.is_empty() || leaders.iter().any(Group::is_asleep);
            sleeps.then_some(()).ok_or_else(|| "all are awake".to_owned())
        };
        self.cluster.pause(node, true);
        // Until then, the lists of the node could still be valid.
        let ended = Instant::now() + ABSENCE;
        self.observe_until(|_| Instant::now() >= ended).await;
        self.wait_for("a leader sleeps beside a silent read replica", PATIENCE, sleep).await;
        self.cluster.pause(node, false);
        self.wait_for("replicas are equal after a pause", PATIENCE, Run::settled).await;
    }
}
