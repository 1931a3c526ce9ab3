//! Clients that add to a counter with a time to live, as for a rate limit. It may count only the additions of its window.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::WriteOptions;
use quorate::env::rng::Randomness;
use quorate::error::Effect;
use quorate::testkit::mix::Target;
use quorate::types::{Key, Timestamp, Ttl};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::copies;

/// In the shards of the bank, which are split and merged.
pub const KEY: Key = Key::from_static(b"bank/5/counter");
const CLIENTS: usize = 2;
const TTL_S: u32 = 3;
/// Mean pause of a client.
const PAUSE_MS: u64 = 200;

/// Running clients. Dropping it stops them.
pub struct Counters {
    _clients: JoinSet<()>,
    additions: Arc<Mutex<Additions>>,
}

#[derive(Default)]
struct Additions {
    /// The answers, by their version.
    numbers: BTreeMap<Timestamp, i64>,
    /// Additions that may have been applied, those in progress too.
    unanswered: usize,
}

impl Counters {
    pub fn start(target: &Target) -> Counters {
        let (mut clients, additions) = (JoinSet::new(), Arc::<Mutex<Additions>>::default());
        for client in 0..CLIENTS {
            clients.spawn(count(Kv::new(copies::sender(target, client)), Arc::clone(&additions)));
        }
        Counters { _clients: clients, additions }
    }

    /// Stops the clients and returns all numbers that are not possible.
    pub fn stop(self) -> Vec<String> {
        let Additions { numbers, unanswered } = &*lock(&self.additions);
        let wrong = numbers.iter().filter_map(|(version, number)| {
            let began = Timestamp::from_wall(version.wall_ms() - u64::from(TTL_S) * 1_000);
            let most = (numbers.range(began..=*version).count() + unanswered) as i64;
            let violation =
                || format!("the counter is {number} at {version}, after at most {most} additions");
            (!(1..=most).contains(number)).then(violation)
        });
        wrong.collect()
    }
}

fn lock(additions: &Mutex<Additions>) -> MutexGuard<'_, Additions> {
    additions.lock().expect("nothing panics under this lock")
}

async fn count(kv: Kv, additions: Arc<Mutex<Additions>>) {
    let ttl = Ttl::from_seconds(TTL_S).expect("it is not 0");
    loop {
        sleep(Duration::from_millis(1 + Randomness.below(2 * PAUSE_MS))).await;
        lock(&additions).unanswered += 1;
        let answer = kv.add_with_ttl(KEY, 1, ttl, WriteOptions::default()).await;
        let mut additions = lock(&additions);
        match answer {
            Ok(added) => additions.numbers.extend([(added.version, added.number)]),
            Err(error) if error.effect() == Effect::None => {}
            Err(_) => continue,
        }
        additions.unanswered -= 1;
    }
}
