//! The commands that fill a new cluster: `restore` and `import`.

use std::path::Path;

use super::args::Args;
use super::report::{print, print_time};
use crate::Failed;
use crate::measure::records::write_records;
use crate::measure::requests::Data;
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

pub(super) async fn import(engine: &str, args: &Args, directory: &Path) -> Result<(), Failed> {
    let file = directory.join("import.jsonl");
    write_records(&file, Data { keys: args.import_keys, ..args.data() })?;
    let store = args.start(engine, directory).await?;
    let time = timed(store.cluster()?.command(&["import", &file.display().to_string()])).await?;
    print(&store, "keys imported per second", (args.import_keys as f64 / time.as_secs_f64()).round());
    store.remove()
}
