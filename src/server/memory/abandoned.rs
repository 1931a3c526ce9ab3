//! Counts a large write that stays in a queue after its caller has given up.
//!
//! Its port has then returned the bytes of the request. Clients that time out and retry would fill the memory with such writes.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use quorate_base::types::request::{Mutation, Write};

use crate::memory::budget::{Budget, Claim};

/// The lengths of the queues limit the memory of shorter writes.
const BYTES_MIN: usize = 4 * 1024;

/// The caller keeps this while it waits.
pub(crate) struct Waiting {
    queued: Queued,
    budget: Budget,
    bytes: usize,
}

/// The write keeps this. It gets a claim when the caller is gone.
#[derive(Clone, Default)]
pub(crate) struct Queued(Arc<OnceLock<Claim>>);

struct QueuedValue {
    value: Bytes,
    _queued: Queued,
}

impl Waiting {
    /// `None` for a short write.
    pub(crate) fn new(budget: &Budget, bytes: usize) -> Option<Waiting> {
        if bytes < BYTES_MIN {
            return None;
        }
        Some(Waiting { queued: Queued::default(), budget: budget.clone(), bytes })
    }

    /// The same for a write that counts as long as any clone of its first value exists.
    pub(crate) fn for_write(budget: &Budget, write: &mut Write) -> Option<Waiting> {
        let waiting = Waiting::new(budget, write.bytes())?;
        let value = write.operations_mut().iter_mut().find_map(|operation| match operation {
            Mutation::Put { value, .. } | Mutation::PutWithTtl { value, .. } => Some(value),
            Mutation::Delete { .. } | Mutation::Add { .. } | Mutation::AddWithTtl { .. } => None,
        })?;

        *value = Bytes::from_owner(QueuedValue { value: std::mem::take(value), _queued: waiting.queued() });
        Some(waiting)
    }

    pub(crate) fn queued(&self) -> Queued {
        self.queued.clone()
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let Queued(claim) = &self.queued;
        if Arc::strong_count(claim) > 1 {
            claim.get_or_init(|| self.budget.count(self.bytes));
        }
    }
}

impl AsRef<[u8]> for QueuedValue {
    fn as_ref(&self) -> &[u8] {
        &self.value
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::types::RequestId;

    use super::*;
    use quorate_base::types::request::WriteKind;

    #[test]
    fn a_write_counts_from_the_end_of_its_caller_until_it_leaves_its_queue() {
        let budget = Budget::new("test", 1);
        let operations = vec![Mutation::put("k".into(), vec![0; 9_999].into(), None)];
        let mut write = Write { id: RequestId::default(), kind: WriteKind::of(Vec::new(), operations) };

        let waiting = Waiting::for_write(&budget, &mut write);
        let queued = write.clone();
        assert_eq!(budget.used_bytes(), 0);
        drop((write, waiting));
        assert_eq!(budget.used_bytes(), 10_000, "an abandoned write is not counted");
        drop(queued);
        assert_eq!(budget.used_bytes(), 0);
    }
}
