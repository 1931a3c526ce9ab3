//! Imports the keys of etcd clients as a restore does, see [`crate::backup::etcd`]: all keys of a keyspace before its
//! first revision.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::etcd::names;
use quorate_api::standby_record::{etcd_keyspace_of, revisions_in};
use quorate_base::types::Key;
use quorate_base::types::keyspace::{Keyspace, KeyspaceName};
use quorate_base::types::standby::is_internal_key;
use quorate_client::Kv;

use crate::backup::etcd;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;

/// The kind of the error for a keyspace that etcd clients have used already.
pub const IN_USE: &str = "ETCD_KEYSPACE_IN_USE";

/// The keyspaces of etcd clients in an imported file.
pub struct EtcdImport {
    kv: Kv,
    is_left_out: bool,
    is_dry_run: bool,
    /// The newest revision in the file, of each keyspace that is being imported.
    newest: BTreeMap<KeyspaceName, i64>,
}

impl EtcdImport {
    /// Starts without a keyspace. `is_left_out`: no key of etcd clients is imported.
    pub fn new(kv: Kv, is_left_out: bool) -> EtcdImport {
        EtcdImport { kv, is_left_out, is_dry_run: false, newest: BTreeMap::new() }
    }

    /// From now on, keyspaces are only checked.
    pub fn set_dry_run(&mut self) {
        self.is_dry_run = true;
    }

    /// Whether keyspaces of etcd clients are left out.
    pub fn is_left_out(&self) -> bool {
        self.is_left_out
    }

    /// Refuses a keyspace whose revisions would go back. Changes nothing.
    pub async fn check(&self, name: &KeyspaceName) -> Result<(), Failure> {
        match !self.is_left_out && etcd::has_revisions(&self.kv, &Keyspace::for_etcd(name.clone())).await? {
            true => Err(in_use(name)),
            false => Ok(()),
        }
    }

    /// Whether the record with this stored key is imported.
    pub async fn takes(&mut self, key: &Key, value: &[u8]) -> Result<bool, Failure> {
        let is_taken = self.takes_key(key).await?;
        for (name, revision) in revisions_in(key, value, Duration::ZERO) {
            self.newest.entry(name).and_modify(|newest| *newest = revision.max(*newest));
        }
        Ok(is_taken)
    }

    async fn takes_key(&mut self, key: &Key) -> Result<bool, Failure> {
        let Some((name, stored)) = etcd_keyspace_of(key) else {
            return Ok(!is_internal_key(key));
        };
        if self.is_left_out {
            return Ok(false);
        }
        if !self.newest.contains_key(&name) {
            self.check(&name).await?;
            if !self.is_dry_run && !etcd::begin(&self.kv, &Keyspace::for_etcd(name.clone())).await? {
                return Err(in_use(&name));
            }
        }
        self.newest.entry(name).or_default();
        Ok(names::is_restored(&stored))
    }

    /// Lets etcd clients use the imported keyspaces. Their first revision is higher than those in the file.
    pub async fn finish(&self, context: &Context) -> Result<(), Failure> {
        for (name, newest) in &self.newest {
            let keyspace = Keyspace::for_etcd(name.clone());
            if !etcd::finish(&self.kv, &keyspace, *newest, Duration::ZERO).await? {
                context.environment.notify(etcd::stays_closed(name));
            }
        }
        Ok(())
    }
}

fn in_use(name: &KeyspaceName) -> Failure {
    let reason = format!(
        "etcd clients have used the keyspace {name} of this cluster, and its revisions would go back"
    );
    Failure::bad_input(reason).with_kind(IN_USE)
}
