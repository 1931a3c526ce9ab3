//! Finds the keyspace of a stored key. Pure.

use quorate_base::types::keyspace::{Definition, Keyspace, KeyspaceName, Layout};
use quorate_base::types::{Key, KeyRange};

use crate::commands::common::records::Record;

/// The keyspaces of a cluster, without deleted ones, sorted by prefix.
#[derive(Debug, Default)]
pub struct KeyspaceMap(Vec<Keyspace>);

impl KeyspaceMap {
    /// Creates the map from placement's list.
    pub fn new(definitions: Vec<Definition>) -> KeyspaceMap {
        let there = definitions.into_iter().filter(|known| !known.retired);
        let mut keyspaces: Vec<Keyspace> = there.map(|known| known.keyspace).collect();
        keyspaces.sort_by(|one, other| one.prefix.cmp(&other.prefix));
        KeyspaceMap(keyspaces)
    }

    pub fn insert(&mut self, keyspace: Keyspace) {
        let index = self.0.partition_point(|known| known.prefix < keyspace.prefix);
        self.0.insert(index, keyspace);
    }

    pub fn named(&self, name: &KeyspaceName) -> Option<&Keyspace> {
        self.0.iter().find(|keyspace| keyspace.name == *name)
    }

    /// The keyspaces that can have keys in a range.
    pub fn inside(&self, range: &KeyRange) -> impl Iterator<Item = &Keyspace> {
        let keyspaces = self.0.iter();
        keyspaces.filter(move |keyspace| keyspace.reaches_into(range))
    }

    /// The hash keyspace that contains a stored key.
    pub fn hash_keyspace_of(&self, stored: &Key) -> Option<&Keyspace> {
        // No prefix is a prefix of another one, so only the last one up to the key is possible.
        let end = self.0.partition_point(|keyspace| keyspace.prefix <= *stored);
        let keyspace = self.0[..end].last()?;
        let is_hash = keyspace.layout != Layout::Ordered;
        (is_hash && keyspace.user_key(stored).is_some()).then_some(keyspace)
    }

    /// Converts an imported record to its stored key. `within` is the keyspace given with `--keyspace`. The
    /// error is a message for the user.
    pub fn stored(&self, record: Record, within: Option<&Keyspace>) -> Result<Record, String> {
        match (within, &record.hash_keyspace) {
            (None, None) => Ok(record),
            (None, Some(name)) => self.check(name, &record.key).map(|()| record),
            (Some(_), Some(name)) => Err(format!(
                "the key is stored in the form of hash keyspace {name}; import this file without --keyspace"
            )),
            (Some(keyspace), None) => {
                let (length, most) = (record.key.len(), keyspace.key_bytes_max());
                if length > most {
                    let name = &keyspace.name;
                    return Err(format!("the key has {length} bytes; keyspace {name} allows at most {most}"));
                }
                Ok(Record { key: keyspace.stored_key(&record.key), ..record })
            }
        }
    }

    /// Checks that reads in the keyspace will find the stored key.
    fn check(&self, name: &KeyspaceName, stored: &Key) -> Result<(), String> {
        let Some(keyspace) = self.named(name) else {
            return Err(format!(
                "the key belongs to hash keyspace {name}, which does not exist in this cluster: import the \
                 definitions at the start of the export too, or create the keyspace with the same prefix and number of buckets first"
            ));
        };
        match keyspace.user_key(stored) {
            Some(_) => Ok(()),
            None => Err(other_layout(name)),
        }
    }
}

/// The error for a keyspace that exists with another layout than in the imported file.
pub fn other_layout(name: &KeyspaceName) -> String {
    format!(
        "keyspace {name} exists in this cluster with another prefix, kind or number of buckets: export and import \
         with --keyspace {name} instead"
    )
}

/// Whether both keyspaces map every key to the same stored key.
pub fn has_same_layout(one: &Keyspace, other: &Keyspace) -> bool {
    let buckets = |keyspace: &Keyspace| match keyspace.layout {
        Layout::Ordered => None,
        Layout::Hash(buckets) => Some(buckets.count),
    };
    one.prefix == other.prefix && buckets(one) == buckets(other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::keyspace::Buckets;

    fn hash(name: &str, count: u32) -> Keyspace {
        let layout = Layout::Hash(Buckets::of(Some(count), None));
        Keyspace::new(name.parse().unwrap(), None, layout).unwrap()
    }

    fn map(keyspaces: &[Keyspace]) -> KeyspaceMap {
        let definition = |keyspace: &Keyspace| Definition { keyspace: keyspace.clone(), retired: false };
        KeyspaceMap::new(keyspaces.iter().map(definition).collect())
    }

    #[test]
    fn a_stored_key_is_found_only_in_its_hash_keyspace() {
        let users = Keyspace::new("users".parse().unwrap(), None, Layout::Ordered).unwrap();
        let (orders, events) = (hash("orders", 16), hash("events", 256));
        let map = map(&[orders.clone(), users.clone(), events.clone()]);
        let found = |stored: &Key| map.hash_keyspace_of(stored).map(|it| it.name.to_string());
        for keyspace in [&orders, &events] {
            let stored = keyspace.stored_key(b"1001");
            assert_eq!(found(&stored), Some(keyspace.name.to_string()));
        }
        assert_eq!(found(&users.stored_key(b"1001")), None);
        for other in ["", "a", "orders/1001", "orders0", "z"] {
            assert_eq!(found(&Key::from(other)), None, "{other}");
        }
    }

    #[test]
    fn records_that_reads_would_not_find_are_refused() {
        let record = |key: Key, hash_keyspace: Option<&str>| Record {
            ttl: None,
            key,
            value: "v".into(),
            hash_keyspace: hash_keyspace.map(|name| name.parse().unwrap()),
        };
        let orders = hash("orders", 16);
        let stored = record(orders.stored_key(b"k"), Some("orders"));
        let here = map(std::slice::from_ref(&orders));
        assert_eq!(here.stored(stored.clone(), None), Ok(stored.clone()));
        let user = record("k".into(), None);
        assert_eq!(here.stored(user.clone(), None), Ok(user.clone()));
        let placed = here.stored(user, Some(&orders)).unwrap();
        assert_eq!(placed.key, stored.key);
        for (map, within, expected) in [
            (map(&[]), None, "does not exist in this cluster"),
            (map(&[hash("orders", 2048)]), None, "number of buckets"),
            (here, Some(&orders), "without --keyspace"),
        ] {
            let error = map.stored(stored.clone(), within).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        let long = record(vec![b'k'; 2_040].into(), None);
        let error = map(&[]).stored(long, Some(&orders)).unwrap_err();
        assert!(error.contains("at most 2039"), "{error}");
    }
}
