//! Rejects native writes to keyspaces of etcd clients, because no watch would report them. Pure.
//!
//! They are accepted as long as a keyspace has no revision at all, because a restored backup is written natively.

use quorate_base::types::Key;
use quorate_base::types::keyspace::{Keyspace, in_etcd_keyspace};
use quorate_base::types::request::{WriteAnswer, WriteKind};

/// A native write would change keys of these keyspaces.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangesEtcdKeys(pub Vec<Keyspace>);

/// Whether a write may touch such a keyspace. Fast, since every native write is asked.
pub fn may_touch(kind: &WriteKind) -> bool {
    match kind {
        WriteKind::Keys { operations, .. } | WriteKind::WithRanges { operations, .. } => {
            operations.iter().any(|operation| in_etcd_keyspace(operation.key()).is_some())
        }
        WriteKind::Range { .. } => true,
    }
}

/// Ends a range deletion before the first of these keyspaces. Returns where it continues, if its range goes on behind.
pub fn stop_before(kind: &mut WriteKind, keyspaces: &[Keyspace]) -> Result<Option<Key>, ChangesEtcdKeys> {
    let touched = keyspaces.iter().filter(|keyspace| touches(kind, keyspace));
    let Some(first) = touched.clone().min_by_key(|keyspace| &keyspace.prefix) else {
        return Ok(None);
    };
    let keyspace = first.range();
    let inside = ChangesEtcdKeys(touched.cloned().collect());
    match kind {
        WriteKind::Range { range, .. } if !keyspace.contains(&range.start) => {
            let end = range.end.replace(keyspace.start);
            Ok(keyspace.end.filter(|behind| end.as_ref().is_none_or(|end| behind < end)))
        }
        WriteKind::Range { .. } | WriteKind::Keys { .. } | WriteKind::WithRanges { .. } => Err(inside),
    }
}

fn touches(kind: &WriteKind, keyspace: &Keyspace) -> bool {
    match kind {
        WriteKind::Keys { operations, .. } | WriteKind::WithRanges { operations, .. } => {
            operations.iter().any(|operation| operation.key().starts_with(&keyspace.prefix))
        }
        WriteKind::Range { range, .. } => keyspace.reaches_into(range),
    }
}

/// Adds the key at which a deletion continues to its outcome.
pub fn continue_behind(outcome: WriteAnswer, behind: Option<Key>) -> WriteAnswer {
    match outcome {
        WriteAnswer::Done { version, deleted, resume, numbers, waited } => {
            WriteAnswer::Done { version, deleted, resume: resume.or(behind), numbers, waited }
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::names;
    use quorate_base::types::KeyRange;
    use quorate_base::types::request::Mutation;

    fn keyspaces() -> [Keyspace; 3] {
        // By name, `a` comes before `a.b`. By prefix it does not.
        ["a", "a.b", "etcd"].map(|name| Keyspace::for_etcd(name.parse().unwrap()))
    }

    #[test]
    fn a_deletion_of_all_keys_leaves_the_keyspaces_out() {
        let [a, b, etcd] = keyspaces();
        let mut rest = Some(Key::new());
        for keyspace in [b, a, etcd] {
            let start = rest.unwrap();
            let mut deletion = WriteKind::Range { range: KeyRange { start, end: None }, limit: 10 };
            rest = stop_before(&mut deletion, &keyspaces()).unwrap();
            let WriteKind::Range { range, .. } = &deletion else { panic!("{deletion:?}") };
            assert_eq!((&range.end, &rest), (&Some(keyspace.range().start), &keyspace.range().end));
        }
        let mut last = WriteKind::Range { range: KeyRange { start: rest.unwrap(), end: None }, limit: 10 };
        assert_eq!(stop_before(&mut last, &keyspaces()), Ok(None));
    }

    #[test]
    fn writes_inside_a_keyspace_are_refused() {
        let [a, _, etcd] = keyspaces();
        let range = KeyRange { start: a.prefix.clone(), end: None };
        let mut inside = WriteKind::Range { range, limit: 10 };
        let refused = ChangesEtcdKeys(vec![a.clone(), etcd]);
        assert_eq!(stop_before(&mut inside, &keyspaces()), Err(refused));
        let delete = |key: Key| {
            let operations = vec![Mutation::Delete { key }];
            let mut kind = WriteKind::Keys { conditions: Vec::new(), operations };
            (may_touch(&kind), stop_before(&mut kind, &keyspaces()))
        };
        let key = a.with_prefix(&names::record(b"a"));
        assert_eq!(delete(key), (true, Err(ChangesEtcdKeys(vec![a]))));
        assert_eq!(delete("a".into()), (false, Ok(None)));
    }
}
