//! The options of `quorate restore`, and the commands that its messages suggest.

use clap::Args;
use serde_json::json;

use quorate_base::types::KeyRange;
use quorate_base::types::command::{command_with, shell_word};
use quorate_base::types::keyspace::{Definition, Keyspace, KeyspaceName};

use crate::backup::chain::Chain;
use crate::backup::choice::WantedKeys;
use crate::backup::finished::Coverage;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::copies::backup_choice::BackupArgs;

#[derive(Debug, Args)]
#[command(after_help = "\
Restores keyspaces, placement rules, settings and records. Keys, keyspaces, rules and settings that
the cluster has are not changed. Limits are set after the records.

After an interruption, the same command continues with the same moment, also if there are newer
backups. Another moment needs an empty range. A finished restore is repeated only with --again.

Let clients in after the end, since they would not find the keys that are still missing.

Keys end when they would have ended in their cluster, and expired ones are left out. A key with a time
to live of up to 10 minutes may be a lock that was renewed after the backup. So the command ends only
when the new cluster has run for the longest of these times.

Keys of etcd clients are restored into a cluster whose etcd API was not used yet. The API answers
UNAVAILABLE until the end. Clients then read all keys again, since earlier revisions are compacted.

With --to, the missing keys get the values of that time. To undo a mistake, use `quorate revert`
instead, which also replaces wrong values. With --as, a keyspace is restored
into a new one, which gets its layout and its placement rules, but not its limits or roles. A
keyspace that was deleted in this cluster can be restored only with --as.

With --users, the users and roles of the newest backup are restored before the keys. This needs the
level admin. Those that the cluster has are kept. A user that conflicts with them is skipped, and the
command exits with 1 after it has restored the rest.

All needed files are checked before anything is changed.

Example:
  quorate restore /backups
  quorate restore s3://backups/quorate
  quorate restore /backups --users --tls-dir certs/n1
  quorate restore /backups --dry-run
  quorate restore /backups --to 2026-12-20T01:59:30Z
  quorate restore /backups --prefix user/ --to 15m
  quorate restore /backups --key-file backup.keys
  quorate restore /backups --keyspace orders --as orders-old --to 2026-12-20T01:59:30Z
  quorate restore /backups --backup 20261220T020003.120Z-1597676574 --prefix user/")]
pub struct RestoreArgs {
    /// Directory or s3://BUCKET/PATH with the backups
    pub(super) place: String,
    #[command(flatten)]
    pub(super) backup: BackupArgs,
    /// Restore only keys that begin with this prefix
    #[arg(long, value_name = "KEY", conflicts_with = "keyspace")]
    pub(super) prefix: Option<String>,
    /// Restore only this keyspace
    #[arg(long, value_name = "NAME")]
    pub(super) keyspace: Option<KeyspaceName>,
    /// Restore the keyspace into a new one with this name, beside the original
    #[arg(long = "as", value_name = "NAME", requires = "keyspace", conflicts_with = "prefix")]
    pub(super) new_name: Option<KeyspaceName>,
    /// Leave out this keyspace with its rules and its limit; can be repeated
    #[arg(long, value_name = "NAME", conflicts_with = "keyspace")]
    pub(super) without_keyspace: Vec<KeyspaceName>,
    /// Leave out the keys of etcd clients
    #[arg(long)]
    pub(super) without_etcd: bool,
    /// Also restore the users and roles, with their tokens, passwords and names of certificates
    #[arg(long)]
    pub(super) users: bool,
    /// Restore the users and roles, but no keys. With --backup, those of that backup
    #[arg(long, conflicts_with_all = ["prefix", "keyspace", "without_keyspace", "without_etcd"])]
    pub(super) only_users: bool,
    /// Restore the keys of a cluster with users into one in which every client can use them
    #[arg(long, conflicts_with_all = ["users", "only_users"])]
    pub(super) accept_open: bool,
    /// Repeat a restore that has finished. Brings back the keys and users that were deleted since
    #[arg(long)]
    pub(super) again: bool,
    /// Give every key its full time to live again, also a key that has expired since the backup
    #[arg(long)]
    pub(super) keep_expired: bool,
    /// Do not wait for locks that clients of the lost cluster may still hold
    #[arg(long)]
    pub(super) ignore_locks: bool,
    /// Restore although the cluster has keys from an unfinished restore of another moment
    #[arg(long)]
    pub(super) accept_mixed: bool,
    /// Restore a backup that is not complete
    #[arg(long)]
    pub(super) accept_incomplete: bool,
    /// Print the number of selected keys, and how many of them the cluster lacks, but change nothing
    #[arg(long)]
    pub(super) dry_run: bool,
}

impl RestoreArgs {
    pub(super) fn check(&self) -> Result<(), Failure> {
        if self.users && self.new_name.is_some() {
            return Err(Failure::bad_input(
                "--users cannot be used with --as, since the roles name the original keys; nothing was changed",
            ));
        }
        Ok(())
    }

    /// A copy under another name is for looking at the keys of that moment.
    pub(super) fn lets_keys_expire(&self) -> bool {
        !self.keep_expired && self.new_name.is_none()
    }

    pub(super) fn wanted_keys(&self) -> WantedKeys {
        match (&self.keyspace, &self.prefix) {
            (Some(name), _) => WantedKeys::Keyspace(name.clone()),
            (None, Some(prefix)) => WantedKeys::Range(KeyRange::of_prefix(prefix.as_bytes())),
            (None, None) => WantedKeys::All,
        }
    }

    /// What a restore of these keys brings into the cluster.
    pub(super) fn coverage(&self, keys: &[KeyRange], chain: &Chain) -> Coverage {
        Coverage {
            source: chain.last().manifest.cluster.clone(),
            new_name: self.new_name.as_ref().map(KeyspaceName::to_string),
            keys: keys.to_vec(),
            has_users: self.users || self.only_users,
        }
    }

    /// Identifies the repetitions of this command, if they would choose another moment.
    pub(super) fn moving_options(&self) -> Option<String> {
        let keyspace = self.keyspace.as_ref();
        let new_name = self.new_name.as_ref();
        let keys =
            [self.prefix.as_deref(), keyspace.map(KeyspaceName::as_str), new_name.map(KeyspaceName::as_str)];
        Some(json!([self.backup.moving_moment()?, keys]).to_string())
    }

    /// The options that a command must repeat to finish this restore, besides those that choose the backup.
    pub(super) fn scope(&self) -> String {
        let switches = [
            (self.without_etcd, " --without-etcd"),
            (self.users, " --users"),
            (self.accept_open, " --accept-open"),
            (self.again, " --again"),
            (self.keep_expired, " --keep-expired"),
            (self.ignore_locks, " --ignore-locks"),
            (self.accept_incomplete, " --accept-incomplete"),
        ];
        let switches: String =
            switches.into_iter().filter(|(is_set, _)| *is_set).map(|(_, word)| word).collect();

        let mut flags: Vec<(&str, String)> = Vec::new();
        flags.extend(self.prefix.clone().map(|prefix| ("prefix", prefix)));
        flags.extend(self.keyspace.as_ref().map(|name| ("keyspace", name.to_string())));
        flags.extend(self.new_name.as_ref().map(|name| ("as", name.to_string())));
        flags.extend(self.without_keyspace.iter().map(|name| ("without-keyspace", name.to_string())));
        command_with(&switches, &flags)
    }

    /// The command that restores a keyspace of the same moment under another name.
    fn command_as(
        &self,
        keyspace: &KeyspaceName,
        new_name: &str,
        chain: &Chain,
        context: &Context,
    ) -> String {
        let (unencrypted, backup) = self.backup.repeated(chain);
        let incomplete = if self.accept_incomplete { " --accept-incomplete" } else { "" };
        let open = if self.accept_open { " --accept-open" } else { "" };
        let words = format!("restore {}{unencrypted}{incomplete}{open}", shell_word(&self.place));
        let flags = [vec![("keyspace", keyspace.to_string()), ("as", new_name.to_owned())], backup].concat();
        context.command(&words, &flags)
    }

    /// What can be done about a keyspace of the backup that a cluster with the `known` ones cannot take.
    pub(super) fn ways_around(
        &self,
        keyspace: &Keyspace,
        known: &[Definition],
        chain: &Chain,
        context: &Context,
    ) -> String {
        let name = &keyspace.name;
        let mut ways = if keyspace.is_for_etcd() {
            "\nkeys of etcd clients cannot get another name; restore them into another cluster".to_owned()
        } else {
            let is_free = |new: &KeyspaceName| known.iter().all(|known| known.keyspace.name != *new);
            let new_name = format!("{name}-restored").parse().ok().filter(is_free);
            let new_name = new_name.as_ref().map_or("NEW-NAME", KeyspaceName::as_str);
            let command = self.command_as(name, new_name, chain, context);
            format!(
                "\nto restore it under another name, with a moment in --to at which it had its keys: {command}"
            )
        };
        if self.keyspace.is_none() {
            ways.push_str(&format!("\nto restore the other keys, add --without-keyspace {name}"));
        }
        ways
    }
}
