//! Tests of the engine on disk, many of them with damaged files.

use std::os::unix::fs::FileExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};

use quorate_base::codec::ordered;
use quorate_base::types::key::KEY_BYTES_MAX;

use super::*;
use crate::engine::format::{HEADER_BYTES, Segment};
use crate::engine::inspect;
use crate::engine::sled::open::{
    FORMER_SEGMENT_BYTES, SEGMENT_BYTES, drop_cached_pages, segment_bytes, sync_files,
};

fn open(directory: &Path) -> Result<SledEngine, OpenError> {
    let options = Options { cache_bytes: 1024 * 1024 };
    SledEngine::open(directory, &options)
}

fn put(engine: &SledEngine, key: &[u8], value: Vec<u8>) {
    let mut batch = Batch::default();
    batch.put(key.to_vec(), value);
    engine.write(batch).unwrap();
}

#[test]
fn every_flush_of_changes_calls_fdatasync() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path()).unwrap();
    for round in 0..5 {
        put(&engine, b"key", vec![round]);
        let before = system::barriers();
        engine.flush().unwrap();
        assert!(system::barriers() > before);
    }
}

/// Applications invert timestamps in keys to get the newest first, so these keys have many `ff` bytes.
/// Without the encoding of the layout, such keys make sled's reverse scan panic.
#[test]
fn a_reverse_scan_of_keys_with_many_ff_bytes_returns_all_keys_in_reverse() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path()).unwrap();
    for batch in 0..100u64 {
        let mut changes = Batch::default();
        for number in batch * 100..(batch + 1) * 100 {
            let mut user_key = format!("t{:04}", number / 500).into_bytes();
            user_key.extend_from_slice(&(u64::MAX - 1_700_000_000 - number).to_be_bytes());
            let mut key = Vec::new();
            ordered::put_bytes(&mut key, &user_key);
            changes.put(key, vec![7; 64]);
        }
        engine.write(changes).unwrap();
    }
    let scan = |reverse| {
        let pairs = engine.scan(b"t", b"u", reverse);
        pairs.map(|pair| pair.unwrap().0).collect::<Vec<_>>()
    };
    let (forward, mut backward) = (scan(false), scan(true));
    backward.reverse();
    assert_eq!(forward.len(), 10_000);
    assert!(forward == backward);
}

#[test]
fn reserved_space_does_not_change_the_file_length_and_is_released_at_the_next_start() {
    const WANTED: u64 = 16 * 1024 * 1024;
    if !can_reserve_space() {
        // The test runner would capture the output of `eprintln!`.
        let line = "\n!!! SKIPPED reserved space: the file system of temporary files cannot reserve any\n";
        return io::Write::write_all(&mut io::stderr(), line.as_bytes()).unwrap();
    }

    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path()).unwrap();
    let length = || fs::metadata(directory.path().join("db")).unwrap().len();
    let before = length();
    let first = engine.set_aside(WANTED);
    assert!(first >= WANTED, "{first}");
    assert_eq!(length(), before);
    for number in 0..20u8 {
        put(&engine, &[number], vec![number; 64 * 1024]);
    }
    engine.flush().unwrap();
    assert!(engine.set_aside(WANTED) >= WANTED);
    assert!(length() < before + WANTED);
    drop(engine);
    let engine = open(directory.path()).unwrap();
    assert!(engine.set_aside(0) < WANTED);
    assert_eq!(engine.get(&[7]).unwrap(), Some(vec![7; 64 * 1024]));
}

/// ZFS reports success, but reserves nothing.
fn can_reserve_space() -> bool {
    const BYTES: u64 = 1024 * 1024;
    let file = tempfile::tempfile().unwrap();
    match fallocate(&file, FallocateFlags::KEEP_SIZE, 0, BYTES) {
        Ok(()) => file.metadata().unwrap().blocks() * BLOCK_BYTES >= BYTES,
        Err(rustix::io::Errno::OPNOTSUPP) => false,
        Err(error) => panic!("reserve space: {error}"),
    }
}

#[test]
fn a_closed_engine_can_be_opened_again_at_once() {
    let directory = tempfile::tempdir().unwrap();
    for round in 0..20u8 {
        let engine = open(directory.path()).unwrap();
        assert_eq!(engine.get(b"round").unwrap().unwrap_or_default(), vec![7; usize::from(round)]);
        put(&engine, b"round", vec![7; usize::from(round) + 1]);
        engine.flush().unwrap();
    }
}

#[test]
fn an_incomplete_snapshot_of_sled_is_removed() {
    let directory = tempfile::tempdir().unwrap();
    drop(open(directory.path()).unwrap());
    let leftover = directory.path().join("snap.0000000000000042.generating");
    fs::write(&leftover, b"half").unwrap();
    open(directory.path()).unwrap();
    assert!(!leftover.exists());
}

#[test]
fn damage_is_a_typed_error_that_names_the_directory_and_the_remedy() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path()).unwrap();
    for number in 0..100u32 {
        put(&engine, &number.to_be_bytes(), vec![1; 200]);
    }
    engine.flush().unwrap();
    drop(engine);
    for file in fs::read_dir(directory.path()).unwrap() {
        let file = file.unwrap().path();
        if !file.is_file() {
            continue;
        }
        let whole = fs::read(&file).unwrap();
        let flipped: Vec<u8> = whole.iter().map(|byte| byte ^ 0x55).collect();
        fs::write(&file, flipped).unwrap();
        check_damaged(directory.path(), &file, whole.is_empty());
        fs::write(&file, whole).unwrap();
    }
}

fn check_damaged(directory: &Path, file: &Path, is_empty: bool) {
    let text = match open(directory) {
        Ok(_) if is_empty => return,
        Err(error @ OpenError::Damaged { .. }) => error.to_string(),
        Err(error) => panic!("{error}"),
        Ok(_) => panic!("the engine was opened although {} is damaged", file.display()),
    };
    assert!(text.contains(&*directory.to_string_lossy()), "{text}");
    assert!(text.contains("move the node's data directory away"), "{text}");
}

const KEYS: u32 = 3_000;

/// The value of a key after a round of writes.
fn value_of(number: u32, round: u32) -> Vec<u8> {
    let mut value = vec![(number % 251) as u8; 900];
    value[..4].copy_from_slice(&round.to_be_bytes());
    value
}

/// Creates an engine with several segments of keys that were written repeatedly. sled will read its log when
/// it opens the copy of these files, as after a kill.
fn create_rewritten(directory: &Path) {
    // An engine with short segments fills many of them in a short time.
    create_former(directory);
    let engine = open(directory).unwrap();
    for round in 0..4 {
        for first in (0..KEYS).step_by(100) {
            let mut batch = Batch::default();
            for number in first..first + 100 {
                let number = number * 7 % KEYS;
                batch.put(number.to_be_bytes().to_vec(), value_of(number, round));
            }
            engine.write(batch).unwrap();
        }
        engine.flush().unwrap();
    }
}

fn copy_files(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    fs::create_dir(to).unwrap();
    for file in fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        if file.path().is_file() {
            fs::copy(file.path(), to.join(file.file_name())).unwrap();
        }
    }
}

/// Whether sled opens the files and returns a value that was replaced before the last flush.
fn sled_serves_old_values(directory: &Path) -> bool {
    let config = sled::Config::new().path(directory);
    let config = config.segment_size(FORMER_SEGMENT_BYTES).flush_every_ms(None);
    let serves = || {
        let Ok(database) = config.open() else {
            return false;
        };
        let is_old = |number: u32| {
            let value = database.get(number.to_be_bytes());
            value.is_ok_and(|value| value.is_none_or(|value| *value != value_of(number, 3)[..]))
        };
        (0..KEYS).any(is_old)
    };
    catch_unwind(AssertUnwindSafe(serves)).unwrap_or(false)
}

#[test]
fn the_engine_serves_no_old_values_after_a_bit_flip() {
    let home = tempfile::tempdir().unwrap();
    let (base, copy) = (home.path().join("base"), home.path().join("copy"));
    create_rewritten(&base);
    let length = fs::metadata(base.join("db")).unwrap().len();
    let (mut rejected, mut located, mut harmful) = (0, 0, 0);
    for trial in 0..12 {
        copy_files(&base, &copy);
        let at = length * trial / 12 + 1_234;
        let mut bytes = fs::read(copy.join("db")).unwrap();
        bytes[at as usize] ^= 4;
        fs::write(copy.join("db"), &bytes).unwrap();
        let opened = open(&copy);
        let is_rejected = opened.is_err();
        match opened {
            Err(OpenError::Damaged { reason, .. }) => {
                rejected += 1;
                located += u32::from(reason.contains("at offset"));
            }
            Err(error) => panic!("{error}"),
            Ok(engine) => (0..KEYS).for_each(|number| {
                let value = engine.get(&number.to_be_bytes());
                assert!(
                    value.is_err() || value.unwrap() == Some(value_of(number, 3)),
                    "key {number} after a flip at {at}"
                );
            }),
        }
        copy_files(&base, &copy);
        fs::write(copy.join("db"), &bytes).unwrap();
        let is_harmful = sled_serves_old_values(&copy);
        assert!(is_rejected || !is_harmful, "after a flip at {at}");
        harmful += u32::from(is_harmful);
    }
    // sled itself would have served old values.
    assert!(harmful >= 2, "harmful: {harmful}, rejected: {rejected}");
    // The inspection of the file finds damage if later segments confirm that the data was flushed, and if the
    // data is still needed. The flush count detects the rest.
    assert!(located * 2 >= rejected, "located: {located}, rejected: {rejected}");
}

/// After a power cut, the file has its content of the last flush and any subset of the pages written since.
#[test]
fn an_incomplete_write_after_a_power_cut_is_not_reported_as_damage() {
    let home = tempfile::tempdir().unwrap();
    let (base, copy) = (home.path().join("base"), home.path().join("copy"));
    let engine = open(&base).unwrap();
    let write = |round: u32, keys: std::ops::Range<u32>| {
        for number in keys {
            let mut batch = Batch::default();
            batch.put(number.to_be_bytes().to_vec(), value_of(number, round));
            engine.write(batch).unwrap();
        }
    };
    // This is enough for sled to free segments and use them again.
    for round in 0..24 {
        write(round, 0..1_000);
    }
    for round in 100..112 {
        engine.flush().unwrap();
        copy_files(&base, &copy);
        let flushed = fs::read(copy.join("db")).unwrap();
        write(round, 0..900);
        let later = fs::read(base.join("db")).unwrap();
        let flushed_since = flushed_by_sled(&later);
        for (number, page) in later.chunks(4096).enumerate() {
            let lost = (number as u32).wrapping_mul(2_654_435_761) >> 16;
            let at = number * 4096;
            if (lost + round).is_multiple_of(3) && !flushed_since(at) {
                let old = flushed.get(at..at + page.len()).unwrap_or_default();
                let mut old = old.to_vec();
                old.resize(page.len(), 0);
                put_at(&copy.join("db"), at, &old);
            } else {
                put_at(&copy.join("db"), at, page);
            }
        }
        let found = inspect::inspect(&copy, SEGMENT_BYTES).unwrap();
        assert_eq!(found.damage, [""; 0], "round {round}");
    }
}

/// Returns a function that checks whether a segment header confirms the flush of the page at an offset. sled
/// flushes each of its buffers, and writes such a header only after the flush.
fn flushed_by_sled(file: &[u8]) -> impl Fn(usize) -> bool {
    let of = |segment: &[u8]| match Segment::of(segment[..HEADER_BYTES].try_into().unwrap()) {
        Segment::Used { lsn, stable } => (lsn, stable),
        other => panic!("{other:?}"),
    };
    let segments: Vec<_> = file.chunks(SEGMENT_BYTES).map(of).collect();
    let stable = segments.iter().map(|(_, stable)| *stable).max().unwrap();
    move |at| segments[at / SEGMENT_BYTES].0 + ((at % SEGMENT_BYTES) as i64) < stable
}

fn put_at(file: &Path, at: usize, bytes: &[u8]) {
    let file = fs::File::options().write(true).open(file).unwrap();
    file.write_all_at(bytes, at as u64).unwrap();
}

#[test]
fn an_engine_that_lost_a_flush_is_not_opened() {
    let home = tempfile::tempdir().unwrap();
    let (base, copy) = (home.path().join("base"), home.path().join("copy"));
    let engine = open(&base).unwrap();
    put(&engine, b"key", vec![1]);
    engine.flush().unwrap();
    copy_files(&base, &copy);
    put(&engine, b"key", vec![2]);
    engine.flush().unwrap();
    drop(engine);
    fs::copy(base.join(flush_count::FILE), copy.join(flush_count::FILE)).unwrap();
    let error = open(&copy).err().unwrap().to_string();
    assert!(error.contains("flush 3") && error.contains("flush 2"), "{error}");
}

#[test]
fn an_engine_in_use_is_not_reported_as_damaged() {
    let directory = tempfile::tempdir().unwrap();
    let _first = open(directory.path()).unwrap();
    assert!(matches!(open(directory.path()), Err(OpenError::Io { .. })));
}

#[test]
fn a_blob_poisons_the_engine() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path()).unwrap();
    put(&engine, b"short", vec![1; 6_000]);
    engine.flush().unwrap();
    // This value is longer than a quarter of a segment, and the write flushes because of its length.
    let mut long = Batch::default();
    long.put(b"long".to_vec(), vec![1; SEGMENT_BYTES / 4 + 1]);
    assert!(engine.write(long).is_err());
    assert!(engine.get(b"short").is_err());
    assert!(engine.flush().is_err());
}

/// Keys of the maximum length. Their zeros are stored as two bytes each. The keys differ only at their ends,
/// so sled's index cannot shorten them.
fn long_keys(count: u32) -> impl Iterator<Item = Vec<u8>> {
    (0..count).map(|number| {
        let mut key = vec![0; KEY_BYTES_MAX - 4];
        key.extend(number.to_be_bytes());
        layout::newest(layout::Slot(1), &key)
    })
}

#[test]
fn the_longest_keys_do_not_cause_blobs() {
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path()).unwrap();
    for key in long_keys(4_000) {
        put(&engine, &key, vec![1]);
    }
    engine.flush().unwrap();
    drop(engine);
    let engine = open(directory.path()).unwrap();
    for key in long_keys(4_000) {
        assert_eq!(engine.get(&key).unwrap(), Some(vec![1]));
    }
}

/// Creates an engine like earlier versions did: with segments of half the length, and without a flush count.
fn create_former(directory: &Path) {
    fs::create_dir_all(directory).unwrap();
    let _file = DatabaseFile(fs::File::create(directory.join("db")).unwrap());
    let config = sled::Config::new().path(directory).use_compression(false);
    let config = config.segment_size(FORMER_SEGMENT_BYTES);
    let database = config.flush_every_ms(None).open().unwrap();
    database.insert(b"short", b"1").unwrap();
}

#[test]
fn an_engine_of_an_earlier_version_opens_with_and_without_blobs() {
    const KEYS: u32 = 4_000;
    let home = tempfile::tempdir().unwrap();
    let directory = home.path().join("engine");
    let blobs = |directory: &Path| fs::read_dir(directory.join(BLOBS)).unwrap().count();
    create_former(&directory);
    let engine = open(&directory).unwrap();
    assert_eq!(segment_bytes(&directory), FORMER_SEGMENT_BYTES);
    let failed = long_keys(KEYS).find_map(|key| {
        let mut batch = Batch::default();
        batch.put(key, vec![1]);
        engine.write(batch).err()
    });
    assert!(failed.unwrap().to_string().contains("restart the node"));
    drop(engine);
    assert!(blobs(&directory) > 0);

    let engine = open(&directory).unwrap();
    assert_eq!(segment_bytes(&directory), SEGMENT_BYTES);
    assert_eq!(engine.get(b"short").unwrap(), Some(b"1".to_vec()));
    for key in long_keys(KEYS) {
        put(&engine, &key, vec![2]);
    }
    engine.flush().unwrap();
    drop(engine);
    let engine = open(&directory).unwrap();
    assert!(long_keys(KEYS).all(|key| engine.get(&key).unwrap() == Some(vec![2])));
    assert_eq!(blobs(&directory), 0);
    assert_eq!(fs::read_dir(home.path()).unwrap().count(), 1);
}

/// After a failed sync, the page cache can have data that is not on the disk.
#[test]
fn a_start_reads_the_files_from_the_disk() {
    let directory = tempfile::tempdir().unwrap();
    for number in 0..20 {
        let path = directory.path().join(number.to_string());
        fs::write(&path, vec![1; 64 * 1024]).unwrap();
        let file = fs::File::open(&path).unwrap();
        file.sync_data().unwrap();
        assert!(drop_cached_pages(&file).unwrap(), "file {number} is still in the page cache");
    }
    assert_eq!(sync_files(directory.path()).unwrap(), 20);
}

#[test]
fn gets_read_little_more_than_their_pages_from_the_disk_also_after_a_long_scan() {
    let key = |number: u32| [&b"key"[..], &number.to_be_bytes()].concat();
    let directory = tempfile::tempdir().unwrap();
    let engine = open(directory.path()).unwrap();
    for first in (0..4_000).step_by(250) {
        let changes = (first..first + 250).map(|number| (key(number), Some(vec![7; 1_000]))).collect();
        engine.write_each(Batch { changes }).unwrap();
    }
    engine.flush().unwrap();
    drop(engine);

    let engine = open(directory.path()).unwrap();
    assert_eq!(engine.scan(&key(0), &key(100), false).count(), 100);
    sync_files(directory.path()).unwrap();

    let before = bytes_read_by_thread();
    for number in (200..4_000).step_by(200) {
        assert!(engine.get(&key(number)).unwrap().is_some());
    }
    let bytes_per_get = (bytes_read_by_thread() - before) / 19;
    assert!(bytes_per_get < 32 * 1024, "{bytes_per_get} bytes for a page of at most 16 values");
}

fn bytes_read_by_thread() -> u64 {
    let counts = fs::read_to_string("/proc/thread-self/io").unwrap();
    counts.lines().find_map(|line| line.strip_prefix("read_bytes: ")).unwrap().parse().unwrap()
}
