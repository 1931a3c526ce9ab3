//! What a leader knows about a shard without reading all its keys.

use crate::shard::tests::counted_disk::CountedDisk;
use crate::shard::tests::split::{Run, put};

use super::*;

/// One shard with 100 keys of equal size.
fn filled(engine: Arc<dyn Engine>) -> Run {
    let mut run = Run::new(engine);
    for number in 0..100 {
        let write = run.leader.create_write(put(key(number), b"value"));
        run.writes(REPLICA, write);
    }
    run
}

#[test]
fn the_search_for_expiring_keys_reads_no_other_keys() {
    let disk = Arc::new(CountedDisk::default());
    let run = filled(disk.clone());
    let reader = run.node.machines[&REPLICA].reader();

    disk.counts.engine_reads.store(0, Ordering::Relaxed);
    assert!(reader.expiring().unwrap().is_empty());
    assert_eq!(disk.counts.engine_reads.load(Ordering::Relaxed), 1, "one scan without a record");
}
