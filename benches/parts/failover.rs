//! The time without writes after `kill -9` of the leader.
//!
//! Both stores get calls at a surviving node. The client abandons each call after a short time, since etcd answers a put that
//! it has forwarded to the dead leader only after seconds.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::Failed;
use crate::client::Client;
use crate::measure::requests::Data;
use crate::measure::turns::{Spread, Turns};
use crate::stores::Store;
use crate::stores::cluster::Setup;

const ATTEMPT: Duration = Duration::from_millis(50);
const FAILOVER_MAX: Duration = Duration::from_secs(60);
/// Placement needs this time to learn the leader after the last turn.
const SETTLING: Duration = Duration::from_secs(3);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The etcd program; without it, etcd is left out
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    #[command(flatten)]
    turns: Turns,
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let setup = Setup::default();
    let mut stores = vec![Store::start_quorate("Quorate", directory, &setup).await?];
    stores.extend(Store::maybe_start_etcd(args.etcd.as_deref(), directory, setup.nodes).await?);
    let results = args.turns.take(&mut stores, async |store, _| lose_leader(store).await).await?;

    println!("| store | seconds without a put |\n|---|---|");
    for (store, seconds) in stores.iter().zip(results) {
        println!("| {} | {} |", store.name, Spread::of(seconds));
    }
    Ok(())
}

/// Returns the seconds until the next put has succeeded.
async fn lose_leader(store: &mut Store) -> Result<f64, Failed> {
    sleep(SETTLING).await;
    let key = Data::key(0);
    let routes = store.routes().await?;
    let leader = routes.leader_of(&key);
    let survivor = &routes.addresses[(leader + 1) % routes.addresses.len()];
    let mut client = Client::open(routes.api, survivor, None).await?;
    client.put(key.clone(), "1".into()).await?;

    let began = Instant::now();
    store.kill(leader)?;
    while !try_put(&mut client).await {
        if began.elapsed() > FAILOVER_MAX {
            return Err(format!("{} has stored nothing for {FAILOVER_MAX:?}", store.name).into());
        }
    }
    let seconds = began.elapsed().as_secs_f64();

    store.start_node(leader, &key).await?;
    Ok(seconds)
}

/// Returns whether the put has succeeded. Otherwise it takes the whole time of an attempt.
async fn try_put(client: &mut Client) -> bool {
    let end = Instant::now() + ATTEMPT;
    if let Ok(Ok(_)) = timeout_at(end, client.put(Data::key(0), "1".into())).await {
        return true;
    }
    sleep_until(end).await;
    false
}
