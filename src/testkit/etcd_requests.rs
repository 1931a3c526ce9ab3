//! Random requests of the etcd API, on few keys so that they meet. Pure.

use quorate_api::wire::proto::etcd::compare::TargetUnion;
use quorate_api::wire::proto::etcd::request_op::Request;
use quorate_api::wire::proto::etcd::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use quorate_api::wire::request::EtcdCommand;
use quorate_base::types::Key;

const KEYS: [&str; 9] = ["a", "aa", "ab", "b", "ba", "bb", "c", "ca", "d"];
const VALUES: [&str; 4] = ["", "x", "y", "yy"];

/// A request of a client.
#[derive(Debug, Clone, PartialEq)]
pub enum EtcdCall {
    /// Reads.
    Range(RangeRequest),
    /// Changes.
    Command(EtcdCommand),
}

/// Creates the same requests for the same seed.
#[derive(Debug, Clone)]
pub struct EtcdRequests {
    state: u64,
    /// The newest revision, near which the requests name others.
    pub revision: i64,
}

impl EtcdRequests {
    /// Begins a sequence.
    pub fn new(seed: u64) -> EtcdRequests {
        EtcdRequests { state: seed, revision: 1 }
    }

    /// A number below `end`, by SplitMix64.
    fn below(&mut self, end: u64) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % end
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn pick(&mut self, from: &[&'static str]) -> Key {
        Key::from_static(from[self.below(from.len() as u64) as usize].as_bytes())
    }

    fn range(&mut self) -> (Key, Key) {
        let key = self.pick(&KEYS);
        let end = match self.below(6) {
            0 => Key::from_static(b"\0"),
            1 | 2 => self.pick(&KEYS),
            _ => Key::new(),
        };
        (key, end)
    }

    fn near_revision(&mut self) -> i64 {
        self.revision + 3 - self.below(12) as i64
    }

    fn maybe_revision(&mut self) -> i64 {
        if self.one_in(4) { self.near_revision() } else { 0 }
    }

    /// The next request.
    pub fn next_call(&mut self) -> EtcdCall {
        EtcdCall::Command(match self.below(100) {
            0..30 => return EtcdCall::Range(self.read()),
            30..55 => EtcdCommand::Put(self.put()),
            55..65 => EtcdCommand::DeleteRange(self.delete()),
            65..99 => EtcdCommand::Txn(self.txn(2)),
            _ => {
                let revision = self.near_revision() - 5;
                EtcdCommand::Compact(CompactionRequest { revision, physical: self.one_in(2) })
            }
        })
    }

    fn read(&mut self) -> RangeRequest {
        let (key, range_end) = self.range();
        RangeRequest {
            key: if self.one_in(50) { Key::new() } else { key },
            range_end,
            limit: self.below(5) as i64 - 1,
            revision: self.maybe_revision(),
            sort_order: self.below(3) as i32,
            sort_target: if self.one_in(2) { self.below(5) as i32 } else { 0 },
            serializable: false,
            keys_only: self.one_in(5),
            count_only: self.one_in(8),
            min_mod_revision: if self.one_in(8) { self.near_revision() } else { 0 },
            max_mod_revision: if self.one_in(8) { self.near_revision() } else { 0 },
            min_create_revision: if self.one_in(8) { self.near_revision() } else { 0 },
            max_create_revision: if self.one_in(8) { self.near_revision() } else { 0 },
        }
    }

    fn put(&mut self) -> PutRequest {
        let ignore_value = self.one_in(8);
        PutRequest {
            key: self.pick(&KEYS),
            value: if ignore_value && !self.one_in(5) { Key::new() } else { self.pick(&VALUES) },
            lease: 0,
            prev_kv: self.one_in(2),
            ignore_value,
            ignore_lease: self.one_in(8),
        }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        let (key, range_end) = self.range();
        DeleteRangeRequest { key, range_end, prev_kv: self.one_in(2) }
    }

    /// A deletion inside a transaction. etcd does not notice that one without an upper bound deletes a key that the
    /// transaction also puts; Quorate refuses it.
    fn bounded_delete(&mut self) -> DeleteRangeRequest {
        let delete = self.delete();
        let range_end = if delete.range_end == "\0" { Key::new() } else { delete.range_end };
        DeleteRangeRequest { range_end, ..delete }
    }

    fn txn(&mut self, depth: u32) -> TxnRequest {
        let (compares, success, failure) = (self.below(3), self.below(4), self.below(3));
        TxnRequest {
            compare: (0..compares).map(|_| self.compare()).collect(),
            success: (0..success).map(|_| self.operation(depth)).collect(),
            failure: (0..failure).map(|_| self.operation(depth)).collect(),
        }
    }

    fn compare(&mut self) -> Compare {
        let (key, range_end) = self.range();
        let target = self.below(5) as i32;
        let small = self.below(3) as i64;
        let target_union = Some(match target {
            0 => TargetUnion::Version(small),
            1 => TargetUnion::CreateRevision(if self.one_in(2) { 0 } else { self.near_revision() }),
            2 => TargetUnion::ModRevision(if self.one_in(2) { 0 } else { self.near_revision() }),
            3 => TargetUnion::Value(self.pick(&VALUES)),
            _ => TargetUnion::Lease(small),
        });
        Compare { result: self.below(4) as i32, target, key, range_end, target_union }
    }

    fn operation(&mut self, depth: u32) -> RequestOp {
        let request = match self.below(if depth > 0 { 10 } else { 8 }) {
            0..3 => Request::RequestRange(self.read()),
            3..6 => Request::RequestPut(self.put()),
            6..8 => Request::RequestDeleteRange(self.bounded_delete()),
            _ => Request::RequestTxn(self.txn(depth - 1)),
        };
        RequestOp { request: Some(request) }
    }
}
