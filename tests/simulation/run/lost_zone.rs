//! A run with many nodes and as many shards. One of three zones is lost under load, and placement replaces its replicas.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate::testkit::mix::{self, Mix};
use quorate::types::overview::Arrangement;
use quorate::types::{Key, NodeId};

use super::super::bank::Bank;
use super::super::fault::lost_zone::zone_of;
use super::super::fault::{Crash, KEYS, Plan};
use super::{FIRST, PATIENCE, PROGRESS, Run, key_of};

/// Time limit for all moves of a phase.
const MOVES_MAX: Duration = Duration::from_secs(300);

impl Run {
    pub(super) async fn play_lost_zone(&mut self, plan: &Plan) {
        self.cluster.introduce_nodes();
        for id in self.cluster.ids() {
            self.cluster.start(id);
        }
        if !self.wait_for("a first leader", FIRST, Run::settled).await || !self.spread_shards(plan).await {
            return;
        }

        let target = self.target();
        let pause = Duration::from_millis(100);
        let options = mix::Options { clients: 5, seed: self.seed, pause, ..mix::Options::default() };
        let mix = Mix::start(&target, &options).expect("there are addresses");
        let bank = Bank::start(&target);
        self.wait_for_writes(&mix).await;

        for node in self.cluster.ids().into_iter().filter(|node| zone_of(*node) == zone_of(NodeId(1))) {
            self.cluster.lose(node, Crash::Kill { kept: 0 });
        }
        self.write_everywhere().await;
        if !self.wait_for("the zone is replaced", MOVES_MAX, Run::repaired).await {
            return;
        }
        self.wait_for_writes(&mix).await;
        self.wait_for_transfers(&bank).await;

        let history = mix.stop().await;
        bank.stop().await.into_iter().for_each(|violation| self.watch.report(violation));
        self.arrange(vec![Arrangement::SetPaused(true)]);
        self.wait_for("placement is paused", PATIENCE, Run::paused).await;
        self.wait_for("replicas are equal", PATIENCE, Run::settled).await;
        self.wait_for("no write is undecided", PATIENCE, Run::decided).await;
        self.check(&self.target(), history, options.clients).await;
        self.wait_for("removed replicas leave no records", PATIENCE, Run::has_no_leftovers).await;
    }

    /// Creates a shard for each node, and returns whether all nodes have got replicas.
    async fn spread_shards(&mut self, plan: &Plan) -> bool {
        self.apply_settings(plan);
        self.split_accounts().await;

        let of_clients: BTreeSet<Key> = (0..KEYS).map(key_of).collect();
        for key in of_clients.into_iter().chain((0..plan.nodes).map(|number| format!("x/{number:03}").into()))
        {
            if self.led().is_ok_and(|groups| groups.len() as u64 > plan.nodes) {
                break;
            }
            // A split can meet a move. Then a later key takes its place.
            if let Some(shard) = self.shard_of(&key) {
                let _ = self.admin().split_shard(shard.id, key, None).await;
            }
        }

        let are_used =
            |run: &Run| match run.cluster.open().iter().find(|(_, it)| it.registry.shards().is_empty()) {
                Some((node, _)) => Err(format!("{node} has none")),
                None => run.placed(),
            };
        let is_spread = self.wait_for("all nodes have replicas", MOVES_MAX, are_used).await;
        self.arrange(vec![Arrangement::SetSetting { name: "moves_per_node".to_owned(), value: None }]);
        is_spread
    }

    async fn wait_for_writes(&mut self, mix: &Mix) {
        let goal = mix.progress().acknowledged + PROGRESS;
        let reached = |_: &Run| {
            let progress = mix.progress();
            if progress.acknowledged >= goal { Ok(()) } else { Err(format!("{progress:?}")) }
        };
        self.wait_for("clients can write", PATIENCE, reached).await;
        self.acknowledged = mix.progress().acknowledged;
    }

    /// Checks that each group has all its replicas on running nodes.
    fn repaired(&self) -> Result<(), String> {
        let running = self.cluster.ids();
        for (id, (_, view)) in self.led()? {
            if let Some(lost) = view.replicas.iter().find(|replica| !running.contains(&replica.node)) {
                return Err(format!("{id} has a replica on {}", lost.node));
            }
        }
        self.placed()
    }
}
