//! The cost of encryption: the same data is backed up to a directory and restored into a new cluster, with and without a key.

use std::path::Path;

use crate::Failed;
use crate::measure::requests::Data;
use crate::measure::turns::{Spread, Turns};
use crate::stores::Store;
use crate::stores::cluster::{Setup, timed};

const VALUE_BYTES: usize = 1_024;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// MiB of values
    #[arg(long, default_value_t = 200)]
    mib: u64,
    #[command(flatten)]
    turns: Turns,
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let source = Store::start_quorate("source", directory, &Setup::default()).await?;
    let data = Data { keys: ((args.mib << 20) / VALUE_BYTES as u64).max(1), value_bytes: VALUE_BYTES };
    data.fill(&source.routes().await?, 0..data.keys).await?;
    source.wait_at_rest().await?;
    let key_file = directory.join("backup.keys").display().to_string();
    timed(source.cluster()?.command(&["backup", "new-key", &key_file])).await?;
    let mut ways = [Vec::new(), vec!["--key-file", &key_file]];
    let results =
        args.turns.take(&mut ways, async |options, _| take_turn(&source, options, directory).await).await?;
    println!("| command | seconds: clear | encrypted | ratio |\n|---|---|---|---|");
    for (index, command) in ["backup create", "restore"].into_iter().enumerate() {
        let [clear, encrypted] =
            [0, 1].map(|way| results[way].iter().map(|turn| turn[index]).collect::<Vec<_>>());
        let ratio = Spread::of_ratios(&encrypted, &clear);
        println!(
            "| {command} | {:.2} | {:.2} | {ratio} |",
            Spread::of(clear).median,
            Spread::of(encrypted).median
        );
    }
    Ok(())
}

/// The seconds of a backup and of its restore.
async fn take_turn(source: &Store, options: &[&str], directory: &Path) -> Result<[f64; 2], Failed> {
    let place = tempfile::tempdir_in(directory)?;
    let path = place.path().join("backups").display().to_string();
    let backup =
        timed(source.cluster()?.command(&[&["backup", "create", &path, "--rate", "0"], options].concat()))
            .await?;
    let target = Store::start_quorate("target", place.path(), &Setup::default()).await?;
    let restore = timed(target.cluster()?.command(&[&["restore", &path], options].concat())).await?;
    target.remove()?;
    Ok([backup, restore].map(|time| time.as_secs_f64()))
}
