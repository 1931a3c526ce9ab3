//! A backup, and its restore into a new cluster.

use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use super::args::Args;
use super::report::print;
use crate::Failed;
use crate::measure::requests::Data;
use crate::stores::Store;
use crate::stores::cluster::timed;

pub(super) async fn back_up(store: &mut Store, backup: &Path) -> Result<(), Failed> {
    store.wait_idle().await?;
    let mut command = match store.etcd_mut() {
        Some(etcd) => etcd.command(&["snapshot", "save"])?,
        None => store.cluster()?.command(&["backup", "create"]),
    };
    command.arg(backup);

    let time = timed(command).await?;
    print(store, "backup", format!("{time:.1?}"));
    Ok(())
}

/// `name` is that of the store which has written the backup.
pub(super) async fn restore(name: &str, backup: &Path, args: &Args, directory: &Path) -> Result<(), Failed> {
    if let Some(program) = args.etcd.as_deref().filter(|_| name == "etcd") {
        return restore_etcd(program, backup, args, directory).await;
    }

    let store = args.start(name, directory).await?;
    let mut command = store.cluster()?.command(&["restore"]);
    command.arg(backup);
    print_restore(&store, args, timed(command).await?);
    store.remove()
}

/// etcd restores the data before its start, so the start counts too.
async fn restore_etcd(program: &Path, backup: &Path, args: &Args, directory: &Path) -> Result<(), Failed> {
    let began = Instant::now();
    let mut store = Store::start_etcd(program, directory, args.nodes.into(), Some(backup)).await?;
    let etcd = store.etcd_mut().expect("the store was started as etcd");
    for node in 0..args.nodes.into() {
        etcd.wait_for_key(node, &Data::key(args.keys - 1)).await?;
    }

    print_restore(&store, args, began.elapsed());
    store.remove()
}

fn print_restore(store: &Store, args: &Args, time: Duration) {
    let speed = args.keys as f64 / time.as_secs_f64();
    print(store, "restore", format!("{time:.1?}, {speed:.0} keys per second"));
}
