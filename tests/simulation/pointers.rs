//! Dependent writes in two shards. One client raises the data, and after its answer another one raises the pointer. No transaction
//! and no page of a scan may show the pointer above the data, whatever the clocks of the two leaders say.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt as _;
use quorate::client::kv::{ScanOptions, WriteOptions};
use quorate::client::transaction::FunctionError;
use quorate::client::{Kv, Transaction};
use quorate::env::rng::Randomness;
use quorate::env::sync::Locked;
use quorate::testkit::mix::Target;
use quorate::types::{Key, KeyRange, Value, number};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::copies;

/// The seats are between these keys, and their shard is split.
pub const DATA: Key = Key::from_static(b"arena/data");
pub const POINTER: Key = Key::from_static(b"arena/to-data");
/// Mean pause of the writer, and of the reader.
const PAUSE_MS: u64 = 150;
/// The longest pause between the two reads of a transaction.
const RUN_MS_MAX: u64 = 100;

/// Running clients. Dropping it stops them.
pub struct Pointers {
    _clients: JoinSet<()>,
    violations: Arc<Mutex<Vec<String>>>,
}

/// How a reader gets both keys.
#[derive(Debug, Clone, Copy)]
pub enum Reading {
    ScanThenGet,
    TwoScans,
    OneScan,
    /// Outside of a transaction.
    Page,
}

/// The numbers that a reader has seen together.
struct Seen {
    data: i64,
    pointer: i64,
}

impl Pointers {
    pub fn start(target: &Target) -> Pointers {
        let client = |number: usize| Kv::new(copies::sender(target, number % target.addresses.len()));
        let first = client(0);
        let second = client(1);
        let reader = client(2);
        let violations = Arc::<Mutex<Vec<String>>>::default();

        let mut clients = JoinSet::new();
        clients.spawn(async move {
            loop {
                pause().await;
                write(&first, &second).await;
            }
        });
        let found = Arc::clone(&violations);
        clients.spawn(async move {
            for reading in Reading::ALL.into_iter().cycle() {
                pause().await;
                let violation = reading.violation(&reader).await;
                found.locked().extend(violation);
            }
        });
        Pointers { _clients: clients, violations }
    }

    /// Stops the clients and returns all violations.
    pub fn stop(self) -> Vec<String> {
        std::mem::take(&mut self.violations.locked())
    }
}

/// Additions keep the order of the numbers also if one without an answer is applied late.
pub async fn write(first: &Kv, second: &Kv) {
    if first.add(DATA, 1, WriteOptions::default()).await.is_ok() {
        let _ = second.add(POINTER, 1, WriteOptions::default()).await;
    }
}

impl Reading {
    pub const ALL: [Reading; 4] = [Reading::ScanThenGet, Reading::TwoScans, Reading::OneScan, Reading::Page];

    /// Reads once. A read that fails shows nothing.
    pub async fn violation(self, kv: &Kv) -> Option<String> {
        let Seen { data, pointer } = if matches!(self, Reading::Page) {
            read_page(kv).await?
        } else {
            kv.transact(|txn| self.read_in(txn)).await.ok()?.returned
        };
        (pointer > data).then(|| format!("{self:?} shows the pointer {pointer} with the data {data}"))
    }

    async fn read_in(self, txn: Transaction) -> Result<Seen, FunctionError> {
        let first = if matches!(self, Reading::OneScan) { both_keys() } else { KeyRange::of_key(&DATA) };
        txn.scan(ScanOptions::of(first)).await?;
        sleep(Duration::from_millis(Randomness.below(RUN_MS_MAX))).await;
        if matches!(self, Reading::TwoScans) {
            txn.scan(ScanOptions::of(KeyRange::of_key(&POINTER))).await?;
        }

        let found = txn.get_many([DATA, POINTER]).await?;
        Ok(Seen { data: number_in(found[0].as_ref()), pointer: number_in(found[1].as_ref()) })
    }
}

/// `None` unless one page has the whole range.
async fn read_page(kv: &Kv) -> Option<Seen> {
    let page = kv.scan(ScanOptions::of(both_keys())).next().await?.ok().filter(|page| page.rest.is_none())?;
    let number_of = |key: Key| {
        let found = page.items.iter().find(|item| item.key == key);
        number_in(found.map(|item| &item.versioned.value))
    };
    Some(Seen { data: number_of(DATA), pointer: number_of(POINTER) })
}

fn both_keys() -> KeyRange {
    KeyRange { start: DATA, end: KeyRange::of_key(&POINTER).end }
}

fn number_in(value: Option<&Value>) -> i64 {
    value.map_or(0, |value| number::parse(value).unwrap())
}

async fn pause() {
    sleep(Duration::from_millis(1 + Randomness.below(2 * PAUSE_MS))).await;
}
