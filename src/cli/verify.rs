//! `quorate verify`: checks the data directory of a stopped node for damage.
//!
//! The directory is not changed. The log is read with the same rules as at a start. Opening an engine
//! writes to it, so the engine is checked on a temporary copy.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use clap::Args;
use indicatif::HumanBytes;
use serde_json::{Value as Json, json};

use quorate_base::env::files::Files;
use quorate_base::env::read_only::ReadOnlyFiles;
use quorate_base::types::{ReplicaId, Timestamp};
use quorate_cluster::node::members::identity::{ENGINE, IdentityError, WAL};
use quorate_cluster::node::members::member_list;
use quorate_cluster::node::members::{access, identity};
use quorate_cluster::node::replicas::boot::INITIALIZED;
use quorate_cluster::node::routing::keyspaces;
use quorate_cluster::node::selfcheck::audit;
use quorate_cluster::node::selfcheck::audit::{EngineReplica, REPLACE_NODE_ADVICE};
use quorate_cluster::placement::machine as placement;
use quorate_cluster::placement::machine::PlacementMachine;
use quorate_storage::engine::{BufferedEngine, EndedRange, Engine, buffer, disk};
use quorate_storage::machine::{MachineError, StateMachine};
use quorate_storage::shard;
use quorate_storage::shard::Slots;
use quorate_storage::wal;
use quorate_storage::wal::WalError;
use quorate_tools::commands::common::context::Context;
use quorate_tools::commands::common::failure::Failure;
use quorate_tools::commands::common::progress::Progress;
use quorate_tools::commands::common::render::{counted, table};

/// Buffer size for copying files.
const COPY_BUFFER_BYTES: usize = 1024 * 1024;

#[derive(Debug, Args)]
#[command(after_help = "\
Reads all data of the node without changing it. The storage engine is checked on a temporary copy,
which is created next to the directory or in --scratch and needs as much space as the engine. Stop
the node first, or check a snapshot of its directory. The snapshot may be read-only.

Exit codes: 0 no damage, 1 damaged, 3 the directory cannot be checked

Example:
  quorate verify /var/lib/quorate
  quorate verify /mnt/snapshot/quorate --scratch /var/tmp -o json")]
pub struct VerifyArgs {
    /// Data directory of the node
    directory: PathBuf,
    /// Directory for the temporary copy [default: next to the data directory]
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
}

/// Checks the directory and prints the result.
pub fn run(args: VerifyArgs, context: &Context) -> Result<(), Failure> {
    let files: Arc<dyn Files> = Arc::new(ReadOnlyFiles);
    let directory = &args.directory;
    if !directory.is_dir() {
        return Err(unfit(directory, "not a directory"));
    }
    // Holds the directory's lock until the end, so that no node can start.
    let (identity, found) = check_identity(&files, directory)?;
    let mut parts = vec![found];
    parts.extend(check_caches(&*files, directory));
    let (log, engine) = (directory.join(WAL), directory.join(ENGINE));
    let bytes = (bytes_in(&log)?, bytes_in(&engine)? + bytes_in(&buffer::beside(&engine))?);
    let scratch = Scratch::new(&args, bytes.1, &*files)?;
    // The engine is read twice: to copy it and to check it.
    let total = Some(bytes.0 + 2 * bytes.1);
    let mut progress = Progress::start(&context.environment, "checked", total);
    let (log, found) = check_log(files.clone(), &log, &mut progress)?;
    parts.push(found);
    let (stored, found) = check_engine(&engine, &scratch.0, &mut progress)?;
    parts.push(found);
    progress.clear();
    drop(scratch);
    if let (Some(log), Some(stored)) = (log, stored) {
        let founded = read(&*files, &directory.join(INITIALIZED))?.is_some();
        let (stored, ended) = stored;
        let problems = audit::contradictions(&log, &stored, &ended, founded);
        let found = match stored.len() {
            1 => "1 replica agrees".to_owned(),
            replicas => format!("{replicas} replicas agree"),
        };
        parts.push(Part::new("log and engine", found, problems));
    }
    drop(identity);
    report(&parts, context)
}

/// The result for one part of the directory.
struct Part {
    name: &'static str,
    found: String,
    problems: Vec<String>,
    /// What the administrator should do about the problems.
    remedy: &'static str,
}

impl Part {
    fn new(name: &'static str, found: String, problems: Vec<String>) -> Part {
        Part { name, found, problems, remedy: REPLACE_NODE_ADVICE }
    }

    fn damaged(name: &'static str, problem: String) -> Part {
        Part::new(name, String::new(), vec![problem])
    }

    fn state(&self) -> &'static str {
        match self.problems.is_empty() {
            true => "fine",
            false => "damaged",
        }
    }

    fn json(&self) -> Json {
        json!({
            "part": self.name,
            "state": self.state(),
            "found": self.found,
            "problems": self.problems,
            "remedy": (!self.problems.is_empty()).then_some(self.remedy),
        })
    }
}

fn report(parts: &[Part], context: &Context) -> Result<(), Failure> {
    let problems: usize = parts.iter().map(|part| part.problems.len()).sum();
    if context.is_json() {
        let parts: Vec<Json> = parts.iter().map(Part::json).collect();
        context.print_json(json!({ "fine": problems == 0, "parts": parts }))?;
    } else {
        let mut table = table(&["PART", "STATE", "FOUND"]);
        for part in parts {
            let mut text = part.problems.clone();
            text.extend(Some(part.found.clone()).filter(|found| !found.is_empty()));
            table.add_row([part.name, part.state(), &text.join("\n")]);
        }
        context.environment.print(format!("{table}\n"))?;
    }
    let Some(worst) = parts.iter().find(|part| !part.problems.is_empty()) else {
        return Ok(());
    };
    Err(Failure::error(format!(
        "found {} in the {}; what to do: {}",
        counted(problems, "problem"),
        worst.name,
        worst.remedy
    )))
}

fn unfit(path: &Path, reason: impl std::fmt::Display) -> Failure {
    Failure::bad_input(format!("{}: {reason}", path.display()))
}

fn read(files: &dyn Files, path: &Path) -> Result<Option<Vec<u8>>, Failure> {
    files.read(path).map_err(|error| unfit(path, error))
}

fn check_identity(
    files: &Arc<dyn Files>,
    directory: &Path,
) -> Result<(Option<identity::Inspected>, Part), Failure> {
    const NAME: &str = "identity";
    match identity::inspect(Arc::clone(files), directory) {
        Ok(Some(found)) => {
            let id = found.node.map_or("not in a cluster yet".to_owned(), |id| id.to_string());
            let text = format!("{} ({id}), incarnation {}", found.name, found.incarnation);
            Ok((Some(found), Part::new(NAME, text, Vec::new())))
        }
        Ok(None) => Err(unfit(directory, "the directory has no data of a node")),
        Err(error @ (IdentityError::Corrupt { .. } | IdentityError::Missing { .. })) => {
            let remedy = "restore the file identity from a backup, or move the data directory away and add the node \
                          as a new one with --join";
            let part = Part { remedy, ..Part::damaged(NAME, error.to_string()) };
            Ok((None, part))
        }
        Err(error) => Err(Failure::bad_input(error.to_string())),
    }
}

/// Files that the node caches from placement. Damage is harmless, since the node can load them again.
fn check_cache(name: &'static str, remembered: Result<Option<usize>, String>, remedy: &'static str) -> Part {
    match remembered {
        Ok(count) => {
            let found = count.map_or("none remembered".to_owned(), |count| format!("{count}"));
            Part::new(name, found, Vec::new())
        }
        Err(error) => Part { remedy, ..Part::damaged(name, error) },
    }
}

fn check_caches(files: &dyn Files, directory: &Path) -> [Part; 3] {
    let members = member_list::inspect(files, directory);
    let keyspaces = keyspaces::inspect(files, directory);
    [
        check_cache(
            "members",
            members,
            "remove the files members, introduced and feature-level; the node loads them again from the other nodes",
        ),
        check_cache(
            "keyspaces",
            keyspaces,
            "remove the file keyspaces; the node loads it again from placement",
        ),
        check_cache(
            "access",
            access::inspect(files, directory),
            "remove the file access; the node admits only node certificates until it has loaded it again from placement",
        ),
    ]
}

fn check_log(
    files: Arc<dyn Files>,
    directory: &Path,
    progress: &mut Progress<'_>,
) -> Result<(Option<wal::Inspected>, Part), Failure> {
    const NAME: &str = "log";
    if !directory.is_dir() {
        let empty = wal::Inspected::default();
        return Ok((Some(empty), Part::new(NAME, "none yet".to_owned(), Vec::new())));
    }
    match wal::inspect(files, directory, &mut |bytes| progress.advance(0, bytes)) {
        Ok(log) => {
            let incomplete = match log.has_incomplete_write {
                true => "; the last write is incomplete, was never acknowledged and will be discarded",
                false => "",
            };
            let segments = counted(log.segments, "segment");
            let replicas = counted(log.replicas.len(), "replica");
            let found = format!("{segments}, {replicas}{incomplete}");
            Ok((Some(log), Part::new(NAME, found, Vec::new())))
        }
        Err(error @ WalError::Io { .. }) => Err(unfit(directory, error)),
        Err(error) => Ok((None, Part::damaged(NAME, error.to_string()))),
    }
}

/// State of each replica in the engine, and replicas that were destroyed.
type StoredReplicas = (BTreeMap<ReplicaId, EngineReplica>, Vec<ReplicaId>);

fn check_engine(
    directory: &Path,
    scratch: &Path,
    progress: &mut Progress<'_>,
) -> Result<(Option<StoredReplicas>, Part), Failure> {
    const NAME: &str = "engine";
    if !directory.is_dir() {
        let none = Part::new(NAME, "none yet".to_owned(), Vec::new());
        return Ok((Some(StoredReplicas::default()), none));
    }
    let copy = scratch.join(ENGINE);
    copy_files(directory, &copy, progress).map_err(|error| unfit(scratch, error))?;
    let buffer = buffer::beside(directory);
    // An earlier version leaves a directory without a buffer.
    if buffer.is_dir() {
        let copied = copy_files(&buffer, &buffer::beside(&copy), progress);
        copied.map_err(|error| unfit(scratch, error))?;
    }
    let engine = match BufferedEngine::on_disk(&copy, &disk::Options::default(), &buffer::Options::default())
    {
        Ok(engine) => Arc::new(engine),
        Err(disk::OpenError::Damaged { reason, .. }) => {
            let reason = reason.replace(&*copy.to_string_lossy(), &directory.to_string_lossy());
            return Ok((None, Part::damaged(NAME, reason)));
        }
        Err(error) => return Err(unfit(scratch, error)),
    };
    Ok(match check_stored(engine, progress) {
        Ok((stored, part)) => (Some(stored), part),
        Err(error) => (None, Part::damaged(NAME, error.to_string())),
    })
}

/// Neither the start of the engine nor a scan reads the files that are kept only for ended versions. The first search for
/// such a version checks all of them as a whole.
fn check_ended_versions(engine: &dyn Engine) -> Result<(), MachineError> {
    let all = EndedRange {
        start: Vec::new(),
        end: vec![u8::MAX],
        after: Timestamp::ZERO,
        up_to: Timestamp::MAX,
        is_one_key: false,
    };
    engine.scan_ended(&all).next().transpose()?;
    Ok(())
}

fn check_stored(
    engine: Arc<dyn Engine>,
    progress: &mut Progress<'_>,
) -> Result<(StoredReplicas, Part), MachineError> {
    check_ended_versions(&*engine)?;
    let slots = Slots::open(Arc::clone(&engine))?;
    let clear_list = slots.clear_list()?;
    let mut advance = |bytes| progress.advance(1, bytes);
    let mut checked = shard::audit::audit(&*engine, &clear_list, &mut advance)?;
    let rows = checked.rows.iter();
    let mut stored: BTreeMap<_, _> = rows.map(|(id, row)| (*id, EngineReplica::of(row))).collect();
    for replica in placement::replicas(&*engine)? {
        match PlacementMachine::open(Arc::clone(&engine), replica) {
            Ok(machine) => {
                let applied = machine.and_then(|machine| machine.applied().position);
                let is_split_off = false;
                stored.insert(replica, EngineReplica { applied, is_split_off });
            }
            Err(error) => checked.problems.push(format!("{replica} of placement: {error}")),
        }
    }
    let stray = match checked.stray {
        0 => String::new(),
        1 => "; 1 record belongs to no replica and only uses space".to_owned(),
        stray => format!("; {stray} records belong to no replica and only use space"),
    };
    let records = counted(checked.records, "record");
    let replicas = counted(stored.len(), "replica");
    let found = format!("{records}, {replicas}{stray}");
    let part = Part::new("engine", found, checked.problems);
    Ok(((stored, checked.destroyed), part))
}

/// Adds to an error that another directory can be used for the copy.
fn not_here(error: io::Error) -> String {
    format!("{error}; choose another directory for the copy with --scratch")
}

/// A temporary directory, deleted when dropped.
struct Scratch(PathBuf);

impl Scratch {
    fn new(args: &VerifyArgs, bytes: u64, files: &dyn Files) -> Result<Scratch, Failure> {
        let directory = args.directory.canonicalize();
        let directory = directory.map_err(|error| unfit(&args.directory, error))?;
        let home = args.scratch.as_deref().or(directory.parent());
        let home = home.unwrap_or(&directory);
        let free = files.free_bytes(home).map_err(|error| unfit(home, error))?;
        if free < bytes {
            let (free, bytes) = (HumanBytes(free), HumanBytes(bytes));
            return Err(unfit(
                home,
                format!(
                    "the copy of the engine needs {bytes}, but only {free} are free; choose another directory with --scratch"
                ),
            ));
        }
        let name = directory.file_name().unwrap_or_default().to_string_lossy();
        let path = home.join(format!("{name}.verify-{}", std::process::id()));
        // The copy contains all data, so only its owner may read it.
        let created = fs::DirBuilder::new().mode(0o700).create(&path);
        created.map_err(|error| unfit(&path, not_here(error)))?;
        Ok(Scratch(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // A leftover directory has a name that explains it.
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn bytes_below(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let about = entry.metadata()?;
        bytes += if about.is_dir() { bytes_below(&entry.path())? } else { about.len() };
    }
    Ok(bytes)
}

fn bytes_in(directory: &Path) -> Result<u64, Failure> {
    match bytes_below(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        counted => counted.map_err(|error| unfit(directory, error)),
    }
}

fn copy_files(from: &Path, to: &Path, progress: &mut Progress<'_>) -> io::Result<()> {
    fs::create_dir_all(to)?;
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_files(&entry.path(), &to, progress)?;
            continue;
        }
        let mut source = fs::File::open(entry.path())?;
        let mut copy = fs::File::create(to)?;
        loop {
            let read = source.read(&mut buffer)?;
            if read == 0 {
                break;
            }
            copy.write_all(&buffer[..read])?;
            progress.advance(0, read as u64);
        }
    }
    Ok(())
}
