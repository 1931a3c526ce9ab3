//! The options of `quorate import`, and the commands that its messages suggest.

use std::path::Path;

use clap::Args;

use quorate_base::types::command::shell_word;
use quorate_base::types::keyspace::KeyspaceName;

use crate::commands::common::context::Context;
use crate::commands::common::job::{Job, JobArgs, Undo};
use crate::commands::copies::reading::advice::Advisor;
use crate::commands::copies::reading::format::FormatArgs;
use crate::commands::import::deletions::DeletionLimit;

#[derive(Debug, Clone, Args)]
#[command(after_help = "\
With --key, the file is a table with commas, semicolons or tabs, or has JSON objects with any members.
The header of a table is the first line with the named columns, in any letter case. Cells stay text.
If rows share a key, the last one is stored. A file is UTF-8 or UTF-16, and is checked first. The
result says how a table was read; with -o json, in the field table.

--sync reads and compares the whole input before it writes, with a temporary file in TMPDIR. It
deletes last, and only with --delete-at-most or after a question at a terminal. It refuses input
without a record, and deletions of keys that show a prefix that is too short. A key that a client
changes meanwhile is skipped and named, and the exit code is 1. It tries each request for at least a
minute, and takes no --rate.

Without --key, the file is JSON Lines, with one object on each line:
  {\"key\": TEXT, \"value\": TEXT}
Binary data is base64 in key_base64 and value_base64 instead. Import reads the output of `export`,
`scan -o json` and `get -o json`. It also reads an array of such objects, and objects over several
lines; each of them then counts as a line. A key can be a whole number.

Keyspaces that the file defines are created if they are missing. With --keyspace,
keys are relative to the keyspace, as `export --keyspace` writes them.

Keys of etcd clients are imported as by a restore: into a cluster whose etcd API was not used yet, and
the API answers UNAVAILABLE until the end. --without-etcd leaves them out.

Each request is retried for up to --timeout (60s), and for four minutes while the cluster is overloaded.
After an error, the command exits with 1, 2 or 3 and prints the command that continues the import.
Storing a record twice is harmless.

Standard error has the command that undoes the import; with -o json, it is the field undo.

Example:
  quorate import products.csv --key 'product/{sku}' --sync product/ --delete-at-most 2%
  quorate import prices.tsv --key 'price/{shop}/{sku}' --value price
  quorate import users.jsonl --dry-run
  quorate import users.jsonl
  quorate import orders.jsonl --keyspace orders
  quorate import users.jsonl --from-line 1201
  zcat users.jsonl.gz | quorate import -")]
pub struct ImportArgs {
    /// File to read; - reads standard input
    pub(super) file: String,
    #[command(flatten)]
    pub(super) format: FormatArgs,
    /// Make the keys with this prefix equal to the file: write only those that differ, and delete the others
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["from_line", "in_flight", "rate"])]
    pub(super) sync: Option<String>,
    /// Let --sync delete up to N keys, or N% of those with the prefix. If the input lacks more, nothing is written
    #[arg(long, value_name = "N", requires = "sync")]
    pub(super) delete_at_most: Option<DeletionLimit>,
    /// Store the records in this keyspace
    #[arg(long, value_name = "NAME")]
    pub(super) keyspace: Option<KeyspaceName>,
    /// Leave out the keys of etcd clients
    #[arg(long)]
    pub(super) without_etcd: bool,
    /// Give every record of an export its full time to live again, also one that has expired since
    #[arg(long)]
    pub(super) keep_expired: bool,
    /// Maximum number of records that are being stored at the same time
    #[arg(long, value_name = "N", default_value_t = 16_384, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    pub(super) in_flight: u64,
    /// Maximum number of records per second
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) rate: Option<u64>,
    /// First line to import, to continue an interrupted import
    #[arg(long, value_name = "LINE", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) from_line: u64,
    /// Refuse the input unless its lines before --from-line are those of the interrupted import that has printed this number
    #[arg(long, value_name = "NUMBER", requires = "from_line")]
    pub(super) checksum: Option<u64>,
    #[command(flatten)]
    pub(super) continued: JobArgs,
    /// Count the new, changed and equal keys, but change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
}

impl ImportArgs {
    /// The same import, with further flags.
    pub(super) fn command(&self, more: &[(&str, String)], context: &Context) -> String {
        let flags = [
            ("keyspace", self.keyspace.as_ref().map(KeyspaceName::to_string)),
            ("sync", self.sync.clone()),
            ("delete-at-most", self.delete_at_most.map(|limit| limit.to_string())),
            ("rate", self.rate.map(|rate| rate.to_string())),
        ];
        let flags = flags.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let flags: Vec<_> =
            self.format.flags().into_iter().chain(flags).chain(more.iter().cloned()).collect();

        let switches = [
            (self.without_etcd, " --without-etcd"),
            (self.keep_expired, " --keep-expired"),
            (true, self.format.switches()),
            (self.dry_run, " --dry-run"),
        ];
        let switches: String =
            switches.into_iter().filter_map(|(is_given, switch)| is_given.then_some(switch)).collect();
        context.command(&format!("import {}{switches}", shell_word(&self.file)), &flags)
    }

    /// The same import from this line on. A sync begins again.
    pub(super) fn continuation(&self, line: u64, context: &Context) -> String {
        let job = self.continued.job.map(|job| ("job", job.to_string()));
        let checksum = self.checksum.map(|checksum| ("checksum", checksum.to_string()));
        let from_line = self.sync.is_none().then(|| ("from-line", line.to_string()));
        self.command(&Vec::from_iter(job.into_iter().chain(checksum).chain(from_line)), context)
    }

    /// The same import as a part of the job with this undo.
    pub(super) fn continuing(&self, undo: Option<&Undo>) -> ImportArgs {
        let continued = JobArgs { job: undo.map(|undo| undo.job).or(self.continued.job) };
        ImportArgs { continued, ..self.clone() }
    }

    /// All keys of the job begin with `prefix`.
    pub(super) fn print_undo(&self, job: Job, prefix: &str, context: &Context) -> Undo {
        let mut flags = Vec::from_iter(self.keyspace.iter().map(|name| ("keyspace", name.to_string())));
        flags.extend((!prefix.is_empty()).then(|| ("prefix", prefix.to_owned())));
        flags.push(("undo", job.to_string()));
        Undo::print("import", job, context.command("revert", &flags), context)
    }

    pub(super) fn advisor(&self, context: &Context) -> Advisor {
        let stem =
            Path::new(&self.file).file_stem().and_then(|stem| stem.to_str()).filter(|stem| *stem != "-");
        let prefix = match (&self.sync, &self.keyspace) {
            (Some(prefix), _) => prefix.clone(),
            (None, Some(_)) => String::new(),
            (None, None) => format!("{}/", stem.unwrap_or("row")),
        };
        Advisor { command: self.command(&[], context), prefix }
    }
}
