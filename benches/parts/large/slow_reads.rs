//! Gets and puts on one cluster, in turns with and without a slow disk.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::args::{Args, OPERATIONS};
use super::report::{begin_figures, begin_speeds, print};
use crate::Failed;
use crate::client::Way;
use crate::measure::load::Latencies;
use crate::measure::probe;
use crate::measure::requests::{Data, Operation};
use crate::measure::speed::{Comparison, OpenTurn, Turn};
use crate::stores::cluster::Cluster;
use crate::stores::{Contestant, Store};

const DELAYS_MS: [u64; 2] = [0, 1];
const STATES: [&str; 2] = ["no delay", "1 ms for each read of a file"];
/// A node logs this with the faults that it has read, or with the reason why it could not read them.
const FAULTS_CHANGED: &str = "injected faults changed";
/// Time limit for that line. A node reads the file ten times a second.
const CHANGED_MAX: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(50);

/// The turns with one delay.
struct Disk {
    delay_ms: u64,
    hot_gets: Latencies,
}

pub(super) async fn measure(store: &Store, args: &Args) -> Result<(), Failed> {
    let measured = compare(store, args).await;
    measured.and(set_delay(store.cluster()?, 0).await)
}

async fn compare(store: &Store, args: &Args) -> Result<(), Failed> {
    let (contestant, mut comparisons) = (Contestant::new(store, Way::Stream), Vec::new());
    for (name, operation) in OPERATIONS {
        let mut disks = DELAYS_MS.map(|delay_ms| Disk { delay_ms, hot_gets: Latencies::default() });
        let turn = async |disk: &mut Disk, _: u64| disk.take_turn(contestant, operation, args).await;
        let results = args.turns.take(disks.as_mut_slice(), turn).await?;
        let comparison = Comparison::of_states(contestant, &STATES, results);
        begin_speeds();
        comparison.print(name);
        comparisons.push(comparison);
        begin_figures();
        for (disk, state) in disks.iter().zip(STATES) {
            let [median, high] = [50, 99].map(|percent| disk.hot_gets.percentile_ms(percent));
            let figure = format!("get of a hot key beside {name}, {state}: median; 99th percentile");
            print(store, &figure, format!("{median:.2} ms; {high:.2} ms"));
        }
    }
    comparisons.iter().try_for_each(Comparison::check)
}

impl Disk {
    async fn take_turn(
        &mut self,
        contestant: Contestant<'_>,
        operation: Operation,
        args: &Args,
    ) -> Result<Turn, Failed> {
        let cluster = contestant.store.cluster()?;
        set_delay(cluster, self.delay_ms).await?;
        let turn = OpenTurn::begin(contestant).await?;
        let requests = args.send(operation, &turn.routes);
        let (done, gets) = probe::beside(&turn.routes, || Some(Data::key(0)), requests).await?;
        self.hot_gets.0.extend(gets.0);
        // A node that waits for its disk would look idle.
        set_delay(cluster, 0).await?;
        turn.end_when_idle(done).await
    }
}

/// Waits until all nodes have the delay. A node that does not know this fault ignores the file, and only logs that.
async fn set_delay(cluster: &Cluster, delay_ms: u64) -> Result<(), Failed> {
    let (processes, began) = (&cluster.processes, Instant::now());
    for node in 0..processes.count() {
        std::fs::write(processes.faults_file(node), format!("{{\"read_delay_ms\": {delay_ms}}}"))?;
    }
    let wanted = format!("read_delay_ms: {delay_ms}");
    for node in 0..processes.count() {
        loop {
            let log = processes.log(node);
            let last = log.lines().rfind(|line| line.contains(FAULTS_CHANGED)).unwrap_or_default();
            if last.contains(&wanted) {
                break;
            }
            if began.elapsed() > CHANGED_MAX {
                return Err(format!("n{} has not accepted {wanted}: {last}", node + 1).into());
            }
            sleep(POLL).await;
        }
    }
    Ok(())
}
