//! Leases: their changes, and when they end. Pure.
//!
//! Deadlines are in the memory of the writer only. They are measured in **ticks** that the writer counts while it is
//! proven to be the writer, so that a pause of all nodes ends no lease. A new writer gives every lease its full time,
//! until it learns what the previous writer has left of it ([`LeaseTimes::continue_from`]).

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::types::Key;

use crate::etcd::names;
use crate::etcd::names::Lease;
use crate::etcd::overlay::View;
use crate::etcd::txn::{CHANGES_MAX, Evaluation, Failure, History};
use crate::wire::proto::etcd::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse,
};
use crate::wire::request::{EtcdRefusal, TimeLeft};

/// Ticks in a second.
pub const TICKS_PER_S: i64 = 2;
/// As in etcd.
const TTL_S_MIN: i64 = 2;
/// As in etcd.
const TTL_S_MAX: i64 = 9_000_000_000;
/// Leases that may end in one tick, so that other requests are answered meanwhile.
const ENDS_PER_TICK_MAX: usize = 500;
/// Leases whose time the next writer continues, so that they fit into one message. The others begin again.
const PASSED_ON_MAX: usize = 150_000;

/// Creates a lease.
pub fn grant<V: History>(
    evaluation: &mut Evaluation<'_, V>,
    request: &LeaseGrantRequest,
) -> Result<LeaseGrantResponse, Failure> {
    if request.ttl > TTL_S_MAX {
        return Err(EtcdRefusal::LeaseTooLong.into());
    }
    let stored = names::lease(request.id);
    if evaluation.stored(&stored)?.is_some() {
        return Err(EtcdRefusal::LeaseExists.into());
    }
    let ttl = request.ttl.max(TTL_S_MIN);
    evaluation.set(stored, Some(names::encode(&Lease { ttl_s: ttl, is_ending: false })));
    Ok(LeaseGrantResponse { header: evaluation.header(), id: request.id, ttl, error: String::new() })
}

/// Ends a lease and deletes its keys, as many as fit into one revision. Also returns whether keys are left.
pub fn revoke<V: History>(
    evaluation: &mut Evaluation<'_, V>,
    request: &LeaseRevokeRequest,
) -> Result<(LeaseRevokeResponse, bool), Failure> {
    let stored = names::lease(request.id);
    let lease = evaluation.stored(&stored)?.ok_or(EtcdRefusal::LeaseNotFound)?;
    let lease: Lease = names::decode("a lease", &lease)?;
    let attached = evaluation.scan(&names::attachments(request.id), CHANGES_MAX)?;
    let mut has_more = !attached.is_complete;
    for key in attached.items.iter().filter_map(|(stored, _)| names::attached_key(stored)) {
        if !evaluation.has_capacity() {
            has_more = true;
            break;
        }
        evaluation.delete_existing(&key)?;
    }
    let rest = has_more.then(|| names::encode(&Lease { is_ending: true, ..lease }));
    evaluation.set(stored, rest);
    Ok((LeaseRevokeResponse { header: evaluation.header() }, has_more))
}

/// The records that the next two revisions delete if a lease ends.
pub fn next_records(state: &impl View, lease: i64) -> crate::error::Result<Vec<Key>> {
    let attached = state.scan(&names::attachments(lease), CHANGES_MAX)?.items;
    Ok(attached.iter().filter_map(|(stored, _)| Some(names::record(&names::attached_key(stored)?))).collect())
}

#[derive(Debug, Default)]
pub struct LeaseTimes {
    now: i64,
    leases: BTreeMap<i64, LeaseTime>,
    ends: BTreeSet<(i64, i64)>,
}

#[derive(Debug, Clone, Copy)]
struct LeaseTime {
    ttl_s: i64,
    ends: i64,
    /// Whether this writer has granted or renewed the lease.
    is_own: bool,
}

impl LeaseTimes {
    /// Whether there are no leases.
    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    /// Gives a lease its full time. The tick in progress does not count, because it began earlier.
    pub fn begin(&mut self, id: i64, ttl_s: i64) {
        self.end(id);
        let ends = self.now.saturating_add(ttl_s.saturating_mul(TICKS_PER_S)).saturating_add(1);
        self.leases.insert(id, LeaseTime { ttl_s, ends, is_own: true });
        self.ends.insert((ends, id));
    }

    /// Gives a lease of an earlier writer its full time.
    pub fn load(&mut self, id: i64, ttl_s: i64) {
        self.begin(id, ttl_s);
        self.leases.entry(id).and_modify(|time| time.is_own = false);
    }

    /// The remaining times for the next writer, the shortest first.
    pub fn times_left(&self) -> Vec<TimeLeft> {
        let ends = self.ends.iter().take(PASSED_ON_MAX);
        ends.map(|(ends, id)| TimeLeft { lease: *id, ticks: ends - self.now }).collect()
    }

    /// Shortens the loaded leases that were not renewed since. `times` are those of the writer directly before this one, after
    /// its last answer.
    pub fn continue_from(&mut self, times: Vec<TimeLeft>) {
        for TimeLeft { lease, ticks } in times {
            // The count of this writer has begun at 0.
            if let Some(time) = self.leases.get_mut(&lease).filter(|time| !time.is_own && ticks < time.ends) {
                self.ends.remove(&(time.ends, lease));
                self.ends.insert((ticks, lease));
                time.ends = ticks;
            }
        }
    }

    /// Gives a lease its full time again and returns it. `None`: the lease has ended.
    pub fn renew(&mut self, id: i64) -> Option<i64> {
        let ttl_s = self.leases.get(&id)?.ttl_s;
        self.begin(id, ttl_s);
        Some(ttl_s)
    }

    /// Forgets a lease, because it ends.
    pub fn end(&mut self, id: i64) {
        if let Some(time) = self.leases.remove(&id) {
            self.ends.remove(&(time.ends, id));
        }
    }

    /// Remaining and full time of a lease, in seconds.
    pub fn remaining(&self, id: i64) -> Option<(i64, i64)> {
        let time = self.leases.get(&id)?;
        Some(((time.ends - self.now - 1).max(0) / TICKS_PER_S, time.ttl_s))
    }

    /// Counts a tick, and takes the leases that end.
    pub fn tick(&mut self) -> Vec<i64> {
        self.now += 1;
        let due = self.ends.iter().take_while(|(ends, _)| *ends <= self.now);
        let due: Vec<i64> = due.take(ENDS_PER_TICK_MAX).map(|(_, id)| *id).collect();
        due.iter().for_each(|id| self.end(*id));
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_ends_after_its_time_and_one_tick() {
        let mut times = LeaseTimes::default();
        times.begin(7, 2);
        let mut ticks = || (0..10).find(|_| !times.tick().is_empty());
        assert_eq!(ticks(), Some(4), "5 ticks, of which the first may be almost over");
        assert!(times.is_empty());
    }

    #[test]
    fn the_next_writer_continues_the_times_of_leases_that_it_has_not_renewed() {
        let mut previous = LeaseTimes::default();
        let mut next = LeaseTimes::default();
        for id in [7, 8] {
            previous.begin(id, 10);
            next.load(id, 10);
        }
        (0..12).for_each(|_| assert!(previous.tick().is_empty()));

        next.renew(8);
        (0..2).for_each(|_| assert!(next.tick().is_empty()));
        next.continue_from(previous.times_left());
        assert_eq!([next.remaining(7), next.remaining(8)], [Some((3, 10)), Some((9, 10))]);
    }

    #[test]
    fn a_renewal_gives_the_full_time_and_needs_a_lease() {
        let mut times = LeaseTimes::default();
        times.begin(7, 2);
        (0..4).for_each(|_| assert!(times.tick().is_empty()));
        assert_eq!(times.remaining(7), Some((0, 2)));
        assert_eq!(times.renew(7), Some(2));
        assert_eq!(times.remaining(7), Some((2, 2)));
        (0..4).for_each(|_| assert!(times.tick().is_empty()));
        assert_eq!(times.tick(), [7]);
        assert_eq!(times.renew(7), None);
        assert_eq!(times.remaining(7), None);
    }
}
