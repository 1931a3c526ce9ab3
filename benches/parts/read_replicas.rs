//! What read replicas bring and cost. A cluster of three voters takes turns with one that also has read replicas: first in a far
//! region, then on three near nodes with equal shares of a processor.

use std::path::Path;
use std::time::Duration;

use quorate::client::Admin;
use quorate::testkit::relay::{Link, Rule};
use tokio::time::{Instant, sleep};

use crate::Failed;
use crate::client::{Api, Client, Way};
use crate::measure::load::{self, Done, Latencies, Worker};
use crate::measure::requests::{Data, Load, Operation, Target};
use crate::measure::speed::{Comparison, WARM_UP_DIVISOR};
use crate::measure::turns::Turns;
use crate::stores::cluster::{CHANGE_MAX, Cluster, Setup, timed};
use crate::stores::limit::Limit;
use crate::stores::{Contestant, Routes, Store};

const VOTERS: [usize; 3] = [0, 1, 2];
const SHARDS: u64 = 3;
/// To the far region, in each direction.
const DELAY: Duration = Duration::from_millis(50);
const STALENESS_MS: u32 = 5_000;
/// Reads in the far region, and the pause before each.
const FREQUENT_READS: (u64, Duration) = (1_000, Duration::from_millis(10));
/// Six nodes and the clients fit on two cores.
const PERCENT: u64 = 15;
const CLIENTS_PER_NODE: usize = 32;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Measured time of one turn
    #[arg(long, default_value = "3s", value_parser = humantime::parse_duration)]
    turn: Duration,
    #[command(flatten)]
    turns: Turns,
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    far_region(args, directory).await?;
    equal_shares(args, directory).await
}

async fn far_region(args: &Args, directory: &Path) -> Result<(), Failed> {
    // The far nodes stand for other machines. So they use neither the disk of the voters nor their processor time.
    let (memory, mut limits) = (tempfile::tempdir_in("/dev/shm")?, Vec::new());
    let far_data = Some(memory.path());
    let stores = [
        start("3 voters", 0, far_data, directory).await?,
        start("with a far region", 2, far_data, directory).await?,
    ];
    for pid in &stores[1].pids()[VOTERS.len()..] {
        limits.push(Limit::to_idle_time(*pid)?);
    }
    let mut far = Client::open(Api::Quorate, &stores[1].cluster()?.addresses()[VOTERS.len()], None).await?;
    let first = paced_reads(&mut far, (SHARDS, Duration::ZERO)).await?;
    println!("first read of a shard in the far region: {:.1} ms", first.percentile_ms(50));
    let latencies = paced_reads(&mut far, FREQUENT_READS).await?;
    let [median, high, longest] = [50, 99, 100].map(|percent| latencies.percentile_ms(percent));
    println!(
        "frequent reads there: median {median:.2} ms, 99 % within {high:.2} ms, longest {longest:.2} ms"
    );
    println!();
    Comparison::print_header(&["request"]);
    for clients in [1, 64] {
        compare_puts(args, &stores, clients).await?;
    }
    Ok(())
}

async fn equal_shares(args: &Args, directory: &Path) -> Result<(), Failed> {
    // Declared first: the nodes must end before their control groups are removed.
    let mut limits = Vec::new();
    let stores = [
        start("3 voters", 0, None, directory).await?,
        start("with 3 read replicas", 3, None, directory).await?,
    ];
    for pid in stores.iter().flat_map(Store::pids) {
        limits.push(Limit::new(pid, PERCENT)?);
    }
    println!("\neach node has {PERCENT} % of a processor\n");
    Comparison::print_header(&["request"]);
    let reads = Comparison::of(&contestants(&stores), args.turns, async |routes, _| {
        read_everywhere(routes, args.turn).await
    })
    .await?;
    reads.print("gets with bounded staleness");
    reads.check()?;
    compare_puts(args, &stores, CLIENTS_PER_NODE * VOTERS.len()).await
}

/// Three filled voters, and this number of nodes with a read replica of every shard. With `far_data`, these nodes are far
/// away, and have their data there.
async fn start(
    name: &str,
    read_nodes: usize,
    far_data: Option<&Path>,
    directory: &Path,
) -> Result<Store, Failed> {
    let setup = Setup { region: Some("home"), has_relay: far_data.is_some(), ..Setup::default() };
    let mut store = Store::start_quorate(name, directory, &setup).await?;
    store.cluster()?.split(Data::SMALL.first_keys(SHARDS)).await?;
    Data::SMALL.fill(&store.routes().await?, 0..Data::SMALL.keys).await?;
    let cluster = store.cluster_mut()?;
    cluster.balance_quickly().await?;
    if read_nodes > 0 {
        timed(cluster.command(&[
            "rule",
            "set",
            "",
            "--require=region=home",
            "--read-replicas=all:region=reads",
        ]))
        .await?;
        let others: Vec<usize> = (VOTERS.len()..VOTERS.len() + read_nodes).collect();
        if let Some(relay) = cluster.processes.relay() {
            relay.set(&Link::between(&VOTERS, &others), Rule::late(DELAY, Duration::ZERO));
        }
        cluster.join_in("reads", read_nodes, far_data).await?;
        wait_filled(cluster, read_nodes).await?;
    }
    store.wait_idle().await?;
    Ok(store)
}

async fn wait_filled(cluster: &Cluster, read_nodes: usize) -> Result<(), Failed> {
    let (admin, began) = (Admin::new(cluster.sender()), Instant::now());
    while began.elapsed() < CHANGE_MAX {
        let status = admin.cluster(CHANGE_MAX).await?;
        let groups =
            status.nodes.values().flat_map(|node| &node.groups).filter(|group| group.shard.is_some());
        let filled = groups.filter(|group| {
            group.replica.is_read_replica() && group.applied_index >= group.last_index.max(1)
        });
        if filled.count() == read_nodes * SHARDS as usize {
            return Ok(());
        }
        sleep(Duration::from_secs(1)).await;
    }
    Err("the read replicas were not filled".into())
}

fn contestants(stores: &[Store]) -> Vec<Contestant<'_>> {
    stores.iter().map(|store| Contestant::new(store, Way::Calls)).collect()
}

async fn compare_puts(args: &Args, stores: &[Store], clients: usize) -> Result<(), Failed> {
    let load = Load { operation: Operation::Put, target: Target::Leader, clients, data: Data::SMALL };
    let puts = Comparison::of_load(&contestants(stores), load, args.turns, args.turn).await?;
    puts.print(&format!("puts, clients: {clients}"));
    puts.check()
}

/// Reads the shards in turn.
async fn paced_reads(client: &mut Client, (count, pause): (u64, Duration)) -> Result<Latencies, Failed> {
    let mut latencies = Vec::new();
    for key in Data::SMALL.first_keys(SHARDS).collect::<Vec<_>>().into_iter().cycle().take(count as usize) {
        sleep(pause).await;
        let sent = Instant::now();
        client.get_bounded(key, STALENESS_MS).await?;
        latencies.push(sent.elapsed());
    }
    Ok(Latencies(latencies))
}

async fn read_everywhere(routes: &Routes, length: Duration) -> Result<Done, Failed> {
    let mut readers = Vec::new();
    for address in &routes.addresses {
        let client = Client::open(Api::Quorate, address, None).await?;
        readers.extend((0..CLIENTS_PER_NODE as u64).map(|next| Reader { client: client.clone(), next }));
    }
    load::run(&mut readers, length / WARM_UP_DIVISOR, load::after(length)).await
}

struct Reader {
    client: Client,
    next: u64,
}

impl Worker for Reader {
    async fn request(&mut self) -> Result<(), Failed> {
        // A prime, so that each reader visits all keys and changes the shard often.
        self.next = (self.next + 3_571) % Data::SMALL.keys;
        self.client.get_bounded(Data::key(self.next), STALENESS_MS).await
    }
}
