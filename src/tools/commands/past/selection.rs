//! The stored keys that the options of `history`, `revert` and `import --sync` select. Pure.

use quorate_base::types::keyspace::{Definition, Keyspace, KeyspaceName, Layout, outside_etcd};
use quorate_base::types::standby::is_internal_key;
use quorate_base::types::{Key, KeyRange};

use crate::commands::common::failure::Failure;

pub(crate) struct Selection {
    pub(crate) keyspace: Option<Keyspace>,
    /// The keys as the user has named them.
    keys: KeyRange,
    /// Contains all selected stored keys.
    pub(crate) stored: KeyRange,
}

impl Selection {
    /// `known` are the keyspaces of the cluster.
    pub(crate) fn new(
        keys: KeyRange,
        keyspace: Option<&KeyspaceName>,
        known: &[Definition],
    ) -> Result<Selection, Failure> {
        let keyspace = keyspace.map(|name| find(name, known)).transpose()?;
        let stored = match &keyspace {
            None => keys.clone(),
            Some(keyspace) if keys.is_of_key() => KeyRange::of_key(&keyspace.stored_key(&keys.start)),
            Some(keyspace) if keyspace.layout == Layout::Ordered => keyspace.stored_range(&keys),
            // Each bucket can have keys of the range.
            Some(keyspace) => keyspace.range(),
        };
        if outside_etcd(&stored).is_empty() {
            return Err(Failure::bad_input(
                "keys of etcd clients have revisions instead of versions; nothing was changed; read an earlier value with \
                 `etcdctl get --rev`, or use `quorate restore --to` in a new cluster",
            ));
        }
        Ok(Selection { keyspace, keys, stored })
    }

    /// The stored key, if only one is selected.
    pub(super) fn only_key(&self) -> Option<&Key> {
        self.stored.is_of_key().then_some(&self.stored.start)
    }

    /// The ranges to read, which leave out the keys of etcd clients. There is at least one.
    pub(crate) fn parts(&self) -> Vec<KeyRange> {
        outside_etcd(&self.stored)
    }

    /// Whether a key of the parts is selected.
    pub(crate) fn contains(&self, stored: &Key) -> bool {
        match &self.keyspace {
            Some(keyspace) => keyspace.user_key(stored).is_some_and(|key| self.keys.contains(&key)),
            None => !is_internal_key(stored),
        }
    }

    /// A selected key as the user would name it.
    pub(crate) fn user_key(&self, stored: &Key) -> Key {
        self.keyspace
            .as_ref()
            .and_then(|keyspace| keyspace.user_key(stored))
            .unwrap_or_else(|| stored.clone())
    }
}

fn find(name: &KeyspaceName, known: &[Definition]) -> Result<Keyspace, Failure> {
    match known.iter().find(|known| known.keyspace.name == *name) {
        Some(known) if !known.retired => Ok(known.keyspace.clone()),
        Some(_) => Err(Failure::not_found(format!(
            "keyspace {name} was deleted; nothing was changed; {}",
            way_back(name)
        ))),
        None => Err(Failure::not_found(format!("keyspace {name} does not exist; nothing was changed"))),
    }
}

/// What to do about a deleted keyspace.
pub(super) fn way_back(name: &KeyspaceName) -> String {
    format!(
        "to get it back under a new name, use `quorate restore PLACE --keyspace {name} --as NAME --to TIME`"
    )
}
