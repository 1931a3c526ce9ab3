//! A full disk ends a sorted run of fjall, and nothing else.

use std::fs;
use std::path::Path;

use quorate::engine::disk::Options;
use quorate::engine::fjall::FjallEngine;
use quorate::engine::{Batch, Engine, EngineError, Pair};

use crate::disks::Disks;
use crate::support::{self, until};

const MIB: u64 = 1024 * 1024;

/// So many MiB of pairs.
fn pairs(prefix: u8, mib: u32) -> Vec<Pair> {
    (0..mib * 1_024)
        .map(|number| ([&[prefix], &number.to_be_bytes()[..]].concat(), vec![prefix; 1_024]))
        .collect()
}

fn has(engine: &FjallEngine, prefix: u8) -> usize {
    engine.scan(&[prefix], &[prefix + 1], false).count() / 1_024
}

fn has_only_listed_tables(engine: &FjallEngine, directory: &Path) -> bool {
    fs::read_dir(directory.join("db/tables")).unwrap().count() == engine.table_counts().iter().sum::<usize>()
}

#[tokio::test]
async fn a_full_disk_ends_only_the_run() {
    // The disk fills during the run, and during the flush of the memtable before its end.
    for (free_mib, stored_mib) in [(1, 0), (4, 2)] {
        let directory = tempfile::tempdir().unwrap();
        let disks = match Disks::new(directory.path(), 1) {
            Ok(disks) => disks,
            Err(error) => return support::skip("full_disk", &format!("no disks: {error}")),
        };
        disks.resize(0, 64);
        let home = disks.path(0).join("engine");
        let engine = FjallEngine::open(&home, &Options::default()).unwrap();
        let changes = pairs(1, 8).into_iter().map(|(key, value)| (key, Some(value))).collect();
        engine.write(Batch { changes }).unwrap();
        until("the space is reserved", async || engine.set_aside(32 * MIB) >= 32 * MIB).await;
        disks.fill_up_to(0, free_mib);

        let written = engine.tables().unwrap().write_run(pairs(2, 2));
        assert!(matches!(written, Ok(()) | Err(EngineError::NoSpace)), "{written:?}");
        engine.flush().unwrap();
        assert!(engine.table_counts().iter().any(|count| *count > 0), "flushed pairs are lost");
        until("the files of a failed run are gone", async || has_only_listed_tables(&engine, &home)).await;

        drop(engine);
        let engine = FjallEngine::open(&home, &Options::default()).unwrap();
        assert_eq!(has(&engine, 1), 8, "flushed pairs are lost");
        assert_eq!((has(&engine, 2), written.is_ok()), (stored_mib, stored_mib > 0));
    }
}
