//! A client of the mixed workload: sends one request at a time and records its answer.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;

use quorate_api::error::{Effect, Result};
use quorate_api::wire::request::{Get, KeyRequest, Page, Scan, ScanMoment, TypedRequest};
use quorate_base::types::request::{
    Answered, KeyCondition, Mutation, ReadKind, Requirement, StoredValue, Versioned, Write, WriteAnswer,
    WriteKind,
};
use quorate_base::types::{Key, KeyRange, Timestamp, Value};
use quorate_client::kv::ReadOptions;
use quorate_client::{Kv, Sender};

use crate::mix::choice::{Action, Choice, Entry, Precondition};
use crate::mix::layout::{ELEMENTS_MAX, Kind, Layout, counter_value, elements, number_in, with_element};
use crate::mix::{Options, Progress, Target};
use crate::observed::{Answer, Asked, Moment, Observed, value_left};

/// Maximum size of one page of a scan. The number of keys is the effective limit.
const SCAN_BYTES_MAX: u32 = 1024 * 1024;
/// Maximum number of pages of one scan.
const PAGES_MAX: usize = 8;
/// A page with this limit holds a whole group of keys.
const KEYS_OF_PAGE_MAX: u32 = 100;

pub(super) struct Client {
    number: u32,
    sender: Arc<Sender>,
    kv: Kv,
    target: Target,
    options: Options,
    layout: Layout,
    choice: Choice,
    stopped: watch::Receiver<bool>,
    progress: watch::Sender<Progress>,
    /// The last observed value of each key. An inner `None` means that the key is absent.
    seen: BTreeMap<Key, Option<Versioned>>,
    /// The current generation of each list (`true`) and set (`false`), by number.
    filling: BTreeMap<(bool, u64), u64>,
    /// Number of writes so far. Part of each value, so that all values differ.
    written: u64,
    history: Vec<Observed>,
}

impl Client {
    pub(super) fn new(
        number: u32,
        sender: Arc<Sender>,
        target: Target,
        options: Options,
        choice: Choice,
        stopped: watch::Receiver<bool>,
        progress: watch::Sender<Progress>,
    ) -> Client {
        Client {
            number,
            kv: Kv::new(Arc::clone(&sender)),
            sender,
            target,
            layout: Layout::new(&options.prefix),
            options,
            choice,
            stopped,
            progress,
            seen: BTreeMap::new(),
            filling: BTreeMap::new(),
            written: 0,
            history: Vec::new(),
        }
    }

    /// Sends requests until the workload is stopped.
    pub(super) async fn run(mut self) -> Vec<Observed> {
        while !self.is_stopped() {
            let action = self.choice.next_action();
            self.act(action).await;
            self.pause().await;
        }
        self.history
    }

    fn is_stopped(&self) -> bool {
        *self.stopped.borrow()
    }

    async fn act(&mut self, action: Action) {
        match action {
            Action::Get(key, Entry::Usual) => self.get(&key).await,
            Action::Get(key, Entry::Any) => self.get_from_random_node(&key, ReadKind::Linearizable).await,
            Action::FollowerGet(key) => self.get_from_random_node(&key, ReadKind::Follower).await,
            Action::BatchGet(keys) => self.batch_get(keys).await,
            Action::Put(key) => self.put(key, Vec::new()).await,
            Action::Delete(key) => {
                self.write_keys(Vec::new(), vec![Mutation::Delete { key }]).await;
            }
            Action::Compare { key, on, fresh, delete } => self.compare(key, on, fresh, delete).await,
            Action::Count(key) => self.count(key).await,
            Action::Append(kind, number) => self.append(kind, number).await,
            Action::Together { keys, condition, delete } => {
                self.write_together(keys, condition, delete).await
            }
            Action::Scan { range, page, reverse } => {
                self.scan(range, page, reverse).await;
            }
            Action::ScanAndWrite { range, key, delete } => self.scan_and_write(range, key, delete).await,
            Action::DeleteRange(range, limit) => {
                self.write(WriteKind::Range { range, limit }).await;
            }
        }
    }

    /// Waits between half and one and a half of the configured pause, and at least a millisecond. Without
    /// this minimum, a cluster that rejects requests immediately would stop virtual time from advancing.
    async fn pause(&mut self) {
        let pause = u64::try_from(self.options.pause.as_micros()).unwrap_or(u64::MAX);
        let drawn = pause / 2 + self.choice.below(pause.saturating_add(1));
        let drawn = Duration::from_micros(drawn).max(Duration::from_millis(1));
        let _ = until_stopped(&mut self.stopped, tokio::time::sleep(drawn)).await;
    }

    async fn get(&mut self, key: &Key) {
        let read = ReadKind::Linearizable;
        let get = KeyRequest::get(Get { key: key.clone(), read });
        let began = self.target.moment();
        let answer = self.send(get).await;
        self.record_get(key, read, began, answer);
    }

    /// Sends a read to one random node, without retries at other nodes.
    async fn get_from_random_node(&mut self, key: &Key, read: ReadKind) {
        let get = KeyRequest::get(Get { key: key.clone(), read });
        let address = self.random_address();
        let began = self.target.moment();
        let asked = self.sender.ask(&address, get, self.options.attempt);
        let answer = until_stopped(&mut self.stopped, asked).await;
        self.record_get(key, read, began, answer);
    }

    fn random_address(&mut self) -> String {
        let addresses = self.sender.addresses();
        let drawn = self.choice.below(addresses.len() as u64);
        addresses[usize::try_from(drawn).unwrap_or_default()].clone()
    }

    fn record_get(
        &mut self,
        key: &Key,
        read: ReadKind,
        began: Moment,
        answer: Option<Result<(Option<StoredValue>, Answered)>>,
    ) {
        let answer = match answer {
            Some(Ok((found, answered))) => {
                let found = found.map(Versioned::from);
                if read == ReadKind::Linearizable {
                    self.seen.insert(key.clone(), found.clone());
                }
                Answer::Found(found, answered)
            }
            Some(Err(_)) | None => Answer::Unknown,
        };
        let key = key.clone();
        self.record(Asked::Get { key, read }, began, answer);
    }

    /// Records each key as a separate get. If several shards answered, the first answer is recorded for all
    /// keys.
    async fn batch_get(&mut self, keys: Vec<Key>) {
        let options = ReadOptions { deadline: Some(self.options.request_timeout), ..ReadOptions::default() };
        let began = self.target.moment();
        let asked = self.kv.batch_get(keys.clone(), options);
        let answer = until_stopped(&mut self.stopped, asked).await;
        let read = ReadKind::Linearizable;
        let Some(Ok(all)) = answer else {
            for key in keys {
                self.record(Asked::Get { key, read }, began, Answer::Unknown);
            }
            return;
        };
        for (key, found) in keys.into_iter().zip(all.found) {
            self.seen.insert(key.clone(), found.clone());
            let answer = Answer::Found(found, all.answered[0]);
            self.record(Asked::Get { key, read }, began, answer);
        }
    }

    async fn put(&mut self, key: Key, conditions: Vec<KeyCondition>) {
        let value = self.next_value();
        self.write_keys(conditions, vec![Mutation::Put { key, value }]).await;
    }

    async fn compare(&mut self, key: Key, on: Precondition, fresh: bool, delete: bool) {
        if fresh || !self.seen.contains_key(&key) {
            self.get(&key).await;
        }
        let Some(seen) = self.seen.get(&key).cloned() else {
            return;
        };
        let conditions = vec![expect(&key, on, seen)];
        if delete {
            self.write_keys(conditions, vec![Mutation::Delete { key }]).await;
        } else {
            self.put(key, conditions).await;
        }
    }

    async fn count(&mut self, key: Key) {
        let Some(seen) = self.read_for_change(&key).await else {
            return;
        };
        let Some(number) = number_in(seen.as_ref().map(|seen| &seen.value)) else {
            return;
        };
        self.replace(key, seen, counter_value(number + 1)).await;
    }

    async fn append(&mut self, kind: Kind, number: u64) {
        let slot = (kind == Kind::List, number);
        let generation = *self.filling.entry(slot).or_default();
        let key = self.layout.collection(kind, number, generation);
        let Some(seen) = self.read_for_change(&key).await else {
            return;
        };
        let value = seen.as_ref().map(|seen| &seen.value);
        if elements(value).len() >= ELEMENTS_MAX {
            self.filling.insert(slot, generation + 1);
            return;
        }
        self.written += 1;
        let element = format!("c{}.{}", self.number, self.written);
        let value = with_element(kind, value, &element);
        self.replace(key, seen, value).await;
    }

    /// Reads a key before changing it. `None` if the read failed.
    async fn read_for_change(&mut self, key: &Key) -> Option<Option<Versioned>> {
        self.seen.remove(key);
        self.get(key).await;
        self.seen.get(key).cloned()
    }

    /// Writes a key unless it changed since it was read.
    async fn replace(&mut self, key: Key, seen: Option<Versioned>, value: Value) {
        let condition = expect(&key, Precondition::Version, seen);
        self.write_keys(vec![condition], vec![Mutation::Put { key, value }]).await;
    }

    async fn write_together(&mut self, keys: Vec<Key>, condition: bool, delete: bool) {
        let first = keys[0].clone();
        let conditions = match self.seen.get(&first) {
            Some(seen) if condition => vec![expect(&first, Precondition::Version, seen.clone())],
            Some(_) | None => Vec::new(),
        };
        let value = self.next_value();
        let last = keys.len() - 1;
        let operations = keys.into_iter().enumerate().map(|(index, key)| {
            let value = value.clone();
            if delete && index == last { Mutation::Delete { key } } else { Mutation::Put { key, value } }
        });
        let operations = operations.collect();
        self.write_keys(conditions, operations).await;
    }

    async fn scan_and_write(&mut self, range: KeyRange, key: Key, delete: bool) {
        let Answer::Scanned { entries, .. } = self.scan(range.clone(), KEYS_OF_PAGE_MAX, false).await else {
            return;
        };
        // A scan ends with its shard. The write requires the whole range, so it must fail if a later shard has a key there.
        let versions = entries.into_iter().map(|entry| {
            Requirement::Key(KeyCondition::Version { key: entry.key, version: entry.versioned.version })
        });
        let requirements = versions.chain([Requirement::NoOtherKeys(range)]).collect();
        let operation =
            if delete { Mutation::Delete { key } } else { Mutation::Put { key, value: self.next_value() } };
        self.write(WriteKind::of(requirements, vec![operation])).await;
    }

    async fn write_keys(&mut self, conditions: Vec<KeyCondition>, operations: Vec<Mutation>) {
        self.write(WriteKind::Keys { conditions, operations }).await;
    }

    async fn write(&mut self, kind: WriteKind) {
        let mut write = Write { id: self.sender.ids().next(), kind };
        let began = self.target.moment();
        let request = KeyRequest::write(write.clone());
        let sent = self.sender.send_new(request, &mut write.id, Some(self.options.request_timeout));
        let answer = match until_stopped(&mut self.stopped, sent).await {
            Some(Ok((outcome, answered))) => {
                self.remember_write(&write, &outcome);
                Answer::Wrote(outcome, answered)
            }
            Some(Err(error)) if error.effect() == Effect::None => Answer::Refused,
            Some(Err(_)) | None => {
                self.forget(&write);
                Answer::Unknown
            }
        };
        self.record(Asked::Write(write), began, answer);
    }

    fn remember_write(&mut self, write: &Write, outcome: &WriteAnswer) {
        let WriteAnswer::Done { version, .. } = outcome else {
            return self.forget(write);
        };
        for operation in write.operations() {
            let value = value_left(operation).cloned();
            let seen = value.map(|value| Versioned { value, version: *version });
            self.seen.insert(operation.key().clone(), seen);
        }
    }

    /// Removes the observed values, which are no longer useful as conditions.
    fn forget(&mut self, write: &Write) {
        for operation in write.operations() {
            self.seen.remove(operation.key());
        }
    }

    /// Reads all pages of one consistent snapshot and records them as one scan. The scan ends at the end of
    /// the shard, since the snapshot covers only one shard.
    async fn scan(&mut self, range: KeyRange, page: u32, reverse: bool) -> Answer {
        let began = self.target.moment();
        let mut scan = Scan {
            range: range.clone(),
            keys_max: page,
            bytes_max: SCAN_BYTES_MAX,
            reverse,
            keys_only: false,
            read: ReadKind::Linearizable,
            snapshot: None,
            moment: ScanMoment::PerShard,
            skips_etcd: false,
        };
        let mut answer = Answer::Unknown;
        for _ in 0..PAGES_MAX {
            let Some(Ok(page)) = self.send(KeyRequest::scan(scan.clone())).await else { break };
            let next = page.rest.clone().zip(page.rest_snapshot.clone());
            answer = with_page(answer, page, &range, reverse);
            let Some((rest, snapshot)) = next else { break };
            scan.range = rest;
            scan.snapshot = Some(snapshot);
        }
        self.remember_scan(&answer);
        let asked = Asked::Scan { range, limit: u32::MAX, reverse, read: ReadKind::Linearizable };
        self.record(asked, began, answer.clone());
        answer
    }

    fn remember_scan(&mut self, answer: &Answer) {
        if let Answer::Scanned { entries, .. } = answer {
            for entry in entries {
                let seen = Some(entry.versioned.clone());
                self.seen.insert(entry.key.clone(), seen);
            }
        }
    }

    /// Sends a request. `None` if the workload was stopped first.
    async fn send<A>(&mut self, request: TypedRequest<A, KeyRequest>) -> Option<Result<A>> {
        let sent = self.sender.send(request, Some(self.options.request_timeout));
        until_stopped(&mut self.stopped, sent).await
    }

    fn next_value(&mut self) -> Value {
        self.written += 1;
        let mut value = format!("c{}.{}", self.number, self.written).into_bytes();
        value.resize(value.len().max(self.options.value_bytes), b'.');
        Bytes::from(value)
    }

    fn record(&mut self, asked: Asked, began: Moment, answer: Answer) {
        self.progress.send_modify(|progress| match &answer {
            Answer::Wrote(WriteAnswer::Done { .. }, _) => {
                progress.answered += 1;
                progress.acknowledged += 1;
            }
            Answer::Found(..) | Answer::Scanned { .. } | Answer::Wrote(..) => {
                progress.answered += 1;
            }
            Answer::Unknown | Answer::Refused => progress.failed += 1,
        });
        self.history.push(Observed {
            client: self.number,
            asked,
            began,
            ended: self.target.moment(),
            answer,
        });
    }
}

/// Runs `work` until it completes or the workload is stopped.
async fn until_stopped<T>(stopped: &mut watch::Receiver<bool>, work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        done = work => Some(done),
        _ = stopped.wait_for(|stopped| *stopped) => None,
    }
}

fn expect(key: &Key, on: Precondition, seen: Option<Versioned>) -> KeyCondition {
    let key = key.clone();
    let absent = KeyCondition::Version { key: key.clone(), version: Timestamp::ZERO };
    match (on, seen) {
        (Precondition::Presence, _) => KeyCondition::Exists { key },
        (Precondition::Absence, _) | (Precondition::Version | Precondition::Value, None) => absent,
        (Precondition::Version, Some(seen)) => KeyCondition::Version { key, version: seen.version },
        (Precondition::Value, Some(seen)) => KeyCondition::Value { key, value: seen.value },
    }
}

/// Adds a page to the answer.
fn with_page(before: Answer, page: Page, range: &KeyRange, reverse: bool) -> Answer {
    let mut all = match before {
        Answer::Scanned { entries, .. } => entries,
        Answer::Found(..) | Answer::Wrote(..) | Answer::Unknown | Answer::Refused => Vec::new(),
    };
    all.extend(page.items);
    Answer::Scanned {
        entries: all,
        covered: covered(range, page.rest.as_ref(), reverse),
        answered: page.answered,
    }
}

/// The part of `range` that was read if `rest` remains.
fn covered(range: &KeyRange, rest: Option<&KeyRange>, reverse: bool) -> KeyRange {
    let mut covered = range.clone();
    match rest {
        None => {}
        Some(rest) if reverse => {
            // A remaining range has an end unless nothing was read.
            let start = rest.end.clone().or_else(|| range.end.clone());
            covered.start = start.unwrap_or_else(|| range.start.clone());
        }
        Some(rest) => covered.end = Some(rest.start.clone()),
    }
    covered
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &str, end: &str) -> KeyRange {
        KeyRange {
            start: Bytes::copy_from_slice(start.as_bytes()),
            end: Some(Bytes::copy_from_slice(end.as_bytes())),
        }
    }

    #[test]
    fn the_covered_range_excludes_the_remaining_range() {
        let all = range("a", "z");
        assert_eq!(covered(&all, None, false), all);
        assert_eq!(covered(&all, Some(&range("m", "z")), false), range("a", "m"));
        assert_eq!(covered(&all, Some(&range("a", "m")), true), range("m", "z"));
    }

    #[test]
    fn conditions_use_the_last_observed_value() {
        let key = Bytes::from_static(b"k");
        let seen = Versioned { value: Bytes::from_static(b"v"), version: Timestamp(7) };
        let version = |version| KeyCondition::Version { key: key.clone(), version };
        let on_version = |seen| expect(&key, Precondition::Version, seen);
        assert_eq!(on_version(Some(seen.clone())), version(Timestamp(7)));
        assert_eq!(on_version(None), version(Timestamp::ZERO));
        let on_value = expect(&key, Precondition::Value, Some(seen.clone()));
        let value = seen.value.clone();
        let key = key.clone();
        assert_eq!(on_value, KeyCondition::Value { key, value });
    }
}
