//! Keeps a cluster under load, and prints its speed and the events of placement as they occur.

use std::time::Duration;

use quorate::types::Timestamp;
use quorate::types::overview::Overview;
use tokio::time::{Instant, sleep};

use crate::Failed;
use crate::client::Way;
use crate::measure::load::{self, Done};
use crate::measure::requests::{Load, Sender};
use crate::stores::cluster::Cluster;
use crate::stores::shards::leading_node;
use crate::stores::{Contestant, Store};

const INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Timeline {
    began: Instant,
    clients: Vec<Sender>,
    last_event: Timestamp,
    failed: usize,
    longest: Duration,
}

impl Timeline {
    pub(super) async fn begin(store: &Store, load: Load) -> Result<Timeline, Failed> {
        let clients = connect(store, load).await?;
        Ok(Timeline {
            began: Instant::now(),
            clients,
            last_event: Timestamp::ZERO,
            failed: 0,
            longest: Duration::ZERO,
        })
    }

    pub(super) async fn replace_clients(&mut self, store: &Store, load: Load) -> Result<(), Failed> {
        self.clients = connect(store, load).await?;
        Ok(())
    }

    pub(super) async fn run(&mut self, cluster: &Cluster, time: Duration) -> Result<(), Failed> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            let mut overview = Overview::default();
            let look = async {
                sleep(INTERVAL.min(time)).await;
                overview = cluster.overview().await?;
                Ok(())
            };
            let done = load::run(&mut self.clients, Duration::ZERO, look).await?;

            self.print_events(&overview);
            let percents = overview.nodes.iter().filter_map(|node| node.report.as_ref()?.processor_percent);
            self.record(
                &done,
                &format!("{} shards, nodes {:?} % busy", overview.shards.len(), Vec::from_iter(percents)),
            );
        }
        Ok(())
    }

    pub(super) async fn join(&mut self, cluster: &mut Cluster, count: usize) -> Result<(), Failed> {
        let done = load::run(&mut self.clients, Duration::ZERO, cluster.join(count)).await?;
        self.record(&done, &format!("{count} nodes have joined"));
        Ok(())
    }

    pub(super) async fn print_summary(self, cluster: &Cluster) -> Result<(), Failed> {
        for shard in cluster.overview().await?.shards {
            let mark = |node| if Some(node) == leading_node(&shard) { "*" } else { "" };
            let nodes: String =
                shard.shard.replicas.iter().map(|it| format!(" {}{}", it.node, mark(it.node))).collect();
            let operations = shard.report.as_ref().map_or(0, |report| report.load.operations);
            println!("{} has {operations} operations per second, on{nodes}", shard.shard.id);
        }
        println!("{} requests failed; the slowest one took {:.1?}", self.failed, self.longest);
        Ok(())
    }

    fn record(&mut self, done: &Done, remark: &str) {
        self.failed += done.errors.len();
        self.longest = self.longest.max(done.longest);

        let seconds = self.began.elapsed().as_secs();
        println!(
            "{seconds:>5} s: {:>6.0} per second, slowest {:>4} ms; {remark}",
            done.per_second,
            done.longest.as_millis()
        );
        if let Some(error) = done.errors.first() {
            println!("         {} requests failed: {error}", done.errors.len());
        }
    }

    fn print_events(&mut self, overview: &Overview) {
        for event in overview.events.iter().filter(|event| event.at > self.last_event) {
            println!("         {}", event.text);
        }
        self.last_event = overview.events.iter().map(|event| event.at).fold(self.last_event, Timestamp::max);
    }
}

async fn connect(store: &Store, load: Load) -> Result<Vec<Sender>, Failed> {
    load.connect(&Contestant::new(store, Way::Library).routes().await?, 0).await
}
