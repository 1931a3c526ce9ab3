//! A *job* is a range deletion, an import or a revert. Before its first write, it prints the command that undoes it.

use std::fmt;
use std::str::FromStr;

use clap::Args;

use quorate_base::types::job::JobTag;
use quorate_base::types::{Key, Timestamp};
use quorate_client::Kv;
use quorate_client::kv::ReadOptions;

use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::text;

/// The clocks of two leaders differ by less than this.
const CLOCKS_APART_MS_MAX: u64 = 10_000;

#[derive(Debug, Clone, Copy, Args)]
pub struct JobArgs {
    /// Continue the interrupted command that has printed --undo JOB, so that its undo covers both
    #[arg(long, value_name = "JOB")]
    pub job: Option<Job>,
}

impl JobArgs {
    /// The continued job, or a new one whose first write follows. `key` is about the first key that it writes.
    pub async fn begin(self, kv: &Kv, key: Key, context: &Context) -> Job {
        if let Some(job) = self.job {
            return job;
        }

        let id = context.environment.ids().next();
        let options = ReadOptions { deadline: Some(context.timeout()), ..ReadOptions::default() };
        let start = match kv.get(key, options).await {
            Ok(found) => found.answered.timestamp,
            // The user may have only the right to write. Otherwise the first write reports the error.
            Err(_) => Timestamp::from_wall(id.wall_ms()),
        };
        Job { start, tag: JobTag::of(id) }
    }
}

/// Names a job. As text: its start, a dash, and its tag in hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Job {
    /// The time of one shard before the first write.
    pub start: Timestamp,
    pub tag: JobTag,
}

impl Job {
    /// A timestamp below all its versions, also in a shard whose leader has a slower clock.
    pub fn earliest(self) -> Timestamp {
        Timestamp::from_wall(self.start.wall_ms().saturating_sub(CLOCKS_APART_MS_MAX))
    }
}

impl fmt::Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-", self.start.0)?;
        self.tag.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for Job {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Job, Self::Err> {
        let parse = || {
            let (start, tag) = text.split_once('-').filter(|(_, tag)| tag.len() == 2 * JobTag::BYTES)?;
            let tag = *u64::from_str_radix(tag, 16).ok()?.to_be_bytes().last_chunk()?;
            Some(Job { start: Timestamp(start.parse().ok()?), tag: JobTag(tag) })
        };
        parse()
            .ok_or("must be the whole word that a deletion, an import or a revert has printed after --undo")
    }
}

/// The command that undoes a job.
pub struct Undo {
    pub job: Job,
    pub command: String,
    /// Such as "import".
    kind: &'static str,
}

impl Undo {
    /// Call it before the first write, since a killed command cannot print anything.
    pub fn print(kind: &'static str, job: Job, command: String, context: &Context) -> Undo {
        context.note(&format!("to undo the {kind}: {command}"));
        Undo { job, command, kind }
    }

    /// Says how to read what the job has replaced. `before` is the last timestamp before its first version.
    pub fn print_moment(&mut self, before: Timestamp, context: &Context) {
        // The start is from a clock that is far ahead.
        if before < self.job.earliest() {
            let job = Job { start: before, ..self.job };
            let command = self.command.replace(&self.job.to_string(), &job.to_string());
            *self = Undo::print(self.kind, job, command, context);
        }

        let at = text::timestamp(before);
        context.note(&format!("for 10 minutes, read the keys of {} with --at {at}", before.date()));
    }
}

impl Failure {
    /// For `-o json`, which has not printed the undo.
    pub fn with_undo(self, undo: Option<&Undo>) -> Failure {
        Failure { undo: undo.map(|undo| undo.command.as_str().into()), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_that_was_cut_off_is_refused() {
        let job = Job { start: Timestamp(117), tag: JobTag([0, 1, 2, 3, 4, 0xff]) };
        let text = job.to_string();

        assert_eq!((text.as_str(), text.parse()), ("117-0001020304ff", Ok(job)));
        assert!((0..text.len()).all(|end| text[..end].parse::<Job>().is_err()));
    }
}
