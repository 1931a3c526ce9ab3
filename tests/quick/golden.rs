//! Runs the transcripts in `tests/scripts` on the engine of a node, and in memory. A section consists of text, commands, `---`, and
//! one or more lines of output for each command. `UPDATE_GOLDEN=1` writes the actual output into the files,
//! for a person to review.

#![allow(clippy::unwrap_used)]

use crate::drawing;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use drawing::Drawing;
use quorate::codec::layout;
use quorate::codec::layout::{Family, KeyParts, Slot};
use quorate::engine::disk::Options;
use quorate::engine::{Batch, BufferedEngine, Engine, MemoryEngine, Overlay, buffer};
use quorate::error::Error;
use quorate::machine::{Applied, Membership, SnapshotSource, StateMachine};
use quorate::mvcc::version::{Content, Version};
use quorate::mvcc::write::Current;
use quorate::mvcc::{Author, Seen, gc, read};
use quorate::node::routing::routes::{Routes, Target};
use quorate::shard;
use quorate::shard::command::{Answer, Body, SplitOutcome};
use quorate::shard::merge_command::{Absorb, MergeOutcome, MergeStep, Prepare, Unfreeze};
use quorate::shard::quarantine::Quarantined;
use quorate::shard::row::{MergeRole, Row};
use quorate::shard::{Command, Seed, ShardMachine, ShardReader, Slots, command, merge, quarantine};
use quorate::types::log::{LogEntry, Payload};
use quorate::types::request::{KeyCondition, Mutation, ReadKind, Versioned, Write, WriteKind, WriteOutcome};
use quorate::types::shard::{Epoch, MergeAttempt, Replica, ShardDescriptor, Size};
use quorate::types::{GroupId, Key, KeyRange, NodeId, Position, ReplicaId, RequestId, ShardId, Timestamp};
use quorate::wire::request::{ConsistentSnapshot, Scan, ScanMoment};

/// So small that the scripts also fill it.
const BUFFER: buffer::Options =
    buffer::Options { bytes: 64 * 1024, merged_bytes: 64 * 1024, kept_files: 1_000 };

#[test]
fn engine_scripts() {
    run_all("engine", |store| Box::new(EngineScript { store }));
}

#[test]
fn mvcc_scripts() {
    run_all("mvcc", |store| Box::new(MvccScript { store }));
}

#[test]
fn shard_scripts() {
    run_all("shard", |store| Box::new(ShardScript::new(store)));
}

/// Restarts after a crash, and what a replica recovers from its log.
#[test]
fn recovery_scripts() {
    run_all("recovery", |store| Box::new(ShardScript::new(store)));
}

/// Uses no engine, so both runs are the same.
#[test]
fn routes_scripts() {
    run_all("routes", |_| Box::new(RoutesScript::default()));
}

/// Uses no engine either.
#[test]
fn placement_scripts() {
    run_all("placement", |_| Box::new(Drawing::default()));
}

/// Runs commands and returns the output of each.
trait Script {
    fn run(&mut self, command: &str) -> String;
}

impl Script for Drawing {
    fn run(&mut self, command: &str) -> String {
        self.answer(command)
    }
}

/// An engine that can be closed and opened again, with the data of its last flush.
struct Store {
    /// The directory of the engine on disk, and a copy of it from the last flush.
    directory: Option<tempfile::TempDir>,
    flushed: Option<tempfile::TempDir>,
    memory: Option<Arc<MemoryEngine>>,
    engine: Option<Arc<dyn Engine>>,
}

impl Store {
    fn memory() -> Store {
        let memory = Arc::new(MemoryEngine::new());
        Store { directory: None, flushed: None, memory: Some(memory.clone()), engine: Some(memory) }
    }

    /// The engine of a node.
    fn on_disk() -> Store {
        let directory = Some(tempfile::tempdir().unwrap());
        let mut store = Store { directory, flushed: None, memory: None, engine: None };
        store.reopen();
        store
    }

    fn engine(&self) -> &Arc<dyn Engine> {
        self.engine.as_ref().unwrap()
    }

    fn reopen(&mut self) {
        if let Some(directory) = &self.directory {
            self.engine = None;
            let below = Options { cache_bytes: 1024 * 1024 };
            let engine = BufferedEngine::on_disk(&directory.path().join("engine"), &below, &BUFFER).unwrap();
            self.engine = Some(Arc::new(engine));
        }
    }

    fn flush(&mut self) {
        self.engine().flush().unwrap();
        if let Some(directory) = &self.directory {
            let copy = tempfile::tempdir().unwrap();
            copy_files(directory.path(), copy.path());
            self.flushed = Some(copy);
        }
    }

    /// Returns to the last flush. No other reference to the engine may exist.
    fn crash(&mut self) {
        if let Some(memory) = &self.memory {
            return memory.crash(0);
        }
        self.engine = None;
        let left = self.flushed.as_ref().expect("the script runs `flush` before `crash`");
        let directory = tempfile::tempdir().unwrap();
        copy_files(left.path(), directory.path());
        self.directory = Some(directory);
        self.reopen();
    }
}

/// Copies a directory with its subdirectories.
fn copy_files(from: &Path, to: &Path) {
    for entry in fs::read_dir(from).unwrap() {
        let (path, copy) = (entry.as_ref().unwrap().path(), to.join(entry.unwrap().file_name()));
        match path.is_dir() {
            true => {
                fs::create_dir(&copy).unwrap();
                copy_files(&path, &copy);
            }
            false => drop(fs::copy(path, copy).unwrap()),
        }
    }
}

fn run_all(folder: &str, start: impl Fn(Store) -> Box<dyn Script>) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts").join(folder);
    let mut files: Vec<PathBuf> = fs::read_dir(&folder).unwrap().map(|file| file.unwrap().path()).collect();
    files.sort();
    assert!(!files.is_empty(), "no scripts in {}", folder.display());
    for file in files {
        let script = fs::read_to_string(&file).unwrap();
        assert!(!script.trim().is_empty(), "{} is empty", file.display());
        let on_memory = rewritten(&script, &mut *start(Store::memory()));
        let on_disk = rewritten(&script, &mut *start(Store::on_disk()));
        let name = file.display();
        same_lines(&on_memory, &on_disk, &format!("{name}: left is in memory, right is on disk"));
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            fs::write(&file, &on_memory).unwrap();
        } else {
            same_lines(&script, &on_memory, &format!("{name}: left is expected, right is actual"));
        }
    }
}

fn same_lines(left: &str, right: &str, what: &str) {
    for (number, (left, right)) in (1..).zip(left.lines().zip(right.lines())) {
        assert_eq!(left, right, "{what}, line {number}");
    }
    assert_eq!(left, right, "{what}");
}

/// The script with the actual output of its commands.
fn rewritten(script: &str, runner: &mut dyn Script) -> String {
    let sections = script.trim().split("\n\n").map(|section| {
        let mut out = String::new();
        let mut output = String::new();
        let given = section.lines().take_while(|line| *line != "---");
        for line in given {
            writeln!(out, "{line}").unwrap();
            if !line.starts_with('#') {
                writeln!(output, "{}", runner.run(line)).unwrap();
            }
        }
        if !output.is_empty() {
            write!(out, "---\n{output}").unwrap();
        }
        out
    });
    sections.collect::<Vec<_>>().join("\n")
}

fn text(bytes: &[u8]) -> String {
    match bytes {
        [] => "\"\"".to_owned(),
        [first, .., last] if bytes.len() > 40 => {
            let ends = [*first, *last].escape_ascii().to_string();
            format!("<{} bytes {ends}>", bytes.len())
        }
        short => short.escape_ascii().to_string(),
    }
}

/// `x*5000` is `x` repeated 5,000 times.
fn value(word: &str) -> Bytes {
    match word.split_once('*') {
        Some((repeated, times)) => repeated.repeat(times.parse().unwrap()).into(),
        None => word.to_owned().into(),
    }
}

fn key(word: &str) -> Key {
    value(word)
}

/// `7.2` is the third timestamp of millisecond 7.
fn timestamp(word: &str) -> Timestamp {
    let (wall_ms, counter) = word.split_once('.').unwrap_or((word, "0"));
    Timestamp::from_wall(wall_ms.parse().unwrap()).plus(counter.parse().unwrap())
}

/// `a..m`. Both bounds are optional.
fn range(word: &str) -> KeyRange {
    let (start, end) = word.split_once("..").unwrap();
    KeyRange { start: key(start), end: (!end.is_empty()).then(|| key(end)) }
}

fn versioned(versioned: &Versioned) -> String {
    format!("{}@{}", text(&versioned.value), versioned.version)
}

fn seen(seen: Seen) -> String {
    match seen {
        Seen::Absent => "absent".to_owned(),
        Seen::Present(found) => versioned(&found.into()),
    }
}

fn scan_page(scan_page: &read::ScanPage) -> String {
    let mut words: Vec<String> = scan_page
        .items
        .iter()
        .map(|item| format!("{}={}", text(&item.key), versioned(&item.versioned)))
        .collect();
    if let Some(rest) = &scan_page.rest {
        words.push(format!("rest {rest}"));
    }
    or_nothing(words.join(" "))
}

fn or_nothing(words: String) -> String {
    if words.is_empty() {
        return "nothing".to_owned();
    }
    words
}

/// All data in the slots, with one line for each user key and family.
fn dump(engine: &dyn Engine) -> String {
    let mut out = String::new();
    let (start, end) = (layout::in_other_slot(Slot(0), &[]), vec![0x11]);
    for pair in engine.scan(&start, &end, false) {
        let (engine_key, record) = pair.unwrap();
        let parts = KeyParts::of(&engine_key).unwrap();
        let what = match parts.family {
            Family::Newest | Family::History | Family::Ended => {
                let version = Version::decode(record.into()).unwrap();
                let content = match version.content {
                    Content::Value(value) => text(&value),
                    Content::Chunked { chunks, bytes } => {
                        format!("<{bytes} bytes in {chunks} chunks>")
                    }
                    Content::Tombstone => "tombstone".to_owned(),
                };
                format!("{content}@{}", version.author.timestamp)
            }
            Family::Chunk => continue,
            _ => format!("{} bytes", record.len()),
        };
        write!(out, " {:?}:{}={what}", parts.family, text(&parts.key)).unwrap();
    }
    or_nothing(out.trim().to_owned())
}

/// `put k v`, `delete k`, `batch put k v, delete k`, `get k`, `scan a..b [reverse]`, `flush`, `reopen`.
struct EngineScript {
    store: Store,
}

impl Script for EngineScript {
    fn run(&mut self, command: &str) -> String {
        let (name, rest) = command.split_once(' ').unwrap_or((command, ""));
        let engine = self.store.engine();
        match name {
            "put" | "delete" | "batch" => {
                let changes = command.strip_prefix("batch ").unwrap_or(command);
                let mut batch = Batch::default();
                for change in changes.split(", ") {
                    match *change.split(' ').collect::<Vec<_>>() {
                        ["put", engine_key, record] => batch.put(engine_key.into(), value(record).to_vec()),
                        ["delete", engine_key] => batch.delete(engine_key.into()),
                        _ => panic!("no such change: {change}"),
                    }
                }
                engine.write(batch).unwrap();
                "ok".to_owned()
            }
            "get" => match engine.get(rest.as_bytes()).unwrap() {
                Some(record) => text(&record),
                None => "absent".to_owned(),
            },
            "scan" => {
                let reverse = rest.ends_with(" reverse");
                let range = range(rest.trim_end_matches(" reverse"));
                let end = range.end.unwrap_or_else(|| Bytes::from_static(&[0xff]));
                let pairs = engine.scan(&range.start, &end, reverse);
                let words = pairs.map(|pair| {
                    let (engine_key, record) = pair.unwrap();
                    format!("{}={}", text(&engine_key), text(&record))
                });
                or_nothing(words.collect::<Vec<_>>().join(" "))
            }
            "flush" => {
                engine.flush().unwrap();
                "ok".to_owned()
            }
            "reopen" => {
                self.store.reopen();
                "ok".to_owned()
            }
            _ => panic!("no such command: {command}"),
        }
    }
}

/// `put k v TIMESTAMP`, `delete k TIMESTAMP`, `get k TIMESTAMP`, `scan a..b TIMESTAMP [keys] [reverse]
/// [limit=N] [bytes=N]`, `gc TIMESTAMP`, `dump`.
struct MvccScript {
    store: Store,
}

impl MvccScript {
    fn write(&self, name: &str, at: &str, content: Option<Bytes>) -> String {
        let engine = self.store.engine();
        let mut overlay = Overlay::new(&**engine);
        let key = key(name);
        let author =
            Author { timestamp: timestamp(at), command: timestamp(at), request: RequestId::new(1, [0; 10]) };
        let current = Current::of(&overlay, Slot(1), &key).unwrap();
        match content {
            Some(content) => current.put(&mut overlay, author, &content, None),
            None => current.delete(&mut overlay, author),
        }
        let batch = overlay.take_batch();
        let changes = batch.changes.len();
        let longest = batch.changes.iter().map(|(engine_key, record)| {
            let record = record.as_ref().map_or(0, Vec::len);
            engine_key.len() + record
        });
        assert!(longest.max().unwrap() <= layout::STORED_BYTES_MAX);
        engine.write(batch).unwrap();
        format!("{changes} changes")
    }

    fn scan(&self, words: &[&str]) -> String {
        let mut limits = read::Limits {
            keys_max: usize::MAX,
            bytes_max: usize::MAX,
            reverse: false,
            keys_only: false,
            looks_max: usize::MAX,
        };
        for word in &words[2..] {
            match word.split_once('=') {
                Some(("limit", limit)) => limits.keys_max = limit.parse().unwrap(),
                Some(("bytes", limit)) => limits.bytes_max = limit.parse().unwrap(),
                _ if *word == "reverse" => limits.reverse = true,
                _ if *word == "keys" => limits.keys_only = true,
                _ => panic!("no such word: {word}"),
            }
        }
        let engine = self.store.engine();
        let found = read::scan(&**engine, Slot(1), &range(words[0]), timestamp(words[1]), limits)
            .map(|(page, _)| page);
        scan_page(&found.unwrap())
    }
}

impl Script for MvccScript {
    fn run(&mut self, command: &str) -> String {
        let words: Vec<&str> = command.split(' ').collect();
        let engine = self.store.engine();
        match *words {
            ["put", name, content, at] => self.write(name, at, Some(value(content))),
            ["delete", name, at] => self.write(name, at, None),
            ["get", name, at] => seen(read::get(&**engine, Slot(1), &key(name), timestamp(at)).unwrap()),
            ["scan", ref words @ ..] => self.scan(words),
            ["gc", floor] => {
                let all = KeyRange::ALL;
                let collected =
                    gc::versions(&**engine, Slot(1), &all, timestamp(floor), None, 1_000).unwrap();
                let removed = collected.batch.changes.len();
                engine.write(collected.batch).unwrap();
                format!("{removed} removed")
            }
            ["dump"] => dump(&**engine),
            _ => panic!("no such command: {command}"),
        }
    }
}

/// The commands of scripts for shards:
///
/// - `retain HISTORY_MS WINDOW_MS` must come first. `at MS` sets the time.
/// - `write [timestamp:S] [term:N] [ceiling:S] [bounds:N]`, followed by writes separated by `|`, each with
///   `id:N@MS`, `if:k@S`, `if:k=v`, `if:k`, `put:k=v`, `del:k` or `range:a..b/LIMIT`.
/// - Other entries: `blank`, `membership MEMBERS`, `bad KIND`. MEMBERS is `1@1,2@2` for voters with their
///   nodes, followed by `+3@3` for learners, and `;` separates the two sets of a joint configuration.
/// - Reads: `get k [S]`, `scan a..b [S] [limit=N] [reverse] [keys]`.
/// - State: `gc`, `row`, `shard`, `dump`, `slots`.
/// - Snapshots: `snapshot`, `install [clearing]`, `abandon`.
/// - Splits and removal: `split k CHILD REPLICAS [conf:N] [bounds:N] [timestamp:S]`. `removed N` marks a
///   replica as removed from this node earlier. `destroy N` removes a replica, and `empty N` creates one
///   without data.
/// - Restarts: `reopen`, `flush`, `crash` to return to the last flush, and `replay [INDEX]` to apply the rest
///   of a replica's log.
/// - Merges, each with `[conf:N] [bounds:N] [timestamp:S]`: `prepare N [on REPLICAS]` begins the next attempt
///   (from 1 on) with the shard of replica N. `freeze ATTEMPT` returns what `absorb ATTEMPT [shard:N]` uses.
///   Without a freeze, `absorb` uses default values. `cancel ATTEMPT` and `unfreeze ATTEMPT` end an attempt.
///   `result ATTEMPT SHARD` prints the result that a replica reports, and `merge-state` its role in a
///   merge, the absorbed shards and its size. An absorbed replica is closed.
/// - `quarantine N` quarantines a replica.
///
/// At the start, replicas 1 and 2 of one shard exist on nodes 1 and 2, and both use the same engine. `on N`
/// selects another replica. `copy N` selects the replica that installs a snapshot.
struct ShardScript {
    store: Store,
    slots: Option<Arc<Slots>>,
    machines: BTreeMap<ReplicaId, ShardMachine>,
    /// Replicas that were removed from this node.
    removed: Arc<Mutex<BTreeSet<ReplicaId>>>,
    /// The entries that each replica has applied. They survive a crash.
    logs: BTreeMap<ReplicaId, Vec<LogEntry>>,
    on: ReplicaId,
    copy: ReplicaId,
    source: Option<(Box<dyn SnapshotSource>, u64)>,
    /// The merge attempts, with the answers to their freezes.
    attempts: Vec<(MergeAttempt, Option<Absorb>)>,
    wall_ms: u64,
    requests: u64,
}

fn replica(word: &str) -> Replica {
    let (id, node) = word.split_once('@').unwrap();
    Replica { id: ReplicaId(id.parse().unwrap()), node: NodeId(node.parse().unwrap()) }
}

fn replicas(words: &str) -> Vec<Replica> {
    words.split(',').map(replica).collect()
}

fn membership(words: &str) -> Membership {
    let (voters, learners) = words.split_once('+').unwrap_or((words, ""));
    let mut membership = Membership::default();
    for set in voters.split(';') {
        let set = Membership::of(&replicas(set));
        membership.voters.extend(set.voters);
        membership.nodes.extend(set.nodes);
    }
    if !learners.is_empty() {
        let learners = Membership::of(&replicas(learners));
        membership.nodes.extend(learners.nodes);
    }
    membership
}

fn members(membership: &[u8]) -> String {
    let membership = Membership::decode(membership).unwrap();
    let word = |id: &ReplicaId| format!("{}@{}", id.0, membership.nodes[id].0);
    let list = |ids: Vec<&ReplicaId>| ids.into_iter().map(word).collect::<Vec<_>>().join(",");
    let voters = membership.voters.iter();
    let sets: Vec<String> = voters.map(|set| list(set.iter().collect())).collect();
    let is_learner = |id: &&ReplicaId| !membership.voters.iter().any(|set| set.contains(*id));
    let learners = list(membership.nodes.keys().filter(is_learner).collect());
    let plus = if learners.is_empty() { "" } else { "+" };
    format!("{}{plus}{learners}", sets.join(";"))
}

fn descriptor(shard: &ShardDescriptor) -> String {
    let replicas = shard.replicas.iter();
    let words: Vec<String> = replicas.map(|replica| format!("{}@{}", replica.id.0, replica.node.0)).collect();
    let Epoch { conf, bounds } = shard.epoch;
    let (id, range) = (shard.id, &shard.range);
    format!("{id} {range} epoch {conf}.{bounds} on {}", words.join(","))
}

fn split_outcome(outcome: &SplitOutcome) -> String {
    match outcome {
        SplitOutcome::Done { left, right } => {
            format!("{} | {}", descriptor(left), descriptor(right))
        }
        SplitOutcome::Stale { current } => format!("stale, now {}", descriptor(current)),
        SplitOutcome::Refused { reason } => format!("refused: {reason}"),
        other => format!("{other:?}"),
    }
}

fn merge_outcome(outcome: &MergeOutcome) -> String {
    match outcome {
        MergeOutcome::Prepared { attempt } => attempt_of(attempt),
        MergeOutcome::Frozen { right, position, above } => {
            let right = descriptor(right);
            format!("{right} frozen at {position}, later writes must be above {above}")
        }
        MergeOutcome::Absorbed { left } => descriptor(left),
        MergeOutcome::Stale { current } => format!("stale, now {}", descriptor(current)),
        MergeOutcome::Refused { reason } => format!("refused: {reason}"),
        other => format!("{other:?}"),
    }
}

/// Overrides fields of the leader's header with these words.
fn with_words(mut header: command::Header, words: &[&str]) -> command::Header {
    for word in words {
        match word.split_once(':').unwrap() {
            ("timestamp", word) => header.timestamp = timestamp(word),
            ("ceiling", word) => header.ceiling = timestamp(word),
            ("conf", word) => header.epoch.conf = word.parse().unwrap(),
            ("bounds", word) => header.epoch.bounds = word.parse().unwrap(),
            _ => panic!("no such word: {word}"),
        }
    }
    header
}

fn attempt_of(attempt: &MergeAttempt) -> String {
    let MergeAttempt { bounds, prepared, left } = attempt;
    format!("{left} prepared at {prepared}, bounds epoch {bounds}")
}

fn merge_role(row: &Row) -> String {
    match &row.merge.role {
        MergeRole::Idle => "no merge".to_owned(),
        MergeRole::Left(prepared) => {
            let (right, attempt) = (prepared.right, attempt_of(&prepared.attempt));
            format!("left shard of a merge with {right} ({attempt})")
        }
        MergeRole::Right(frozen) => {
            let (position, attempt) = (frozen.position, attempt_of(&frozen.attempt));
            format!("frozen at {position} ({attempt})")
        }
    }
}

impl ShardScript {
    fn new(store: Store) -> ShardScript {
        ShardScript {
            store,
            slots: None,
            machines: BTreeMap::new(),
            removed: Arc::default(),
            logs: BTreeMap::new(),
            on: ReplicaId(1),
            copy: ReplicaId(2),
            source: None,
            attempts: Vec::new(),
            wall_ms: 0,
            requests: 1000,
        }
    }

    fn machine(&mut self) -> &mut ShardMachine {
        let machine = self.machines.get_mut(&self.on);
        machine.expect("the script begins with `retain` and selects an existing replica")
    }

    fn copy(&mut self) -> &mut ShardMachine {
        self.machines.get_mut(&self.copy).unwrap()
    }

    fn begin(&mut self, history_retention_ms: u64, retry_window_ms: u64) -> String {
        let slots = Slots::open(self.store.engine().clone()).unwrap();
        let replicas = replicas("1@1,2@2");
        for replica in &replicas {
            let descriptor = ShardDescriptor {
                id: ShardId(1),
                range: KeyRange::ALL,
                epoch: Epoch { conf: 1, bounds: 1 },
                replicas: replicas.clone(),
            };
            let begins = Some(Position { term: 1, index: 1 });
            let applied = Applied {
                position: begins,
                membership_position: begins,
                membership: Membership::of(&replicas).encode(),
            };
            let seed = Seed { history_retention_ms, retry_window_ms, ..Seed::new(descriptor, applied) };
            assert!(shard::seed(self.store.engine(), &slots, replica.id, seed).unwrap());
        }
        self.slots = Some(slots);
        self.open_all();
        "ok".to_owned()
    }

    fn open_all(&mut self) {
        for replica in shard::replicas(&**self.store.engine()).unwrap() {
            self.open(replica);
        }
    }

    fn open(&mut self, replica: ReplicaId) {
        let (engine, slots) = (self.store.engine().clone(), self.slots.clone().unwrap());
        let removed = self.removed.clone();
        let is_removed = Arc::new(move |replica| removed.lock().unwrap().contains(&replica));
        let machine = ShardMachine::open(engine, slots, replica, is_removed).unwrap();
        self.machines.insert(replica, machine.unwrap());
    }

    fn apply(&mut self, term: Option<u64>, payload: Payload) -> Result<Bytes, String> {
        let last = self.machine().applied().position.unwrap();
        let position = Position { term: term.unwrap_or(last.term), index: last.index + 1 };
        let entry = LogEntry { position, payload };
        self.logs.entry(self.on).or_default().push(entry.clone());
        let answers = self.machine().apply(&[entry]);
        let answers = answers.map_err(|error| error.to_string())?;
        match self.machine().take_prerequisite() {
            Some(need) => Err(format!("needs {need}")),
            None => Ok(answers[0].clone()),
        }
    }

    /// A removed or absorbed replica is closed.
    fn drop_removed(&mut self, replica: ReplicaId) -> String {
        let machine = self.machines.get_mut(&replica).unwrap();
        let mut out = String::new();
        for removed in machine.take_removed() {
            self.machines.remove(&removed);
            write!(out, ", removed {removed}").unwrap();
        }
        out
    }

    fn header(&mut self) -> command::Header {
        let wall_ms = self.wall_ms;
        let row = self.machine().reader().row();
        let last = row.last_timestamp;
        command::Header {
            timestamp: last.plus(1).max(Timestamp::from_wall(wall_ms)),
            ceiling: Timestamp::ZERO,
            epoch: row.descriptor.epoch,
        }
    }

    fn header_with(&mut self, words: &[&str]) -> command::Header {
        let header = self.header();
        with_words(header, words)
    }

    fn merge(&mut self, step: MergeStep, words: &[&str]) -> Result<MergeOutcome, String> {
        let mut header = self.header();
        // The leader has received the timestamps and the closed timestamp of the right shard.
        if let MergeStep::Absorb(absorb) = &step {
            header.timestamp = header.timestamp.max(absorb.above.plus(1));
        }
        let header = with_words(header, words);
        let body = Body::Merge(step);
        let answer = self.apply(None, Payload::Command(Command { header, body }.encode()))?;
        match Answer::decode(&answer).unwrap() {
            Answer::Merge(outcome) => Ok(outcome),
            other => panic!("unexpected answer to a merge step: {other:?}"),
        }
    }

    fn merged(&mut self, step: MergeStep, words: &[&str]) -> String {
        let outcome = match self.merge(step, words) {
            Ok(outcome) => outcome,
            Err(error) => return error,
        };
        let on = self.on;
        format!("{}{}", merge_outcome(&outcome), self.drop_removed(on))
    }

    fn prepare(&mut self, right: &str, words: &[&str]) -> String {
        let row = self.machines[&numbered(right)].reader().row();
        let mut right = row.descriptor.clone();
        let words = match words {
            ["on", nodes, rest @ ..] => {
                right.replicas = replicas(nodes);
                rest
            }
            words => words,
        };
        let removable = Vec::new();
        let outcome = self.merge(MergeStep::Prepare(Prepare { right, removable }), words);
        match outcome {
            Ok(MergeOutcome::Prepared { attempt }) => {
                self.attempts.push((attempt, None));
                format!("attempt {}: {}", self.attempts.len(), attempt_of(&attempt))
            }
            Ok(outcome) => merge_outcome(&outcome),
            Err(error) => error,
        }
    }

    fn attempt(&mut self, number: &str) -> &mut (MergeAttempt, Option<Absorb>) {
        let number: usize = number.parse().unwrap();
        &mut self.attempts[number - 1]
    }

    fn freeze(&mut self, number: &str, words: &[&str]) -> String {
        let attempt = self.attempt(number).0;
        let outcome = self.merge(MergeStep::Freeze(attempt), words);
        if let Ok(MergeOutcome::Frozen { right, position, above }) = &outcome {
            self.attempt(number).1 =
                Some(Absorb { attempt, right: right.clone(), frozen: *position, above: *above });
        }
        outcome.map_or_else(|error| error, |outcome| merge_outcome(&outcome))
    }

    fn absorb(&mut self, number: &str, words: &[&str]) -> String {
        let (attempt, frozen) = self.attempt(number).clone();
        let (shard, words) = match words {
            [first, rest @ ..] if first.starts_with("shard:") => (Some(&first[6..]), rest),
            words => (None, words),
        };
        let mut absorb = frozen.unwrap_or_else(|| Absorb {
            attempt,
            right: self.machine().reader().descriptor(),
            frozen: Position { term: 1, index: 1 },
            above: Timestamp::ZERO,
        });
        if let Some(shard) = shard {
            absorb.right.id = ShardId(shard.parse().unwrap());
        }
        self.merged(MergeStep::Absorb(absorb), words)
    }

    fn unfreeze(&mut self, number: &str, words: &[&str]) -> String {
        let attempt = self.attempt(number).0;
        let settled = attempt.prepared;
        self.merged(MergeStep::Unfreeze(Unfreeze { attempt, settled }), words)
    }

    fn merge_result(&mut self, number: &str, shard: &str) -> String {
        let attempt = self.attempt(number).0;
        let row = self.machine().reader().row();
        let result = merge::attempt_result(&row, &attempt, ShardId(shard.parse().unwrap()));
        format!("{result:?}")
    }

    fn quarantine(&mut self, replica: ReplicaId) -> String {
        let shard = self.machines[&replica].reader().descriptor().id;
        let quarantined = Quarantined { replica, shard };
        quarantine::mark(&**self.store.engine(), quarantined).unwrap();
        "ok".to_owned()
    }

    fn split(&mut self, at: &str, child: &str, replicas_of_child: &str, words: &[&str]) -> String {
        let header = self.header_with(words);
        let body = Body::Split(command::Split {
            at: key(at),
            child: ShardId(child.parse().unwrap()),
            left: Size::default(),
            replicas: replicas(replicas_of_child),
        });
        let payload = Payload::Command(Command { header, body }.encode());
        let answer = match self.apply(None, payload) {
            Ok(answer) => Answer::decode(&answer).unwrap(),
            Err(error) => return error,
        };
        let Answer::Split(outcome) = answer else { panic!("unexpected answer to a split") };
        let created = self.machine().take_created();
        let mut out = split_outcome(&outcome);
        for replica in created {
            self.open(replica);
            write!(out, ", created {replica}").unwrap();
        }
        out
    }

    fn destroy(&mut self, replica: ReplicaId) -> String {
        let reader = self.machines.remove(&replica).map(|machine| machine.reader());
        let engine = self.store.engine();
        for _ in 0..2 {
            shard::destroy(engine, self.slots.as_ref().unwrap(), replica).unwrap();
        }
        let get = |reader: ShardReader| reader.get(&reader.descriptor().range.start, None);
        match reader.map(get) {
            Some(Err(error)) => error.to_string(),
            Some(Ok(found)) => panic!("a destroyed replica returned data: {found:?}"),
            None => "no such replica".to_owned(),
        }
    }

    /// Creates a replica of the current shard without data.
    fn empty(&mut self, replica: ReplicaId) -> String {
        let descriptor = self.machine().reader().descriptor();
        let (engine, slots) = (self.store.engine(), self.slots.as_ref().unwrap());
        let is_new = shard::empty(engine, slots, replica, descriptor).unwrap();
        if !is_new {
            return "exists already".to_owned();
        }
        self.open(replica);
        "created".to_owned()
    }

    fn shard(&mut self) -> String {
        let row = self.machine().reader().row();
        let slot_ranges = row.slot_ranges.iter();
        let slot_ranges = slot_ranges.map(|part| format!("slot {} {}", part.slot.0, part.range));
        let slot_ranges = slot_ranges.collect::<Vec<_>>().join(" and ");
        let origin = row.split_origin.map_or("without parent".to_owned(), |origin| {
            format!("split from {} {} at {}", origin.parent, origin.replica, origin.position)
        });
        format!("{} in {slot_ranges} {origin}", descriptor(&row.descriptor))
    }

    fn merge_state(&mut self) -> String {
        let row = self.machine().reader().row();
        let absorbed = row.merge.absorbed.iter().map(ShardId::to_string);
        let absorbed = or_nothing(absorbed.collect::<Vec<_>>().join(" "));
        let Size { keys, bytes } = row.size;
        format!("{}; absorbed: {absorbed}; keys: {keys}, bytes: {bytes}", merge_role(&row))
    }

    fn write(&mut self, words: &str) -> String {
        let mut term = None;
        let mut header = self.header();
        let mut writes = Vec::new();
        for words in words.split(" | ") {
            self.requests += 1;
            let mut write = WriteWords::new(self.requests, self.wall_ms.saturating_sub(1));
            for word in words.split(' ') {
                match word.split_once(':').unwrap() {
                    ("timestamp", word) => header.timestamp = timestamp(word),
                    ("term", word) => term = Some(word.parse().unwrap()),
                    ("ceiling", word) => header.ceiling = timestamp(word),
                    ("bounds", word) => header.epoch.bounds = word.parse().unwrap(),
                    (kind, word) => write.take(kind, word),
                }
            }
            writes.push(write.write());
        }
        let body = Body::Writes(writes);
        let bytes = Command { header, body }.encode();
        match self.apply(term, Payload::Command(bytes)) {
            Ok(answer) => match Answer::decode(&answer).unwrap() {
                Answer::Writes(outcomes) => outcomes.iter().map(outcome).collect::<Vec<_>>().join(" | "),
                other => panic!("unexpected answer to writes: {other:?}"),
            },
            Err(error) => error,
        }
    }

    fn scan(&mut self, words: &[&str]) -> String {
        let mut scan = Scan {
            range: range(words[0]),
            keys_max: u32::MAX,
            bytes_max: u32::MAX,
            reverse: false,
            keys_only: false,
            read: ReadKind::Linearizable,
            snapshot: None,
            moment: ScanMoment::PerShard,
            skips_etcd: false,
        };
        for word in &words[1..] {
            match word.split_once('=') {
                Some(("limit", limit)) => scan.keys_max = limit.parse().unwrap(),
                _ if *word == "reverse" => scan.reverse = true,
                _ if *word == "keys" => scan.keys_only = true,
                _ => scan.snapshot = Some(ConsistentSnapshot::at(timestamp(word))),
            }
        }
        match self.machine().reader().scan(&scan) {
            Ok(found) => format!("{} as of {}", scan_page(&found.value), found.as_of),
            Err(error) => error.to_string(),
        }
    }

    fn get(&mut self, name: &str, at: Option<&str>) -> String {
        match self.machine().reader().get(&key(name), at.map(timestamp)) {
            Ok(found) => seen(found.value),
            Err(error) => error.to_string(),
        }
    }

    /// With `clears`, data that is no longer needed is deleted after each chunk with keys.
    fn install(&mut self, clears: bool) -> String {
        let (mut source, hash) = self.source.take().expect("the script runs `snapshot` before `install`");
        let slots = self.slots.clone().unwrap();
        let copy = self.copy();
        let mut sink = copy.receiver().begin().unwrap();
        let mut chunks = 0;
        while let Some(chunk) = source.next().unwrap() {
            sink.chunk(chunk).unwrap();
            chunks += 1;
            // The first chunk has no keys.
            while clears && chunks > 1 && slots.clear().unwrap() {}
        }
        let received = sink.finish().unwrap();
        let displaced = self.copy().replicas_replaced_by(&received).unwrap();
        let displaced: Vec<_> = displaced.iter().filter_map(|it| self.machines.remove(it)).collect();
        let copy = self.copy();
        copy.install(source.applied(), received).unwrap();
        let installed = copy.reader().state_hash().unwrap();
        assert_eq!(installed.hash, hash, "the copy differs from the original");
        let position = installed.position.unwrap();
        drop(displaced);
        let removed = self.drop_removed(self.copy);
        format!("{chunks} chunks, at {position}, equal to the original{removed}")
    }

    fn abandon(&mut self) -> String {
        let (mut source, _) = self.source.take().expect("the script runs `snapshot` before `abandon`");
        let copy = self.copy();
        let mut sink = copy.receiver().begin().unwrap();
        for _ in 0..2 {
            sink.chunk(source.next().unwrap().unwrap()).unwrap();
        }
        "abandoned after 2 chunks".to_owned()
    }

    fn slots(&self) -> String {
        let slot_ranges = self.slots.as_ref().unwrap().clear_list().unwrap();
        let words = slot_ranges.iter().map(|part| format!("slot {} {}", part.slot.0, part.range));
        let clear = or_nothing(words.collect::<Vec<_>>().join(" "));
        let (start, end) = (layout::in_other_slot(Slot(0), &[]), vec![0x11]);
        let mut counts = BTreeMap::<u8, u32>::new();
        for pair in self.store.engine().scan(&start, &end, false) {
            *counts.entry(pair.unwrap().0[8]).or_default() += 1;
        }
        format!("to clear: {clear}; keys by slot: {counts:?}")
    }

    fn reopen(&mut self) -> String {
        (self.source, self.slots) = (None, None);
        self.machines.clear();
        self.store.engine().flush().unwrap();
        self.store.reopen();
        self.slots = Some(Slots::open(self.store.engine().clone()).unwrap());
        self.open_all();
        format!("at {}", self.machine().applied().position.unwrap())
    }

    fn crash(&mut self) -> String {
        (self.source, self.slots) = (None, None);
        self.machines.clear();
        self.store.crash();
        self.slots = Some(Slots::open(self.store.engine().clone()).unwrap());
        self.open_all();
        let machines = self.machines.iter();
        let words = machines.map(|(id, machine)| {
            let applied = machine.applied().position;
            format!("{id} at {}", applied.unwrap_or_default())
        });
        words.collect::<Vec<_>>().join(", ")
    }

    fn replay(&mut self, upto: u64) -> String {
        let applied = self.machine().applied().position.unwrap();
        let log = self.logs.get(&self.on).cloned().unwrap_or_default();
        let behind = log.into_iter().filter(|entry| {
            let index = entry.position.index;
            index > applied.index && index <= upto
        });
        let entries: Vec<LogEntry> = behind.collect();
        let answers = self.machine().apply(&entries).unwrap();
        let need = self.machine().take_prerequisite();
        let need = need.map_or(String::new(), |need| format!(", needs {need}"));
        let created = self.machine().take_created();
        for replica in &created {
            self.open(*replica);
        }
        let created = created.iter().map(|replica| format!(", created {replica}"));
        let created = created.collect::<String>();
        let on = self.on;
        let removed = self.drop_removed(on);
        format!("{} entries{created}{removed}{need}", answers.len())
    }

    fn row(&mut self) -> String {
        let row = self.machine().reader().row();
        format!(
            "at {} last {} floors {} {} ceiling {} of term {} conf {} membership {} at {}",
            row.applied.position.unwrap(),
            row.last_timestamp,
            row.floors.history,
            row.floors.outcomes,
            row.ceiling,
            row.ceiling_term,
            row.descriptor.epoch.conf,
            members(&row.applied.membership),
            row.applied.membership_position.unwrap_or_default(),
        )
    }
}

impl Script for ShardScript {
    fn run(&mut self, command: &str) -> String {
        let words: Vec<&str> = command.split(' ').collect();
        match *words {
            ["retain", history, window] => self.begin(history.parse().unwrap(), window.parse().unwrap()),
            ["at", wall_ms] => {
                self.wall_ms = wall_ms.parse().unwrap();
                "ok".to_owned()
            }
            ["write", ..] => self.write(command.strip_prefix("write ").unwrap()),
            ["blank"] => format!("{:?}", self.apply(None, Payload::Blank).unwrap()),
            ["membership", members] => {
                let membership = Payload::Membership(membership(members).encode());
                format!("{:?}", self.apply(None, membership).unwrap())
            }
            ["split", at, child, replicas, ref words @ ..] => self.split(at, child, replicas, words),
            ["prepare", right, ref words @ ..] => self.prepare(right, words),
            ["freeze", number, ref words @ ..] => self.freeze(number, words),
            ["absorb", number, ref words @ ..] => self.absorb(number, words),
            ["cancel", number, ref words @ ..] => {
                let attempt = self.attempt(number).0;
                self.merged(MergeStep::Cancel(attempt), words)
            }
            ["unfreeze", number, ref words @ ..] => self.unfreeze(number, words),
            ["result", number, shard] => self.merge_result(number, shard),
            ["merge-state"] => self.merge_state(),
            ["quarantine", id] => self.quarantine(numbered(id)),
            ["removed", id] => {
                self.removed.lock().unwrap().insert(numbered(id));
                "ok".to_owned()
            }
            ["destroy", id] => self.destroy(numbered(id)),
            ["empty", id] => self.empty(numbered(id)),
            ["on", id] => {
                self.on = numbered(id);
                "ok".to_owned()
            }
            ["copy", id] => {
                self.copy = numbered(id);
                "ok".to_owned()
            }
            ["shard"] => self.shard(),
            ["bad", kind] => {
                let mut bytes = Command::default().encode().to_vec();
                bytes[1] = kind.parse().unwrap();
                let payload = Payload::Command(bytes.into());
                self.apply(None, payload).unwrap_err()
            }
            ["get", name] => self.get(name, None),
            ["get", name, at] => self.get(name, Some(at)),
            ["scan", ref words @ ..] => self.scan(words),
            ["gc"] => {
                while self.machine().collect().unwrap() {}
                let slots = self.slots.clone().unwrap();
                while slots.clear().unwrap() {}
                "ok".to_owned()
            }
            ["row"] => self.row(),
            ["dump"] => dump(&**self.store.engine()),
            ["slots"] => self.slots(),
            ["snapshot"] => {
                let hash = self.machine().reader().state_hash().unwrap();
                self.source = Some((self.machine().snapshot().unwrap(), hash.hash));
                format!("at {}", hash.position.unwrap())
            }
            ["install"] => self.install(false),
            ["install", "clearing"] => self.install(true),
            ["abandon"] => self.abandon(),
            ["reopen"] => self.reopen(),
            ["flush"] => {
                self.store.flush();
                "ok".to_owned()
            }
            ["crash"] => self.crash(),
            ["replay"] => self.replay(u64::MAX),
            ["replay", index] => self.replay(index.parse().unwrap()),
            _ => panic!("no such command: {command}"),
        }
    }
}

/// The routes that node 9 has cached. `learn 2@3[m,t) [N]` adds shard 2 with bounds epoch 3 from m to t, with
/// replicas on nodes 1, 2 and 3 and leader N. `target k` prints the node for a key. `reached k leads|follows`
/// reports an answer, and `refused k REASON` an error, where REASON is `leader:N`, `no-leader`,
/// `unavailable`, `not-found` or `stale:2@4[m,p)`. `changes N` prints the changes since N.
#[derive(Default)]
struct RoutesScript {
    routes: Routes,
}

const THIS_NODE: NodeId = NodeId(9);

impl RoutesScript {
    fn target(&self, key: &str) -> Option<Target> {
        self.routes.target(key.as_bytes(), THIS_NODE)
    }

    fn shown(&self, key: &str) -> String {
        match self.target(key) {
            Some(target) => format!("{} on {}", target.shard, target.node),
            None => "unknown".to_owned(),
        }
    }

    fn refused(&mut self, key: &str, reason: &str) -> String {
        let target = self.target(key).expect("the key has a known target");
        let group = GroupId::Shard(target.shard);
        let error = match reason.split_once(':') {
            Some(("leader", node)) => Error::NotLeader { group, leader: Some(NodeId(node.parse().unwrap())) },
            Some(("stale", shard)) => Error::StaleEpoch { group, current: vec![routed_shard(shard)] },
            _ if reason == "no-leader" => Error::NotLeader { group, leader: None },
            _ if reason == "unavailable" => Error::unavailable(group, "no response"),
            _ if reason == "not-found" => Error::NotFound { what: target.shard.to_string() },
            _ => panic!("no such reason: {reason}"),
        };
        self.routes.refused(target, &error);
        self.shown(key)
    }

    fn changes(&self, since: u64) -> String {
        let routes = self.routes.changes_since(since).into_iter();
        let words = routes.map(|route| {
            let leader = route.leader.map_or("without leader".to_owned(), |node| format!("led by {node}"));
            let ShardDescriptor { id, range, epoch, .. } = route.shard;
            format!("{id}@{} {range} {leader}", epoch.bounds)
        });
        let words = or_nothing(words.collect::<Vec<_>>().join(" | "));
        format!("up to {}: {words}", self.routes.changes())
    }
}

fn routed_shard(text: &str) -> ShardDescriptor {
    let (name, range) = text.split_once('[').unwrap();
    let (id, bounds) = name.split_once('@').unwrap();
    let (start, end) = range.trim_end_matches(')').split_once(',').unwrap();
    let id: u64 = id.parse().unwrap();
    let replica = |node| Replica { id: ReplicaId(id * 10 + node), node: NodeId(node) };
    ShardDescriptor {
        id: ShardId(id),
        range: KeyRange { start: key(start), end: (!end.is_empty()).then(|| key(end)) },
        epoch: Epoch { conf: 1, bounds: bounds.parse().unwrap() },
        replicas: (1..=3).map(replica).collect(),
    }
}

impl Script for RoutesScript {
    fn run(&mut self, command: &str) -> String {
        let words: Vec<&str> = command.split(' ').collect();
        match *words {
            ["learn", shard, ref leader @ ..] => {
                let leader = leader.first().map(|node| NodeId(node.parse().unwrap()));
                self.routes.learn(&routed_shard(shard), leader);
                "ok".to_owned()
            }
            ["target", key] => self.shown(key),
            ["reached", key, how] => {
                let target = self.target(key).expect("the key has a known target");
                if how == "leads" {
                    self.routes.reached_leader(target, std::time::Duration::ZERO);
                } else {
                    self.routes.reached(target);
                }
                self.shown(key)
            }
            ["refused", key, reason] => self.refused(key, reason),
            ["changes", since] => self.changes(since.parse().unwrap()),
            _ => panic!("no such command: {command}"),
        }
    }
}

fn numbered(word: &str) -> ReplicaId {
    ReplicaId(word.parse().unwrap())
}

/// The parts of one write command.
struct WriteWords {
    id: RequestId,
    conditions: Vec<KeyCondition>,
    operations: Vec<Mutation>,
    range: Option<(KeyRange, u32)>,
}

fn request(number: u64, wall_ms: u64) -> RequestId {
    let mut random = [0; 10];
    random[2..].copy_from_slice(&number.to_be_bytes());
    RequestId::new(wall_ms, random)
}

impl WriteWords {
    fn new(number: u64, wall_ms: u64) -> WriteWords {
        WriteWords {
            id: request(number, wall_ms),
            conditions: Vec::new(),
            operations: Vec::new(),
            range: None,
        }
    }

    fn take(&mut self, kind: &str, word: &str) {
        match kind {
            "id" => {
                let (number, wall_ms) = word.split_once('@').unwrap();
                self.id = request(number.parse().unwrap(), wall_ms.parse().unwrap());
            }
            "if" => self.conditions.push(condition(word)),
            "put" => {
                let (name, content) = word.split_once('=').unwrap();
                self.operations.push(Mutation::Put { key: key(name), value: value(content) });
            }
            "del" => self.operations.push(Mutation::Delete { key: key(word) }),
            "range" => {
                let (span, limit) = word.split_once('/').unwrap();
                self.range = Some((range(span), limit.parse().unwrap()));
            }
            _ => panic!("no such word: {kind}:{word}"),
        }
    }

    fn write(self) -> Write {
        let kind = match self.range {
            Some((range, limit)) => WriteKind::Range { range, limit },
            None => WriteKind::Keys { conditions: self.conditions, operations: self.operations },
        };
        Write { id: self.id, kind }
    }
}

fn condition(word: &str) -> KeyCondition {
    if let Some((name, version)) = word.split_once('@') {
        return KeyCondition::Version { key: key(name), version: timestamp(version) };
    }
    match word.split_once('=') {
        Some((name, content)) => KeyCondition::Value { key: key(name), value: value(content) },
        None => KeyCondition::Exists { key: key(word) },
    }
}

fn outcome(outcome: &WriteOutcome) -> String {
    match outcome {
        WriteOutcome::Done { version, deleted, resume } => {
            let resume = resume.as_ref().map_or(String::new(), |key| format!(", resume at {}", text(key)));
            format!("done @{version} deleted {deleted}{resume}")
        }
        WriteOutcome::ConditionFailed { condition, actual } => {
            format!("condition {condition} failed, there is @{actual}")
        }
        other => format!("{other:?}"),
    }
}
