//! The file with the keys of encrypted backups, and `quorate backup new-key`.
//!
//! A key is never an argument, which other users of the machine could read, and no message contains one.

use std::fs::File;
use std::io;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;

use quorate_base::env::files::{DiskFiles, Files, keep_new_files_private};

use crate::backup::keys::Keys;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::input;

/// How new backups are encrypted.
#[derive(Debug, Clone, Args)]
pub struct EncryptionArgs {
    /// Encrypt with the newest key in this file; see `quorate backup new-key`
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Write clear text, although the backup before is encrypted
    #[arg(long, conflicts_with = "key_file")]
    pub unencrypted: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The file has one key on each line. The last one encrypts new backups, and all of them decrypt. So the
same command rotates the key, and the next backup is a full one. `quorate backup list` shows which keys
are still needed. Only the owner can read a new file.

A backup cannot be restored without its key. Keep a copy of the file, but not with the backups.

Example:
  quorate backup new-key backup.keys
  quorate backup create /backups --key-file backup.keys")]
pub struct NewKeyArgs {
    /// The key file. It is created if it is missing
    file: PathBuf,
}

/// The keys in a file, which must have at least one. No keys without a file.
pub fn read(file: Option<&Path>) -> Result<Keys, Failure> {
    let Some(file) = file else {
        return Ok(Keys::default());
    };
    let text = input::read_file(file).map_err(|error| unusable(file, error))?;
    let keys = Keys::parse(&text).map_err(|reason| unusable(file, reason))?;
    match keys.newest() {
        Some(_) => Ok(keys),
        None => Err(unusable(file, "has no key; add one with `quorate backup new-key`")),
    }
}

/// Appends, so that the file keeps its owner and its rights, and no other key can be lost.
pub fn add(NewKeyArgs { file: path }: NewKeyArgs, context: &Context) -> Result<(), Failure> {
    keep_new_files_private();
    let (mut file, content) = open_locked(&path).map_err(|error| unusable(&path, error))?;
    let text = std::str::from_utf8(&content).ok().filter(|text| !text.contains('\0'));
    let text =
        text.ok_or_else(|| unusable(&path, "is not a text in UTF-8; if it is a key file, save it as UTF-8"))?;
    let keys = Keys::parse(text.trim_start_matches('\u{feff}')).map_err(|reason| unusable(&path, reason))?;
    let key = keys.another();
    let line_end = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
    if let Err(error) = append(&mut file, &path, &format!("{line_end}{}\n", key.line())) {
        let _ = file.set_len(content.len() as u64);
        return Err(Failure::error(format!("key file {}: {error}; no key was added", path.display())));
    }
    if file.metadata().is_ok_and(|found| found.mode() & 0o004 != 0) {
        context.environment.notify(format!("warning: all users of this machine may read {}", path.display()));
    }
    let id = key.id();
    let line = format!("added key {id}; store a copy in another place, because a restore needs this key");
    context.print_result(json!({ "key": id }), &line)
}

fn open_locked(path: &Path) -> io::Result<(File, Vec<u8>)> {
    let file = File::options().read(true).append(true).create(true).open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("is not a regular file"));
    }
    file.lock()?;
    let content = input::read_all(&file)?;
    Ok((file, content))
}

fn append(file: &mut File, path: &Path, text: &str) -> io::Result<()> {
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    path.canonicalize()?.parent().map_or(Ok(()), |folder| DiskFiles.sync_dir(folder))
}

fn unusable(file: &Path, reason: impl ToString) -> Failure {
    Failure::bad_input(format!("key file {}: {}; nothing was changed", file.display(), reason.to_string()))
}
