//! The steps of a range deletion. A temporary file passes them to its undo.
//!
//! The file has a line for each step: its version, and the key before which it has ended, in base64. Shards have their own timestamps,
//! so a version alone could be that of another client's deletion in another shard.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::{Key, Timestamp};

const FILE_PREFIX: &str = "quorate-undo-";
/// Saving a file removes the older ones. They help only while the cluster has the history of their deletion.
const FILE_AGE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// In a file, the version of a step without an answer.
const UNKNOWN: &str = "?";
/// In a file, the end of the range.
const RANGE_END: &str = "-";

/// One write of a range deletion. It begins where the previous one has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletionStep {
    /// `None` if its outcome is unknown.
    pub version: Option<Timestamp>,
    /// The stored key without the prefix of the keyspace; `None` for the end of the range.
    pub end: Option<Key>,
}

/// Steps with rising ends. Only the last one reaches the end of the range.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeletionSteps(Vec<DeletionStep>);

impl DeletionSteps {
    /// A deletion that has stopped early gets a last step that has deleted nothing, or one with an unknown outcome.
    pub fn new(mut steps: Vec<DeletionStep>, has_unknown_step: bool) -> DeletionSteps {
        if steps.last().is_none_or(|last| last.end.is_some()) {
            let version = if has_unknown_step { None } else { Some(Timestamp::ZERO) };
            steps.push(DeletionStep { version, end: None });
        }
        DeletionSteps(steps)
    }

    /// Writes a new file that only its owner can read.
    pub fn save(&self, directory: &Path) -> io::Result<PathBuf> {
        let directory = std::path::absolute(directory)?;
        let mut file = tempfile::Builder::new().prefix(FILE_PREFIX).tempfile_in(&directory)?;
        file.write_all(self.encode().as_bytes())?;

        // Old files only take space.
        let _ = remove_old_files(&directory, file.as_file());
        Ok(file.keep()?.1)
    }

    pub fn load(path: &Path) -> io::Result<DeletionSteps> {
        DeletionSteps::decode(&fs::read_to_string(path)?)
            .ok_or_else(|| io::Error::other("it is not a complete file of `quorate delete`"))
    }

    /// The same steps with the stored keys of this keyspace.
    pub fn within(mut self, keyspace: &Keyspace) -> DeletionSteps {
        for end in self.0.iter_mut().filter_map(|step| step.end.as_mut()) {
            *end = keyspace.with_prefix(end);
        }
        self
    }

    /// Whether the step that has passed this key may have this version.
    pub(super) fn may_have_made(&self, key: &Key, version: Timestamp) -> bool {
        let passed = self.0.partition_point(|step| step.end.as_ref().is_some_and(|end| end <= key));
        self.0.get(passed).is_some_and(|step| step.version.is_none_or(|own| own == version))
    }

    fn encode(&self) -> String {
        let line = |step: &DeletionStep| {
            let version = step.version.map_or(UNKNOWN.to_owned(), |version| version.0.to_string());
            let end = step.end.as_ref().map_or(RANGE_END.to_owned(), |end| STANDARD.encode(end));
            format!("{version} {end}\n")
        };
        self.0.iter().map(line).collect()
    }

    fn decode(text: &str) -> Option<DeletionSteps> {
        let step = |line: &str| {
            let (version, end) = line.split_once(' ')?;
            Some(DeletionStep {
                version: if version == UNKNOWN { None } else { Some(Timestamp(version.parse().ok()?)) },
                end: if end == RANGE_END { None } else { Some(STANDARD.decode(end).ok()?.into()) },
            })
        };
        let steps: Vec<DeletionStep> = text.lines().map(step).collect::<Option<_>>()?;
        if steps.last()?.end.is_some() { None } else { Some(DeletionSteps(steps)) }
    }
}

fn remove_old_files(directory: &Path, newest: &fs::File) -> io::Result<()> {
    let now = newest.metadata()?.modified()?;
    for entry in fs::read_dir(directory)?.flatten() {
        let is_old = || entry.metadata().and_then(|it| it.modified()).is_ok_and(|at| at + FILE_AGE_MAX < now);
        if entry.file_name().to_string_lossy().starts_with(FILE_PREFIX) && is_old() {
            // It may belong to another user.
            let _ = fs::remove_file(entry.path());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stopped_steps(has_unknown_step: bool) -> DeletionSteps {
        let step = |(version, end): (u64, &'static str)| DeletionStep {
            version: Some(Timestamp(version)),
            end: Some(end.into()),
        };
        DeletionSteps::new([(7, "c"), (5, "f")].map(step).into(), has_unknown_step)
    }

    #[test]
    fn a_version_counts_only_for_the_keys_of_its_step() {
        for (has_unknown_step, expected) in [(false, "a7 c5"), (true, "a7 c5 f5 f7")] {
            let steps = stopped_steps(has_unknown_step);
            let changes = ["a", "c", "f"].into_iter().flat_map(|key| [(key, 5), (key, 7)]);
            let made = changes.filter(|(key, at)| steps.may_have_made(&Key::from(*key), Timestamp(*at)));
            assert_eq!(Vec::from_iter(made.map(|(key, at)| format!("{key}{at}"))).join(" "), expected);
        }
    }

    #[test]
    fn only_a_complete_file_is_loaded_and_only_old_files_of_steps_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let steps = stopped_steps(true);
        let old = steps.save(directory.path()).unwrap();
        let recent = steps.save(directory.path()).unwrap();
        let other = directory.path().join("other");
        for path in [&old, &other] {
            fs::File::create(path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }

        let new = steps.save(directory.path()).unwrap();
        assert_eq!([old, recent, other].map(|path| path.exists()), [false, true, true]);
        assert_eq!(DeletionSteps::load(&new).unwrap(), steps);
        assert_eq!(DeletionSteps::decode("7 Yw==\n5 Zg==\n"), None);
    }
}
