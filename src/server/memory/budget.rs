//! A number of bytes that claims share.
//!
//! Unlike a semaphore, a budget can be exceeded: memory that exists already must count, and further claims then wait longer.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::sync::oneshot;

use quorate_base::env::sync::Locked;
use quorate_base::types::inspection::MemoryBudget;

/// Clones share the budget.
#[derive(Clone)]
pub struct Budget(Arc<Inner>);

struct Inner {
    name: &'static str,
    limit_bytes: usize,
    used_bytes: AtomicUsize,
    /// The next one first. Its callers limit its length.
    queue: Mutex<VecDeque<Waiter>>,
    /// The length of `queue`, so that other claims need no lock.
    waiters: AtomicUsize,
    waited: AtomicU64,
    refused: AtomicU64,
}

struct Waiter {
    /// Rises with each waiter.
    number: u64,
    bytes: usize,
    grant: oneshot::Sender<Claim>,
}

/// Bytes of a budget. Dropping the claim returns them.
pub struct Claim {
    budget: Budget,
    bytes: usize,
}

struct ClaimedBytes {
    bytes: Bytes,
    _claim: Claim,
}

impl Budget {
    pub fn new(name: &'static str, limit_bytes: usize) -> Budget {
        Budget(Arc::new(Inner {
            name,
            limit_bytes,
            used_bytes: AtomicUsize::new(0),
            queue: Mutex::default(),
            waiters: AtomicUsize::new(0),
            waited: AtomicU64::new(0),
            refused: AtomicU64::new(0),
        }))
    }

    pub fn limit_bytes(&self) -> usize {
        self.0.limit_bytes
    }

    pub fn used_bytes(&self) -> usize {
        self.0.used_bytes.load(SeqCst)
    }

    /// Whether so many bytes are free, and no claim waits for them.
    pub fn has_room(&self, bytes: usize) -> bool {
        self.0.waiters.load(SeqCst) == 0 && self.used_bytes() + bytes <= self.limit_bytes()
    }

    /// Whether half of the budget is free.
    pub fn is_ample(&self) -> bool {
        self.has_room(self.limit_bytes() / 2)
    }

    /// Takes bytes if `left_bytes` stay free, and no claim waits.
    pub fn try_take(&self, bytes: usize, left_bytes: usize) -> Option<Claim> {
        if self.0.waiters.load(SeqCst) > 0 {
            return None;
        }
        self.take_below(bytes, self.limit_bytes().saturating_sub(left_bytes))
    }

    /// Counts memory that exists already.
    pub fn count(&self, bytes: usize) -> Claim {
        self.0.used_bytes.fetch_add(bytes, SeqCst);
        Claim { budget: self.clone(), bytes }
    }

    /// Queues a claim. It gets at most half of the budget, so that it does not wait for all others to end.
    pub(super) fn enqueue(&self, bytes: usize) -> oneshot::Receiver<Claim> {
        let (grant, granted) = oneshot::channel();
        let bytes = bytes.min(self.limit_bytes() / 2);
        if let Some(claim) = self.try_take(bytes, 0) {
            drop(grant.send(claim));
            return granted;
        }

        let number = self.0.waited.fetch_add(1, Relaxed);
        let mut queue = self.0.queue.locked();
        queue.push_back(Waiter { number, bytes, grant });
        self.0.waiters.store(queue.len(), SeqCst);
        drop(queue);

        // Bytes may have been returned meanwhile.
        self.grant();
        granted
    }

    /// Serves the claims at the head of the queue, and removes those that nothing waits for any more.
    pub(super) fn grant(&self) {
        let mut granted = Vec::new();
        let mut queue = self.0.queue.locked();
        while let Some(first) = queue.pop_front() {
            if first.grant.is_closed() {
                continue;
            }
            let Some(claim) = self.take_below(first.bytes, self.limit_bytes()) else {
                queue.push_front(first);
                break;
            };
            granted.push((first.grant, claim));
        }
        self.0.waiters.store(queue.len(), SeqCst);
        drop(queue);

        // Without the lock, because a claim that is not received calls this function again.
        for (grant, claim) in granted {
            drop(grant.send(claim));
        }
    }

    /// The bytes that must be returned until all queued claims fit.
    pub(super) fn missing_bytes(&self) -> usize {
        let mut queue = self.0.queue.locked();
        queue.retain(|waiter| !waiter.grant.is_closed());
        self.0.waiters.store(queue.len(), SeqCst);

        let wanted: usize = queue.iter().map(|waiter| waiter.bytes).sum();
        (self.used_bytes() + wanted).saturating_sub(self.limit_bytes())
    }

    /// Reorders the claims that are queued now.
    pub(super) fn serve_newest_first(&self) {
        self.0.queue.locked().make_contiguous().sort_by_key(|waiter| Reverse(waiter.number));
    }

    /// Records that a request was refused because the budget is full.
    pub fn count_refusal(&self) {
        self.0.refused.fetch_add(1, Relaxed);
    }

    pub(super) fn report(&self) -> MemoryBudget {
        let mut report = MemoryBudget::new(self.0.name, self.limit_bytes() as u64, self.used_bytes() as u64);
        report.waited = self.0.waited.load(Relaxed);
        report.refused = self.0.refused.load(Relaxed);
        report
    }

    fn take_below(&self, bytes: usize, used_max: usize) -> Option<Claim> {
        let added = |used: usize| used.checked_add(bytes).filter(|sum| *sum <= used_max);
        self.0.used_bytes.try_update(SeqCst, SeqCst, added).ok()?;
        Some(Claim { budget: self.clone(), bytes })
    }
}

impl Claim {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a claim on the same budget.
    pub fn merge(&mut self, mut other: Claim) {
        assert!(Arc::ptr_eq(&self.budget.0, &other.budget.0), "claims on different budgets");
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Moves at most so many bytes to a claim of their own.
    #[must_use]
    pub fn split(&mut self, bytes: usize) -> Claim {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Claim { budget: self.budget.clone(), bytes }
    }

    /// Keeps the claim until these bytes and all their clones are dropped.
    pub fn attach_to(self, bytes: &mut Bytes) {
        *bytes = Bytes::from_owner(ClaimedBytes { bytes: std::mem::take(bytes), _claim: self });
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if self.bytes == 0 {
            return;
        }

        self.budget.0.used_bytes.fetch_sub(self.bytes, SeqCst);
        if self.budget.0.waiters.load(SeqCst) > 0 {
            self.budget.grant();
        }
    }
}

impl AsRef<[u8]> for ClaimedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_claims_are_served_in_order_and_no_other_passes_them() {
        let budget = Budget::new("test", 10);
        let mut existing = budget.count(12);
        let [mut large, cancelled, mut small] = [4, 1, 1].map(|bytes| budget.enqueue(bytes));
        drop(cancelled);
        assert_eq!(budget.missing_bytes(), 7);

        drop(existing.split(4));
        assert!(small.try_recv().is_err() && budget.try_take(1, 0).is_none());

        drop(existing.split(3));
        let granted = [large.try_recv().unwrap(), small.try_recv().unwrap()];
        assert_eq!(budget.used_bytes(), 10);
        drop((granted, existing));
        assert_eq!(budget.used_bytes(), 0);
    }
}
