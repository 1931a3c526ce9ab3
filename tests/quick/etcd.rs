//! The etcd API without a server: requests are evaluated on stored keys in memory and compared with a model.

use std::collections::{BTreeMap, BTreeSet};

use quorate::error::Result;
use quorate::etcd::command::{evaluate, native_write};
use quorate::etcd::election;
use quorate::etcd::election::Entered;
use quorate::etcd::names;
use quorate::etcd::names::{Change, Record};
use quorate::etcd::overlay::{Found, View};
use quorate::etcd::range::Selection;
use quorate::etcd::txn::{Failure, History};
use quorate::testkit::etcd_model::EtcdModel;
use quorate::testkit::etcd_requests::{EtcdCall, EtcdRequests};
use quorate::types::{Key, KeyRange, Timestamp, Value};
use quorate::wire::proto::etcd::range_request::{SortOrder, SortTarget};
use quorate::wire::proto::etcd::request_op::Request;
use quorate::wire::proto::etcd::response_op::Response;
use quorate::wire::proto::etcd::{
    KeyValue, LeaseGrantRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
};
use quorate::wire::request::{EtcdAnswer, EtcdCommand, EtcdResponse};

type Keys = BTreeMap<Key, Value>;

/// The stored keys at one revision.
struct At<'a>(&'a Keys);

impl View for At<'_> {
    fn get(&self, key: &Key) -> Result<Option<Value>> {
        Ok(self.0.get(key).cloned())
    }

    fn scan(&self, range: &KeyRange, keys_max: usize) -> Result<Found> {
        let inside = self.0.iter().filter(|(key, _)| range.contains(key));
        let mut items: Vec<_> = inside.map(|(key, value)| (key.clone(), value.clone())).collect();
        let is_complete = items.len() <= keys_max;
        items.truncate(keys_max);
        Ok(Found { items, is_complete })
    }
}

/// The stored keys at all revisions, from 1 on.
struct Stored(Vec<Keys>);

impl Stored {
    fn now(&self) -> &Keys {
        self.0.last().unwrap()
    }

    fn answer(&mut self, command: &EtcdCommand) -> EtcdAnswer {
        let revision = self.0.len() as i64;
        let evaluated = match evaluate(self, revision, command) {
            Ok(evaluated) => evaluated,
            Err(Failure::Refused(refusal)) => return Err(refusal),
            Err(Failure::Unreadable(error)) => panic!("{error}"),
        };
        let is_revision = !evaluated.changes.listed.is_empty();
        let (_, changed) = native_write(evaluated.changes, Timestamp(1), revision)?;
        let mut keys = self.now().clone();
        for (key, value) in changed {
            match value {
                Some(value) => keys.insert(key, value),
                None => keys.remove(&key),
            };
        }
        if is_revision {
            self.0.push(keys);
        } else {
            *self.0.last_mut().unwrap() = keys;
        }
        Ok(evaluated.response)
    }

    fn records(&self) -> BTreeMap<Key, Record> {
        let record = |(stored, value): (&Key, &Value)| {
            Some((names::user_key(stored)?, names::decode("a record", value).unwrap()))
        };
        self.now().iter().filter_map(record).collect()
    }
}

impl View for Stored {
    fn get(&self, key: &Key) -> Result<Option<Value>> {
        At(self.now()).get(key)
    }

    fn scan(&self, range: &KeyRange, keys_max: usize) -> Result<Found> {
        At(self.now()).scan(range, keys_max)
    }
}

impl History for Stored {
    fn at(&self, revision: i64) -> Result<Option<impl View>> {
        Ok(self.0.get(revision as usize - 1).map(At))
    }
}

#[test]
fn evaluated_requests_have_the_answers_and_changes_of_the_model() {
    let mut model = EtcdModel::default();
    let mut stored = Stored(vec![Keys::new()]);
    let mut requests = EtcdRequests::new(7);
    let mut refusals = 0;
    for number in 0..3_000 {
        let EtcdCall::Command(command) = requests.next_call() else { continue };
        if is_refused_before(&command) {
            continue;
        }
        let before = model.revision();
        let (expected, answer) = (model.answer(&command), stored.answer(&command));
        assert_eq!(answer, expected, "request {number}: {command:#?}");
        refusals += usize::from(answer.is_err());
        requests.revision = model.revision();
        assert_eq!(stored.0.len() as i64, model.revision());
        let records = stored.records().into_iter().map(|(key, record)| record.into_message(key));
        assert!(records.eq(model.keys().cloned()), "request {number}: {command:#?}");
        if model.revision() > before {
            let listed = stored.now().get(&names::revision(model.revision())).unwrap();
            let listed: Vec<Change> = names::decode("a list", listed).unwrap();
            let keys: BTreeSet<&Key> = listed.iter().map(Change::key).collect();
            assert!(keys.len() == listed.len() && !keys.is_empty(), "each changed key is listed once");
        }
    }
    assert!(model.revision() > 800 && refusals > 50, "{} {refusals}", model.revision());
}

fn is_refused_before(command: &EtcdCommand) -> bool {
    use quorate::etcd::check;
    let checked = match command {
        EtcdCommand::Put(put) => check::put(put),
        EtcdCommand::DeleteRange(delete) => check::delete_range(delete),
        EtcdCommand::Txn(txn) => check::txn(txn),
        _unchecked => Ok(()),
    };
    checked.is_err()
}

fn txn(stored: &mut Stored, request: TxnRequest) -> TxnResponse {
    match stored.answer(&EtcdCommand::Txn(request)).unwrap() {
        EtcdResponse::Txn(response) => response,
        other => panic!("{other:?}"),
    }
}

/// The first key of a range.
fn first(stored: &mut Stored, range: RangeRequest) -> Option<Key> {
    let read = RequestOp { request: Some(Request::RequestRange(range)) };
    let response = txn(stored, TxnRequest { success: vec![read], ..Default::default() });
    match response.responses[0].response.clone().unwrap() {
        Response::ResponseRange(range) => range.kvs.into_iter().next().map(|kv| kv.key),
        other => panic!("{other:?}"),
    }
}

fn enter(stored: &mut Stored, lease: i64, value: &'static str) -> Entered {
    let name = Key::from_static(b"job");
    let response = txn(stored, election::enter(&name, lease, value.into()));
    election::entered(&name, lease, &response).unwrap()
}

#[test]
fn candidates_lead_in_the_order_in_which_they_entered() {
    let mut stored = Stored(vec![Keys::new(), Keys::new()]);
    for id in [0x1f, 0x0a] {
        stored.answer(&EtcdCommand::LeaseGrant(LeaseGrantRequest { id, ttl: 60 })).unwrap();
    }
    let name = Key::from_static(b"job");
    let one = enter(&mut stored, 0x1f, "one");
    let two = enter(&mut stored, 0x0a, "two");
    assert!(one.leads && !two.leads && one.earlier.is_none());
    assert_eq!((&one.candidate.key[..], &two.candidate.key[..]), (&b"job/1f"[..], &b"job/a"[..]));
    assert_eq!(enter(&mut stored, 0x1f, "other"), Entered { earlier: Some("one".into()), ..one.clone() });
    let before_two = election::predecessor(&name, two.candidate.created);
    assert_eq!(first(&mut stored, before_two.clone()), Some("job/1f".into()));
    assert!(txn(&mut stored, election::proclaim(&one.candidate, "new".into())).succeeded);
    assert_eq!(first(&mut stored, election::leader(&name)), Some("job/1f".into()));
    assert!(txn(&mut stored, election::resign(&one.candidate)).succeeded);
    assert_eq!(first(&mut stored, before_two), None);
    assert_eq!(first(&mut stored, election::leader(&name)), Some("job/a".into()));
    // Its key may exist again, but then it is another candidate.
    enter(&mut stored, 0x1f, "one");
    assert!(!txn(&mut stored, election::proclaim(&one.candidate, "late".into())).succeeded);
    assert!(!txn(&mut stored, election::resign(&one.candidate)).succeeded);
}

#[test]
fn a_read_with_a_limit_keeps_few_keys_and_stops_early_in_the_order_of_keys() {
    const VALUE: &[u8] = &[0; 10_000];
    // The order, the lowest revision, the keys of the response, and how many of 100 keys are read.
    let cases = [
        (SortTarget::Key, SortOrder::Ascend, 0, [0, 1], 3),
        (SortTarget::Key, SortOrder::Descend, 0, [99, 98], 3),
        (SortTarget::Key, SortOrder::None, 9, [9, 19], 30),
        (SortTarget::Mod, SortOrder::Descend, 0, [9, 19], 100),
    ];
    for (target, order, min_mod_revision, expected, expected_reads) in cases {
        let mut request = RangeRequest { limit: 2, min_mod_revision, ..Default::default() };
        request.set_sort_target(target);
        request.set_sort_order(order);

        let mut selection = Selection::new(&request);
        let mut reads = 0_u8;
        while reads < 100 && selection.keys_wanted() > 0 {
            let key = if selection.is_reverse() { 99 - reads } else { reads };
            let mod_revision = i64::from(key % 10);
            selection.add(KeyValue {
                key: vec![key].into(),
                value: VALUE.into(),
                mod_revision,
                ..Default::default()
            });
            reads += 1;
            assert!(selection.bytes() < 6 * VALUE.len(), "{request:?}");
        }

        let response = selection.into_response(100, 1);
        let keys: Vec<u8> = response.kvs.iter().map(|kv| kv.key[0]).collect();
        assert_eq!((keys, reads, response.more), (expected.to_vec(), expected_reads, true), "{request:?}");
    }
}
