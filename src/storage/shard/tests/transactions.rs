//! Writes to several shards under random schedules: late and repeated steps, new leaders, lost answers, repeated
//! requests, splits, merges and clocks that differ.
//!
//! Accounts in all shards transfer money. At any timestamp, the sum must be the same.

use quorate_base::types::transaction::{
    Attempt, AttemptState, Commit, Finish, Forget, Prepare, Step, StepOutcome,
};

use crate::shard::merge_command::MergeOutcome;
use crate::shard::read::ReadError;
use crate::shard::tests::merge::audited;
use crate::shard::tests::split::{Run, put};
use crate::shard::transaction::{Divided, range_of};
use crate::shard::undecided::Undecided;

use super::*;

const ACCOUNTS: u8 = 6;
const BALANCE: u64 = 100;

/// An attempt, as its coordinator knows it.
struct Running {
    request: usize,
    attempt: Attempt,
    bounds: u64,
    divided: Divided,
    answers: Vec<Option<StepOutcome>>,
    /// The timestamp of the commit, or `None` if the attempt has ended without one.
    decided: Option<Option<Timestamp>>,
    /// Whether the coordinator still counts it as running.
    is_running: bool,
}

/// A question about an attempt whose answer is on its way.
struct Question {
    key: Key,
    first_key: Key,
    attempt: Attempt,
    was_running: bool,
    answer: Option<AttemptState>,
}

struct Bank {
    run: Run,
    requests: Vec<Write>,
    results: BTreeMap<usize, WriteOutcome>,
    /// The requests that have committed.
    committed: Vec<usize>,
    attempts: Vec<Running>,
    questions: Vec<Question>,
    /// What was read at a timestamp.
    snapshots: Vec<(Timestamp, Vec<u64>)>,
}

impl Bank {
    fn new(engine: Arc<dyn Engine>) -> Bank {
        let mut run = Run::new(engine);
        for account in 0..ACCOUNTS {
            let write = run.leader.create_write(put(key(account), b"100"));
            run.writes(REPLICA, write);
        }
        for at in [2, 4] {
            let replica = run.node.replica_of(&key(at));
            run.node.split(&mut run.leader, replica, key(at));
        }
        let (requests, attempts, questions) = Default::default();
        let (results, committed, snapshots) = Default::default();
        Bank { run, requests, results, committed, attempts, questions, snapshots }
    }

    fn row_of(&self, key: &Key) -> Arc<Row> {
        self.run.node.row(self.run.node.replica_of(key))
    }

    /// Applies a step in the shard with a key. The clocks of the shards differ.
    fn apply(&mut self, key: &Key, step: Step) -> StepOutcome {
        let replica = self.run.node.replica_of(key);
        let row = self.run.node.row(replica);
        let clock = Timestamp::from_wall(self.run.leader.wall_ms + 50 * (row.descriptor.id.0 % 3));
        let timestamp = row.last_timestamp.max(step.above()).plus(1).max(clock);
        self.run.leader.last = self.run.leader.last.max(timestamp);
        let header = Header { timestamp, ..Header::default() };
        let answer = self.run.node.apply(replica, header, Body::Steps(vec![step]));
        match Answer::decode(&answer).unwrap() {
            Answer::Steps(mut outcomes) => outcomes.remove(0),
            other => panic!("unexpected answer to a step: {other:?}"),
        }
    }

    fn balances(&self, at: Option<Timestamp>) -> Result<Vec<(Timestamp, u64)>, ReadError> {
        let balance = |account| {
            let key = key(account);
            let reader = self.run.node.machines[&self.run.node.replica_of(&key)].reader();
            let found = reader.get(&key, at)?.value.into_option().expect("accounts are never deleted");
            Ok((found.version, String::from_utf8_lossy(&found.value).parse().unwrap()))
        };
        (0..ACCOUNTS).map(balance).collect()
    }

    /// Requests a transfer, or repeats one.
    fn begin(&mut self, (_, from, to, number): RandomStep) {
        let (from, to) = (from % ACCOUNTS, to % ACCOUNTS);
        let is_repeat = number % 4 == 0 && !self.requests.is_empty();
        let request = if is_repeat { usize::from(number) % self.requests.len() } else { self.requests.len() };
        if !is_repeat {
            let Ok(balances) = self.balances(None) else { return };
            if from == to {
                return;
            }
            let amount = u64::from(number % 7).min(balances[usize::from(from)].1);
            let balance = |account: u8, balance: u64| Mutation::Put {
                key: key(account),
                value: balance.to_string().into(),
            };
            let version = |account: u8| KeyCondition::Version {
                key: key(account),
                version: balances[usize::from(account)].0,
            };
            let operations = vec![
                balance(from, balances[usize::from(from)].1 - amount),
                balance(to, balances[usize::from(to)].1 + amount),
            ];
            // Some transfers also depend on an account that they do not change.
            let third =
                (0..ACCOUNTS).filter(|account| ![from, to].contains(account)).take(usize::from(number % 2));
            let conditions = [from, to].into_iter().chain(third).map(version).collect();
            let write = self.run.leader.create_write(WriteKind::Keys { conditions, operations });
            self.requests.push(write);
        }
        let write = &self.requests[request];
        let first = self.row_of(write.first_key());
        let range_of = |key: &Key| self.row_of(key).descriptor.range.clone();
        let divided = Divided::of(write, &first.descriptor.range, range_of);
        let term = first.applied.position.unwrap().term;
        let attempt = Attempt { shard: first.descriptor.id, term, number: self.attempts.len() as u64 };
        let (answers, bounds) = (vec![None; divided.others.len()], first.descriptor.epoch.bounds);
        let (decided, is_running) = (None, true);
        self.attempts.push(Running { request, attempt, bounds, divided, answers, decided, is_running });
    }

    fn first_key(&self, attempt: usize) -> Key {
        self.requests[self.attempts[attempt].request].first_key().clone()
    }

    /// Sends a prepare. It can be a late copy of one that was sent before.
    fn prepare(&mut self, attempt: usize, other: usize, is_lost: bool) {
        let running = &self.attempts[attempt];
        let Some(part) = running.divided.others.get(other).cloned() else { return };
        let (first_key, request) = (self.first_key(attempt), self.requests[running.request].id);
        let to = range_of(&part).start;
        let prepare = Prepare { attempt: running.attempt, first_key, request, part };
        let outcome = self.apply(&to, Step::PrepareKeepingHistory(prepare));
        let running = &mut self.attempts[attempt];
        if !is_lost && running.decided.is_none() && running.answers[other].is_none() {
            running.answers[other] = Some(outcome);
        }
    }

    /// Sends the commit when all answers are there.
    fn commit(&mut self, attempt: usize, is_lost: bool) -> Result<(), TestCaseError> {
        let running = &self.attempts[attempt];
        let answers: Option<Vec<StepOutcome>> = running.answers.iter().cloned().collect();
        let (Some(answers), None) = (answers, running.decided) else { return Ok(()) };
        let Some(elsewhere) = running.divided.elsewhere(&answers, Timestamp::ZERO) else {
            self.end(attempt, None);
            return Ok(());
        };
        let (request, first_key) = (running.request, self.first_key(attempt));
        let commit = Commit {
            attempt: running.attempt,
            bounds: running.bounds,
            request: self.requests[request].id,
            part: running.divided.first.clone(),
            elsewhere,
        };
        match self.apply(&first_key, Step::Commit(commit)) {
            StepOutcome::Decided { outcome, committed } => {
                if matches!(outcome, WriteOutcome::TooLateToKnow { .. }) {
                    self.end(attempt, None);
                    return Ok(());
                }
                if committed {
                    prop_assert!(!self.committed.contains(&request), "{request} has committed twice");
                    self.committed.push(request);
                }
                let first = self.results.entry(request).or_insert_with(|| outcome.clone());
                prop_assert_eq!(&*first, &outcome, "another result for a repeated request");
                let at = match outcome {
                    WriteOutcome::Done { version, .. } if committed => Some(version),
                    _ => None,
                };
                self.end(attempt, at);
            }
            _ => self.end(attempt, None),
        }
        // A coordinator without an answer does nothing more, and the attempt counts as running.
        self.attempts[attempt].is_running = is_lost;
        Ok(())
    }

    fn end(&mut self, attempt: usize, committed: Option<Timestamp>) {
        let running = &mut self.attempts[attempt];
        (running.decided, running.is_running) = (Some(committed), false);
    }

    /// The coordinator finishes the intents of an attempt.
    fn clean_up(&mut self, attempt: usize) {
        let Running { attempt, divided, decided: Some(committed), is_running: false, .. } =
            &self.attempts[attempt]
        else {
            return;
        };
        let (attempt, committed) = (*attempt, *committed);
        for range in divided.others.iter().map(range_of).collect::<Vec<_>>() {
            self.finish(attempt, range, committed);
        }
    }

    fn finish(&mut self, attempt: Attempt, mut range: KeyRange, committed: Option<Timestamp>) {
        loop {
            let to = range.start.clone();
            let finish = Finish { attempt, range: range.clone(), committed };
            match self.apply(&to, Step::Finish(finish)) {
                StepOutcome::Finished { rest: Some(rest) } => range.start = rest,
                StepOutcome::Finished { rest: None } => return,
                other => panic!("not finished: {other:?}"),
            }
        }
    }

    /// The leader of a shard asks about one of its intents. The steps of the question can be far apart.
    fn ask(&mut self, account: u8) {
        let key = key(account % ACCOUNTS);
        let Some(intent) = self.row_of(&key).undecided.of_key(&key).first().cloned() else { return };
        let (attempt, first_key) = (intent.attempt, intent.first_key);
        let first = self.row_of(&first_key);
        let is_in_term =
            (first.descriptor.id, first.applied.position.unwrap().term) == (attempt.shard, attempt.term);
        let runs = self.attempts.iter().any(|running| running.attempt == attempt && running.is_running);
        let (was_running, answer) = (is_in_term && runs, None);
        self.questions.push(Question { key, first_key, attempt, was_running, answer });
    }

    fn answer(&mut self, number: usize) {
        if self.questions.is_empty() {
            return;
        }
        let number = number % self.questions.len();
        let Question { first_key, attempt, was_running, answer, .. } = &self.questions[number];
        if answer.is_none() {
            let row = self.row_of(first_key);
            let committed = row.undecided.commit(first_key, *attempt).map(|record| record.timestamp);
            let answer = AttemptState::of(*was_running, committed);
            self.questions[number].answer = Some(answer);
            return;
        }
        let Question { key, attempt, answer, .. } = self.questions.swap_remove(number);
        let range = KeyRange::of_key(&key);
        match answer {
            Some(AttemptState::Committed(at) | AttemptState::Finishing(at)) => {
                self.finish(attempt, range, Some(at))
            }
            Some(AttemptState::Ended) => self.finish(attempt, range, None),
            Some(AttemptState::Running) | None => {}
        }
    }

    /// Finishes a committed write, as its coordinator or a later leader does.
    fn finish_record(&mut self, number: usize) {
        let records: Vec<(Key, Attempt, Timestamp, Vec<KeyRange>)> = self
            .run
            .node
            .machines
            .values()
            .flat_map(|machine| {
                let row = machine.reader().row();
                let records = row.undecided.commits().map(|((key, attempt), record)| {
                    (key.clone(), *attempt, record.timestamp, record.changed.clone())
                });
                records.collect::<Vec<_>>()
            })
            .collect();
        if records.is_empty() {
            return;
        }
        let (first_key, attempt, at, changed) = records[number % records.len()].clone();
        for range in changed {
            self.finish(attempt, range, Some(at));
        }
        let forget = Forget { attempt, first_key: first_key.clone() };
        assert_eq!(self.apply(&first_key, Step::Forget(forget)), StepOutcome::Forgotten);
    }

    /// Another leader: attempts of the earlier term can no longer commit.
    fn elect(&mut self, account: u8) {
        let replica = self.run.node.replica_of(&key(account % ACCOUNTS));
        let last = self.run.node.row(replica).applied.position.unwrap();
        let position = Position { term: last.term + 1, index: last.index + 1 };
        let entry = LogEntry { position, payload: Payload::Blank };
        self.run.node.logs.get_mut(&replica).unwrap().push(entry.clone());
        self.run.node.machines.get_mut(&replica).unwrap().apply(&[entry]).unwrap();
    }

    fn merge(&mut self, account: u8, gives_up: bool) {
        let Some((left, right)) = self.run.neighbours(&key(account % ACCOUNTS)) else { return };
        let attempt = self.run.prepare(left, right);
        if gives_up {
            self.run.give_up(left, right, attempt);
            return;
        }
        let absorb = self.run.freeze(right, attempt);
        assert!(matches!(self.run.absorb(left, absorb), MergeOutcome::Absorbed { .. }));
    }

    /// Reads all accounts at one timestamp, unless a write is undecided there.
    fn check_snapshot(&mut self) -> Result<(), TestCaseError> {
        let replicas: Vec<ReplicaId> = self.run.node.machines.keys().copied().collect();
        let last = replicas.iter().map(|replica| self.run.node.row(*replica).last_timestamp).max().unwrap();
        for replica in replicas {
            if self.run.node.row(replica).last_timestamp < last {
                let header = Header { timestamp: last, ..Header::default() };
                self.run.node.apply(replica, header, Body::Writes(Vec::new()));
            }
        }
        if let Ok(balances) = self.balances(Some(last)) {
            self.snapshots.push((last, balances.into_iter().map(|(_, balance)| balance).collect()));
        }
        for (at, before) in &self.snapshots {
            prop_assert_eq!(before.iter().sum::<u64>(), u64::from(ACCOUNTS) * BALANCE);
            match self.balances(Some(*at)) {
                Ok(now) => prop_assert!(now.iter().map(|(_, balance)| balance).eq(before)),
                // A long time has passed.
                Err(ReadError::TooOld { .. }) => {}
                Err(error) => prop_assert!(false, "cannot read again at {}: {}", at, error),
            }
        }
        Ok(())
    }

    /// Every read that returns a value has all writes that were answered before it.
    fn check_acknowledged(&self) -> Result<(), TestCaseError> {
        for (request, result) in &self.results {
            let WriteOutcome::Done { version, .. } = result else { continue };
            let WriteKind::Keys { operations, .. } = &self.requests[*request].kind else { continue };
            for operation in operations {
                let replica = self.run.node.replica_of(operation.key());
                match self.run.node.machines[&replica].reader().get(operation.key(), None) {
                    Ok(read) => {
                        let found = read.value.into_option().map(|found| found.version);
                        prop_assert!(found >= Some(*version), "an acknowledged write is missing");
                    }
                    Err(error) => prop_assert!(matches!(error, ReadError::Undecided), "{}", error),
                }
            }
        }
        Ok(())
    }

    fn step(&mut self, step: RandomStep) -> Result<(), TestCaseError> {
        let (kind, first, second, number) = step;
        self.run.leader.wall_ms += u64::from(number % 5);
        let recent = self.attempts.len().saturating_sub(1 + usize::from(first));
        let is_lost = number % 6 == 0;
        match kind % 32 {
            0..=5 => self.begin(step),
            6..=13 if !self.attempts.is_empty() => self.prepare(recent, usize::from(second % 3), is_lost),
            14..=18 if !self.attempts.is_empty() => self.commit(recent, is_lost)?,
            19 | 20 => self.ask(first),
            21..=24 => self.answer(usize::from(number)),
            25 => self.finish_record(usize::from(number)),
            26 if !self.attempts.is_empty() => self.clean_up(recent),
            27 => self.elect(first),
            28 => {
                let replica = self.run.node.replica_of(&key(first));
                self.run.node.split(&mut self.run.leader, replica, key(second));
            }
            29 => self.merge(first, number % 3 == 0),
            _ => self.check_snapshot()?,
        }
        self.check_acknowledged()
    }

    /// All coordinators are gone. The leaders finish everything.
    fn settle(&mut self) -> Result<(), TestCaseError> {
        for account in 0..ACCOUNTS {
            self.elect(account);
        }
        while self.run.node.machines.values().any(|machine| !machine.reader().row().undecided.is_empty()) {
            (0..ACCOUNTS).for_each(|account| self.ask(account));
            while !self.questions.is_empty() {
                self.answer(0);
            }
            self.finish_record(0);
        }
        self.check_snapshot()?;
        let sum: u64 = self.balances(None).unwrap().iter().map(|(_, balance)| balance).sum();
        prop_assert_eq!(sum, u64::from(ACCOUNTS) * BALANCE);
        prop_assert_eq!(audited(&self.run.node), Vec::<String>::new());
        Ok(())
    }
}

/// Commits a transfer, and finishes it after the shard with its intent has been written for much longer than its history
/// lasts. Returns the bank and the timestamp of the commit.
fn finished_late(prepare_step: fn(Prepare) -> Step) -> (Bank, Timestamp) {
    let mut bank = Bank::new(memory());
    bank.begin((0, 0, 5, 2));
    let (first_key, running) = (bank.first_key(0), &bank.attempts[0]);
    let (attempt, request, part) = (running.attempt, bank.requests[0].id, running.divided.others[0].clone());
    let prepared = bank.apply(&key(5), prepare_step(Prepare { attempt, first_key, request, part }));
    bank.attempts[0].answers[0] = Some(prepared);
    bank.commit(0, false).unwrap();
    let committed = bank.attempts[0].decided.unwrap().unwrap();
    bank.run.leader.wall_ms += 10 * HISTORY_MS;
    let write = bank.run.leader.create_write(put(key(4), b"100"));
    let replica = bank.run.node.replica_of(&key(4));
    bank.run.writes(replica, write);
    while bank.run.node.machines.get_mut(&replica).unwrap().collect().unwrap() {}
    // Whether an intent keeps the history is stored.
    let row = bank.row_of(&key(5));
    assert_eq!(Undecided::load(&*bank.run.node.engine, &row.slot_ranges).unwrap(), row.undecided);
    bank.clean_up(0);
    (bank, committed)
}

#[test]
fn a_write_that_is_finished_after_a_long_outage_has_one_version() {
    let (mut bank, committed) = finished_late(Step::PrepareKeepingHistory);
    for (account, balance) in [(0, "98"), (5, "102")] {
        let reader = bank.run.node.machines[&bank.run.node.replica_of(&key(account))].reader();
        let found = reader.get(&key(account), Some(committed)).unwrap().value.into_option().unwrap();
        assert_eq!((found.version, &found.value[..]), (committed, balance.as_bytes()));
    }
    // Without the intent, the history is as short as before.
    let write = bank.run.leader.create_write(put(key(4), b"100"));
    bank.run.writes(bank.run.node.replica_of(&key(4)), write);
    assert!(bank.row_of(&key(5)).floors.history > committed);
}

#[test]
fn an_intent_of_the_earlier_kind_keeps_no_history() {
    let (bank, committed) = finished_late(Step::Prepare);
    assert!(bank.row_of(&key(5)).floors.history > committed);
    assert!(bank.balances(None).unwrap()[5].0 > committed);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn transfers_between_shards_keep_the_sum(random_steps in random_steps(250)) {
        let mut bank = Bank::new(memory());
        for step in random_steps {
            bank.step(step)?;
        }
        bank.settle()?;
    }
}
