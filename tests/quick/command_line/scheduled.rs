//! `backup run` without proofs, in paused time. The command runs only within [`pass`].
//!
//! No test writes or restarts at the very moment of a backup. A command that is dropped during one would leave a mark that
//! expires in real time.

use super::place::{Place, Values, WITH_KEY};
use super::*;

use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, select};
use quorate::env::clock::Clock;
use quorate::env::rng::{SeedScope, seed_thread};
use quorate::types::{ShardId, Timestamp};
use tokio::time::{advance, timeout};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

/// A cluster with two shards whose clock follows tokio's, and the output of all runs on one place.
struct Site {
    cluster: Cluster,
    place: Place,
    out: Shared,
    err: Shared,
    /// The content of the cluster from each timestamp on.
    history: Vec<(Timestamp, Values)>,
    /// Determines the random delays of backups.
    _seeded: SeedScope,
}

impl Site {
    fn new() -> Site {
        let cluster = Cluster::new();
        cluster.state().clock = Some(Clock::virtual_from(START_MS, 0));
        cluster.split("m");
        let (out, err) = (Shared::default(), Shared::default());
        let mut site =
            Site { cluster, place: Place::new(), out, err, history: Vec::new(), _seeded: seed_thread(1) };
        site.write();
        site
    }

    /// The command, which ends when it is dropped.
    fn start(&self, more: &[&str]) -> LocalBoxFuture<'static, ()> {
        // Even without proofs, the command cleans up that directory.
        let proofs = self.place.file("proofs");
        let words = ["backup", "run", "PLACE", "--prove", "never", "--prove-dir", &proofs, "-o", "json"];
        let words = self.place.expand(&[&words[..], more].concat());
        let (cluster, out, err) = (self.cluster.clone(), self.out.clone(), self.err.clone());
        async move {
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            let (code, err) = run_with_stderr(&cluster, &words, std::io::empty(), out, err).await;
            assert_eq!(code, 0, "{err}");
        }
        .boxed_local()
    }

    /// Changes both shards.
    fn write(&mut self) {
        for key in ["a", "z"] {
            self.cluster.store(key, self.history.len().to_string());
        }
        let timestamp = self.cluster.state().timestamp;
        self.history.push((timestamp, values(&self.cluster)));
    }

    /// The backups that the runs have printed, oldest first.
    fn made(&self) -> Vec<Json> {
        let out = self.out.text();
        let lines = out.lines().map(|line| serde_json::from_str::<Json>(line).unwrap());
        lines.filter(|line| line["backup"].is_string()).collect()
    }

    /// A letter for each of them: `F` for a full one, `i` for an incremental one.
    fn kinds(&self) -> String {
        self.made().iter().map(|backup| if backup["previous"].is_null() { 'F' } else { 'i' }).collect()
    }

    /// Restores a moment, and compares it with what the cluster had then.
    async fn assert_restores(&self, at: Timestamp, more: &[&str]) {
        let (_, expected) = self.history.iter().rfind(|(since, _)| *since <= at).unwrap();
        let to = at.0.to_string();
        assert_eq!(self.place.restored(&[&["--to", to.as_str()], more].concat()).await, *expected, "at {at}");
    }
}

/// Lets the command run for a time.
async fn pass(run: &mut (impl Future + Unpin), time: Duration) {
    assert!(timeout(time, run).await.is_err(), "the command has ended");
}

fn timestamp_of(backup: &Json) -> Timestamp {
    Timestamp(backup["timestamp"].as_str().unwrap().parse().unwrap())
}

fn time_between(earlier: Timestamp, later: Timestamp) -> Duration {
    Duration::from_millis(later.wall_ms() - earlier.wall_ms())
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Period {
    Healthy,
    ClusterAway,
    ShardWithoutMajority,
    CommandStopped,
}

/// Thirty days in hours. The last three failures are within the last seven days.
const MONTH: [(Period, u32); 15] = [
    (Period::Healthy, 104),
    (Period::ClusterAway, 7),
    (Period::Healthy, 50),
    (Period::CommandStopped, 0),
    (Period::Healthy, 40),
    (Period::ClusterAway, 200),
    (Period::Healthy, 110),
    (Period::CommandStopped, 1),
    (Period::Healthy, 63),
    (Period::CommandStopped, 30),
    (Period::Healthy, 15),
    (Period::ShardWithoutMajority, 26),
    (Period::Healthy, 20),
    (Period::ClusterAway, 14),
    (Period::Healthy, 40),
];

#[tokio::test(start_paused = true)]
async fn a_month_with_failures_leaves_the_last_seven_days_restorable() {
    let (mut site, every) = (Site::new(), 12 * HOUR);
    let options = ["--every", "12h", "--changes-every", "never", "--keep", "7d", "--timeout", "1s"];
    let mut run = site.start(&options);
    pass(&mut run, 10 * MINUTE).await;
    let (mut made, mut kept) = (Vec::<Timestamp>::new(), Vec::<Timestamp>::new());
    for (period, hours) in MONTH {
        site.cluster.state().down = (1..=3).filter(|_| period == Period::ClusterAway).collect();
        site.cluster.state().without_majority =
            (period == Period::ShardWithoutMajority).then_some(ShardId(2));
        match period {
            Period::Healthy => {
                for _ in 0..hours {
                    site.write();
                    pass(&mut run, HOUR).await;
                }
            }
            // Skips most of the attempts, which would take long and fail alike.
            Period::ClusterAway | Period::ShardWithoutMajority => {
                for _ in 0..hours {
                    advance(59 * MINUTE).await;
                    pass(&mut run, MINUTE).await;
                }
            }
            Period::CommandStopped => {
                drop(run);
                advance(hours * HOUR).await;
                run = site.start(&options);
                pass(&mut run, 10 * MINUTE).await;
            }
        }
        made = site.made().iter().filter(|backup| backup["complete"] == true).map(timestamp_of).collect();
        let listed = site.place.listed(&site.cluster).await;
        kept = listed.iter().filter(|backup| backup["state"] == "complete").map(timestamp_of).collect();
        // Seven days have 14 backups. No failure leaves fewer, not even one of more than seven days.
        assert!(made.ends_with(&kept), "after {period:?}: {kept:?} of {made:?}");
        assert!((made.len().min(14)..=15).contains(&kept.len()), "after {period:?}: {kept:?} of {made:?}");
        if period == Period::Healthy {
            let now = site.cluster.state().timestamp;
            assert!(time_between(*made.last().unwrap(), now) < every + MINUTE, "{made:?} at {now}");
        }
    }
    assert!(made.windows(2).all(|pair| time_between(pair[0], pair[1]) >= every), "{made:?}");
    assert!(made.len() > 2 * kept.len(), "{kept:?} of {made:?}");
    assert!(time_between(kept[0], *kept.last().unwrap()) >= 7 * 24 * HOUR, "{kept:?}");
    for at in kept {
        site.assert_restores(at, &[]).await;
    }
    // The healthy shard was saved once in each interval, and not at each attempt.
    let mut others = site.place.states(&site.cluster).await;
    others.retain(|state| state != "complete");
    assert_eq!(others, ["partial"; 2]);
}

#[tokio::test(start_paused = true)]
async fn a_full_copy_follows_an_outage_that_outlasts_the_history() {
    let mut site = Site::new();
    let file = site.place.file("backup.prom");
    let gauge = |name: &str| -> f64 {
        let (text, start) = (std::fs::read_to_string(&file).unwrap(), format!("quorate_backup_{name} "));
        text.lines().find_map(|line| line.strip_prefix(start.as_str())).unwrap().parse().unwrap()
    };
    let assert_gauges_show = |backup: &Json| {
        assert_eq!((gauge("timestamp_seconds") * 1_000.0).round() as u64, timestamp_of(backup).wall_ms());
        assert_eq!(backup["bytes"], gauge("size_bytes") as u64);
        assert_eq!(gauge("interval_seconds") as u64, 300);
    };
    let mut run = site.start(&["--metrics-file", &file]);
    pass(&mut run, 12 * MINUTE).await;
    assert_eq!(site.kinds(), "Fii", "{}", site.err.text());

    site.write();
    site.cluster.state().down.extend([1, 2, 3]);
    pass(&mut run, 15 * MINUTE).await;
    assert_eq!(site.kinds(), "Fii");
    assert_gauges_show(&site.made()[2]);
    assert!(site.err.text().contains("backup has failed and will be repeated"), "{}", site.err.text());

    site.cluster.state().down.clear();
    pass(&mut run, 2 * MINUTE).await;
    assert_eq!(site.kinds(), "FiiFi", "{}", site.err.text());
    for _ in 0..2 {
        site.write();
        pass(&mut run, 5 * MINUTE).await;
    }
    assert_eq!(site.kinds(), "FiiFiii", "{}", site.err.text());
    assert_gauges_show(&site.made()[6]);
    assert_eq!(site.place.restored(&[]).await, values(&site.cluster));
}

#[tokio::test(start_paused = true)]
async fn a_full_backup_follows_the_loss_of_a_file_that_the_chain_needs() {
    let site = Site::new();
    let mut run = site.start(&[]);
    pass(&mut run, 32 * MINUTE).await;
    let full = site.place.folder(&site.cluster, site.made()[0]["backup"].as_str().unwrap());
    std::fs::remove_file(full.join("00001.data")).unwrap();
    pass(&mut run, HOUR).await;
    assert_eq!(site.kinds().matches('F').count(), 2, "{}: {}", site.kinds(), site.err.text());
    assert_eq!(site.place.restored(&[]).await, values(&site.cluster));
}

#[tokio::test(start_paused = true)]
async fn the_key_file_is_read_for_each_backup() {
    let mut site = Site::new();
    let old = site.place.new_key().await;
    let mut run = site.start(WITH_KEY);
    pass(&mut run, 7 * MINUTE).await;
    let new = site.place.new_key().await;
    for _ in 0..2 {
        site.write();
        pass(&mut run, 5 * MINUTE).await;
    }
    assert_eq!(site.kinds(), "FiFii", "{}", site.err.text());
    let made = site.made();
    let keys: Vec<&str> = made.iter().map(|backup| backup["key"].as_str().unwrap()).collect();
    assert_eq!(keys, [&old, &old, &new, &new, &new].map(String::as_str));
    // A moment between the two keys.
    site.assert_restores(site.history[1].0, WITH_KEY).await;
    site.assert_restores(timestamp_of(&made[4]), &["--key-file", &site.place.file_with_key(&new)]).await;

    std::fs::remove_file(site.place.file("keys")).unwrap();
    pass(&mut run, 5 * MINUTE).await;
    assert_eq!(site.place.listed(&site.cluster).await.len(), 5, "no backup is written without the key");
    assert!(site.err.text().contains("key file"), "{}", site.err.text());
}

#[tokio::test(start_paused = true)]
async fn two_runs_on_one_place_share_the_work() {
    let mut site = Site::new();
    let options = ["--every", "29m30s", "--keep", "1h"];
    let mut both = select(site.start(&options), site.start(&options));
    pass(&mut both, 7 * MINUTE).await;
    for _ in 0..12 {
        site.write();
        pass(&mut both, 10 * MINUTE).await;
    }
    // One run alone makes 30 backups in this time.
    let (kinds, listed) = (site.kinds(), site.place.listed(&site.cluster).await);
    assert!((30..=36).contains(&kinds.len()), "{kinds}: {}", site.err.text());
    assert!((13..kinds.len()).contains(&listed.len()), "{} of {kinds} are kept", listed.len());
    for backup in &listed {
        assert_eq!(backup["state"], "complete", "{backup}");
        site.assert_restores(timestamp_of(backup), &[]).await;
    }
    // Some of these moments are just before a full backup.
    for (at, _) in &site.history[7..] {
        site.assert_restores(*at, &[]).await;
    }
}
