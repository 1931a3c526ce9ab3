//! Whether a write needs more space in a keyspace that has reached its limit. Pure.
//!
//! The sizes are compared before the write is proposed, so concurrent writes can count the same freed bytes. Like the delay of
//! the limit itself, that lets a keyspace exceed its limit a little.

use quorate_api::error::Error;
use quorate_api::etcd::names;
use quorate_base::types::keyspace::in_etcd_keyspace;
use quorate_base::types::limits::FullKeyspace;
use quorate_base::types::request::Mutation;
use quorate_base::types::{Key, Value};

/// The changes of a write in one full keyspace, and the space that they need as far as it is known.
pub(crate) struct Growth<'a> {
    keyspace: FullKeyspace,
    /// The bytes of the new keys and values, less those that are known to be replaced.
    bytes: usize,
    /// The changes whose present values are not known yet.
    unread: Vec<&'a Mutation>,
}

impl<'a> Growth<'a> {
    /// The growth if all keys are new.
    pub(crate) fn of(keyspace: FullKeyspace, operations: &'a [Mutation]) -> Growth<'a> {
        let counts = |key: &Key| key.starts_with(&keyspace.prefix) && !names::is_always_written(key);
        let unread: Vec<_> = operations.iter().filter(|operation| counts(operation.key())).collect();
        Growth { keyspace, bytes: unread.iter().copied().map(bytes_after).sum(), unread }
    }

    /// Whether the write is known to need no more space.
    pub(crate) fn fits(&self) -> bool {
        self.bytes == 0
    }

    /// Subtracts the values that `read` knows, until the write fits. `Some(None)`: the key is absent.
    pub(crate) fn subtract_known(&mut self, read: impl Fn(&Key) -> Option<Option<Value>>) {
        for operation in self.take_unread() {
            if self.fits() {
                return;
            }
            match read(operation.key()) {
                Some(present) => self.subtract(operation, present),
                None => self.unread.push(operation),
            }
        }
    }

    pub(crate) fn take_unread(&mut self) -> Vec<&'a Mutation> {
        std::mem::take(&mut self.unread)
    }

    /// Subtracts the value that a change replaces.
    pub(crate) fn subtract(&mut self, operation: &Mutation, present: Option<Value>) {
        let freed = present.map_or(0, |present| match operation.adds() {
            // A number has at most 20 characters, so a counter may get another digit.
            true => bytes_after(operation),
            false => bytes_of(operation.key(), &present),
        });
        self.bytes = self.bytes.saturating_sub(freed);
    }

    /// The error for a write that does not fit.
    pub(crate) fn into_refusal(self) -> Error {
        Error::KeyspaceFull { name: self.keyspace.name, limit_bytes: self.keyspace.limit_bytes }
    }
}

fn bytes_after(operation: &Mutation) -> usize {
    match operation {
        Mutation::Put { key, value } | Mutation::PutWithTtl { key, value, .. } => bytes_of(key, value),
        Mutation::Add { key, amount } | Mutation::AddWithTtl { key, amount, .. } => {
            key.len() + amount.to_string().len()
        }
        Mutation::Delete { .. } => 0,
    }
}

/// The record of an etcd client counts with the client's value only: its revisions get longer by themselves.
fn bytes_of(key: &Key, value: &Value) -> usize {
    let is_record = in_etcd_keyspace(key).is_some_and(|(_, stored)| stored.starts_with(&names::record(b"")));
    let record = is_record.then(|| names::decode::<names::Record>("a record", value).ok()).flatten();
    key.len() + record.map_or(value.len(), |record| record.value.len())
}
