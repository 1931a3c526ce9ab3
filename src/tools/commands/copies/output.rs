//! The output file of an export.
//!
//! A regular file is written as `NAME.partial` by one process at a time, and gets its name when it is
//! complete. Until then, `NAME.partial.at` has the timestamp of its records. Symbolic links are followed and kept. Pipes and devices are written directly.

use std::fs::{File, OpenOptions, Permissions, TryLockError};
use std::io::{BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use quorate_base::types::Timestamp;

use crate::commands::common::failure::Failure;
use crate::commands::common::records::LINE_BYTES_MAX;

const BUFFER_BYTES: usize = 256 * 1024;
/// Block size for finding the last line of a partial file.
const TAIL_BYTES: u64 = 64 * 1024;

/// An open output file.
pub struct Output {
    /// The open file, as named in messages.
    path: PathBuf,
    writer: BufWriter<File>,
    /// The final name of a regular file; `None` for a pipe or a device.
    complete: Option<PathBuf>,
}

impl Output {
    /// Opens a pipe or a device, or creates a partial file.
    pub fn create(name: &Path) -> Result<Output, Failure> {
        let refused = |error| Failure::bad_input(format!("{}: {error}", name.display()));
        let Some(complete) = regular_file(name).map_err(refused)? else {
            let file = OpenOptions::new().write(true).open(name);
            return Ok(Output {
                path: name.to_owned(),
                writer: BufWriter::with_capacity(BUFFER_BYTES, file.map_err(refused)?),
                complete: None,
            });
        };
        let output = Output::lock(complete, true)?;
        let emptied = output.writer.get_ref().set_len(0);
        emptied.map_err(|error| output.failed(&error))?;
        Ok(output)
    }

    /// Opens a partial file to continue after its last complete line, and returns that line.
    pub fn resume(name: &Path) -> Result<(Output, Option<Vec<u8>>), Failure> {
        let refused = |error| Failure::bad_input(format!("{}: {error}", name.display()));
        let Some(complete) = regular_file(name).map_err(refused)? else {
            let name = name.display();
            let reason = format!("--resume needs a regular file, but {name} is a pipe or a device");
            return Err(Failure::bad_input(reason));
        };
        let mut output = Output::lock(complete, false)?;
        let last = truncate_to_last_line(output.writer.get_mut());
        let last = last.map_err(|error| output.failed(&error))?;
        Ok((output, last))
    }

    /// Opens and locks the partial file of `complete`.
    fn lock(complete: PathBuf, is_new: bool) -> Result<Output, Failure> {
        let partial = partial_of(&complete);
        let refused = |error| Failure::bad_input(format!("{}: {error}", partial.display()));
        let file = loop {
            let file = OpenOptions::new()
                .read(true)
                .write(true)
                .create(is_new)
                .truncate(false)
                .mode(0o600)
                .open(&partial)
                .map_err(refused)?;
            match file.try_lock() {
                Ok(()) => {}
                Err(TryLockError::WouldBlock) => {
                    let name = complete.display();
                    return Err(Failure::error(format!(
                        "another export is writing {name}; nothing was written; wait for its end, or choose another \
                         file"
                    )));
                }
                Err(TryLockError::Error(error)) => return Err(refused(error)),
            }
            // The export that held the lock may have renamed the file. Then open the new partial file.
            if is_named(&file, &partial).map_err(refused)? {
                break file;
            }
        };
        // Earlier versions created the file readable for other users.
        let mode = file.metadata().map_err(refused)?.mode();
        if mode & 0o077 != 0 {
            let private = Permissions::from_mode(mode & 0o700);
            file.set_permissions(private).map_err(refused)?;
        }
        Ok(Output {
            path: partial,
            writer: BufWriter::with_capacity(BUFFER_BYTES, file),
            complete: Some(complete),
        })
    }

    /// Whether `--resume` can continue this file.
    pub fn is_resumable(&self) -> bool {
        self.complete.is_some()
    }

    /// The timestamp of the records in a partial file, if they have one.
    pub fn saved_moment(&self) -> Option<Timestamp> {
        let text = fs::read_to_string(self.moment_path()).ok()?;
        // Without its line end, the number may be cut short.
        text.strip_suffix('\n')?.parse().ok().map(Timestamp)
    }

    /// Saves the timestamp of the records that follow, or that they have none.
    pub fn save_moment(&self, at: Option<Timestamp>) -> Result<(), Failure> {
        if !self.is_resumable() || (at.is_some() && at == self.saved_moment()) {
            return Ok(());
        }

        let path = self.moment_path();
        let save = || {
            if let Err(error) = fs::remove_file(&path)
                && error.kind() != io::ErrorKind::NotFound
            {
                return Err(error);
            }
            let Some(at) = at else { return Ok(()) };
            let mut file = File::create_new(&path)?;
            writeln!(file, "{}", at.0)?;
            file.sync_all()
        };
        save().map_err(|error| Failure::error(format!("{}: {error}", path.display())))
    }

    fn moment_path(&self) -> PathBuf {
        let mut name = self.path.clone().into_os_string();
        name.push(".at");
        PathBuf::from(name)
    }

    /// Writes bytes, buffered until [`Output::flush`].
    pub fn write(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        let written = self.writer.write_all(bytes);
        written.map_err(|error| self.failed(&error))
    }

    /// Flushes the buffer.
    pub fn flush(&mut self) -> Result<(), Failure> {
        let flushed = self.writer.flush();
        flushed.map_err(|error| self.failed(&error))
    }

    /// Syncs the file and gives it its final name.
    pub fn finish(mut self) -> Result<(), Failure> {
        self.flush()?;
        let Some(complete) = &self.complete else {
            return Ok(());
        };
        // While the partial file is still locked.
        self.save_moment(None)?;

        let file = self.writer.get_ref();
        let finish = || {
            keep_access(file, complete)?;
            file.sync_all()?;
            fs::rename(&self.path, complete)?;
            let directory = match complete.parent() {
                Some(parent) if !parent.as_os_str().is_empty() => parent,
                _ => Path::new("."),
            };
            File::open(directory)?.sync_all()
        };
        finish().map_err(|error| Failure::error(format!("{}: {error}", complete.display())))
    }

    /// Unlike for standard output, a closed pipe is an error: exit code 0 means that everything was written.
    fn failed(&self, error: &io::Error) -> Failure {
        let name = self.path.display();
        match error.kind() {
            io::ErrorKind::BrokenPipe => Failure::error(format!("{name}: the reader has closed the pipe")),
            _ => Failure::error(format!("{name}: {error}")),
        }
    }
}

/// The regular file for a name, whether it exists or not; `None` for a pipe or a device.
fn regular_file(name: &Path) -> io::Result<Option<PathBuf>> {
    match fs::metadata(name) {
        Ok(about) if about.is_dir() => Err(io::ErrorKind::IsADirectory.into()),
        Ok(about) if !about.is_file() => Ok(None),
        Ok(_) if fs::symlink_metadata(name)?.is_symlink() => fs::canonicalize(name).map(Some),
        Ok(_) => Ok(Some(name.to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let mut target = name.to_owned();
            while let Ok(next) = fs::read_link(&target) {
                target = target.parent().unwrap_or(Path::new("")).join(next);
            }
            Ok(Some(target))
        }
        Err(error) => Err(error),
    }
}

fn partial_of(complete: &Path) -> PathBuf {
    let mut name = complete.as_os_str().to_owned();
    name.push(".partial");
    PathBuf::from(name)
}

fn is_named(file: &File, name: &Path) -> io::Result<bool> {
    let about = file.metadata()?;
    match fs::metadata(name) {
        Ok(named) => Ok((named.dev(), named.ino()) == (about.dev(), about.ino())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Copies owner and mode of the replaced file, without the permissions of other users.
fn keep_access(file: &File, replaced: &Path) -> io::Result<()> {
    let Ok(before) = fs::metadata(replaced) else {
        return Ok(());
    };
    let about = file.metadata()?;
    let owner = (before.uid(), before.gid());
    let is_same_owner =
        owner == (about.uid(), about.gid()) || fchown(file, Some(before.uid()), Some(before.gid())).is_ok();
    // The group permissions are valid only for the same group.
    let kept = if is_same_owner { 0o770 } else { 0o700 };
    file.set_permissions(Permissions::from_mode(before.mode() & kept))
}

/// Truncates an incomplete last line, and returns the last complete one.
fn truncate_to_last_line(file: &mut File) -> io::Result<Option<Vec<u8>>> {
    let Some(end) = line_end_before(file, u64::MAX)? else {
        file.set_len(0)?;
        file.seek(SeekFrom::Start(0))?;
        return Ok(None);
    };
    let start = line_end_before(file, end)?.map_or(0, |end| end + 1);
    file.set_len(end + 1)?;
    file.seek(SeekFrom::Start(start))?;
    let mut line = Vec::new();
    Read::by_ref(file).take(LINE_BYTES_MAX as u64 + 1).read_to_end(&mut line)?;
    file.seek(SeekFrom::End(0))?;
    Ok(Some(line.trim_ascii().to_vec()))
}

/// Position of the last newline before `below`.
fn line_end_before(file: &mut File, below: u64) -> io::Result<Option<u64>> {
    let mut end = file.metadata()?.len().min(below);
    let mut buffer = Vec::new();
    while end > 0 {
        let start = end.saturating_sub(TAIL_BYTES);
        file.seek(SeekFrom::Start(start))?;
        buffer.clear();
        Read::by_ref(file).take(end - start).read_to_end(&mut buffer)?;
        if let Some(index) = buffer.iter().rposition(|byte| *byte == b'\n') {
            return Ok(Some(start + index as u64));
        }
        end = start;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn check(content: &str, kept: &str, last: Option<&str>) {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(content.as_bytes()).unwrap();
        let line = truncate_to_last_line(&mut file).unwrap();
        assert_eq!(line.as_deref(), last.map(str::as_bytes));
        // The next write continues at the new end.
        file.write_all(b"!").unwrap();
        file.seek(SeekFrom::Start(0)).unwrap();
        let mut left = String::new();
        file.read_to_string(&mut left).unwrap();
        assert_eq!(left, format!("{kept}!"));
    }

    #[test]
    fn a_partial_file_is_truncated_to_its_last_complete_line() {
        let long = "x".repeat(200_000);
        check("", "", None);
        check("{\"key\":\"a\"", "", None);
        check("one\n", "one\n", Some("one"));
        let both = format!("one\n{long}\n");
        check(&both, &both, Some(&long));
        check(&format!("{both}{}", &long[..150_000]), &both, Some(&long));
    }

    fn write(mut output: Output, text: &str) {
        output.write(text.as_bytes()).unwrap();
        output.finish().unwrap();
    }

    #[test]
    fn only_one_export_writes_a_file() {
        let directory = tempfile::tempdir().unwrap();
        let name = directory.path().join("all");
        let link = directory.path().join("link");
        symlink("all", &link).unwrap();
        let first = Output::create(&name).unwrap();
        for second in [Output::create(&name).err(), Output::create(&link).err(), Output::resume(&name).err()]
        {
            let message = second.unwrap().to_string();
            assert!(message.starts_with("another export is writing"), "{message}");
        }
        write(first, "first\n");
        write(Output::create(&link).unwrap(), "second\n");
        assert_eq!(fs::read_to_string(&name).unwrap(), "second\n");
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
    }

    /// The race: an export opens the file, then the other one renames it and releases the lock.
    #[test]
    fn a_renamed_file_is_not_taken_for_the_partial_file() {
        let directory = tempfile::tempdir().unwrap();
        let (partial, complete) = (directory.path().join("a.partial"), directory.path().join("a"));
        let opened = File::create(&partial).unwrap();
        assert!(is_named(&opened, &partial).unwrap());
        fs::rename(&partial, &complete).unwrap();
        assert!(!is_named(&opened, &partial).unwrap());
        File::create(&partial).unwrap();
        assert!(!is_named(&opened, &partial).unwrap());
    }

    #[test]
    fn a_dangling_link_creates_its_target() {
        let directory = tempfile::tempdir().unwrap();
        let (link, below) = (directory.path().join("link"), directory.path().join("below"));
        fs::create_dir(&below).unwrap();
        symlink("below/next", &link).unwrap();
        symlink("last", below.join("next")).unwrap();
        write(Output::create(&link).unwrap(), "x");
        assert_eq!(fs::read(below.join("last")).unwrap(), b"x");
        assert!(Output::create(&below).is_err());
    }

    #[test]
    fn pipes_are_written_directly_and_a_closed_pipe_is_an_error() {
        use rustix::fs::{CWD, FileType, Mode};
        let directory = tempfile::tempdir().unwrap();
        let pipe = directory.path().join("pipe");
        rustix::fs::mknodat(CWD, &pipe, FileType::Fifo, Mode::RWXU, 0).unwrap();
        let name = pipe.clone();
        let reader = std::thread::spawn(move || fs::read_to_string(name).unwrap());
        write(Output::create(&pipe).unwrap(), "all of it");
        assert_eq!(reader.join().unwrap(), "all of it");
        assert!(Output::resume(&pipe).is_err());

        let name = pipe.clone();
        let reader = std::thread::spawn(move || drop(File::open(name).unwrap()));
        let mut output = Output::create(&pipe).unwrap();
        // More than the buffer of a pipe.
        let written = output.write(&vec![b'x'; 4 << 20]);
        reader.join().unwrap();
        let message = written.unwrap_err();
        assert_eq!(message.exit_code, 1);
        assert!(message.to_string().ends_with("the reader has closed the pipe"), "{message}");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn other_users_cannot_read_exports() {
        let directory = tempfile::tempdir().unwrap();
        let name = directory.path().join("all");
        let mode = || fs::metadata(&name).unwrap().mode() & 0o777;
        write(Output::create(&name).unwrap(), "new");
        assert_eq!(mode() & 0o077, 0, "{:o}", mode());
        for (before, after) in [(0o600, 0o600), (0o640, 0o640), (0o664, 0o660)] {
            fs::set_permissions(&name, Permissions::from_mode(before)).unwrap();
            let output = Output::create(&name).unwrap();
            let partial = fs::metadata(partial_of(&name)).unwrap();
            assert_eq!(partial.mode() & 0o077, 0);
            write(output, "again");
            assert_eq!(mode(), after, "{before:o}");
        }
    }
}
