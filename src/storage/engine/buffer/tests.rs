//! Tests of the buffer that need its private parts.

use crate::engine::MemoryEngine;

use super::*;

/// An engine whose changes take long: it records which calls are being monitored meanwhile.
#[derive(Default)]
struct SlowEngine {
    engine: MemoryEngine,
    calls: OnceLock<Arc<Calls>>,
    monitored: Mutex<Vec<&'static str>>,
}

impl Engine for SlowEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.engine.get(key)
    }

    fn scan<'a>(
        &'a self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + Send + 'a> {
        self.engine.scan(start, end, reverse)
    }

    fn write(&self, batch: Batch) -> Result<(), EngineError> {
        self.monitored
            .lock()
            .unwrap()
            .extend(self.calls.get().into_iter().flat_map(|calls| calls.in_progress()));
        self.engine.write(batch)
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.engine.flush()
    }
}

/// A call that lasts too long ends the node, and the insertion of many layers can take minutes.
#[test]
fn a_flush_is_not_monitored_while_it_inserts_layers() {
    let directory = tempfile::tempdir().unwrap();
    let below = Arc::new(SlowEngine::default());
    let buffer =
        BufferedEngine::open(below.clone(), Arc::new(DiskFiles), directory.path(), &Options::default())
            .unwrap();
    below.calls.set(Arc::clone(&buffer.calls)).unwrap();
    for number in 0..=LAYERS_MAX {
        let mut batch = Batch::default();
        batch.put(vec![number as u8], Vec::new());
        buffer.write(batch).unwrap();
        buffer.flush().unwrap();
    }
    assert_eq!(buffer.frozen_count(), 1, "the others are inserted");
    assert_eq!(*below.monitored.lock().unwrap(), [""; 0]);
}

/// A write to a full buffer waits for a whole insertion, which takes many seconds on a busy node.
#[test]
fn short_batches_do_not_fill_the_buffer() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options { bytes: 1024 * 1024, ..Options::default() };
    let below = Arc::new(MemoryEngine::new());
    let buffer = BufferedEngine::open(below, Arc::new(DiskFiles), directory.path(), &options).unwrap();

    for number in 0..30_000_u32 {
        let mut batch = Batch::default();
        batch.put([&[0x20], &number.to_be_bytes()[..]].concat(), vec![0; 100]);
        buffer.write(batch).unwrap();
        buffer.store_up_to(buffer.last_frozen()).unwrap();

        assert!(buffer.layers().bytes() < options.bytes, "full after {number} batches");
    }
}

/// A wait for the end of an insertion would outlast the deadlines of large writes.
#[test]
fn large_writes_that_wait_while_the_engine_is_behind_never_wait_long_and_insert_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let options = Options { bytes: 8 * 1024 * 1024, ..Options::default() };
    let below = Arc::new(MemoryEngine::new());
    let buffer = BufferedEngine::open(below, Arc::new(DiskFiles), directory.path(), &options).unwrap();

    let mut longest_wait = 0;
    for round in 0..400_u32 {
        let wait = (0..).take_while(|_| buffer.is_behind() && buffer.work_off().is_ok()).count();
        longest_wait = longest_wait.max(wait);

        let mut batch = Batch::default();
        (0..250).for_each(|key| batch.put([&[0x20, key], &round.to_be_bytes()[..]].concat(), vec![0; 100]));
        buffer.write(batch).unwrap();
    }

    assert!((1..=4).contains(&longest_wait), "a write has waited for {longest_wait} portions");
    assert_eq!(buffer.paced_changes.load(Ordering::Relaxed), 0);
}
