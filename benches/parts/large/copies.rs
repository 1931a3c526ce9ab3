//! A backup, and its restore into a new cluster.

use std::path::Path;

use super::args::Args;
use super::report::{print, print_time};
use crate::Failed;
use crate::stores::Store;
use crate::stores::cluster::timed;

pub(super) async fn back_up(store: &Store, backup: &str) -> Result<(), Failed> {
    print_time(store, "backup", timed(store.cluster()?.command(&["backup", "create", backup])).await?);
    Ok(())
}

pub(super) async fn restore(engine: &str, backup: &str, args: &Args, directory: &Path) -> Result<(), Failed> {
    let store = args.start(engine, directory).await?;
    let time = timed(store.cluster()?.command(&["restore", backup])).await?;
    print(&store, "keys restored per second", (args.keys as f64 / time.as_secs_f64()).round());
    store.remove()
}
