//! `quorate history` and `Kv::history`, compared with the acknowledged writes.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use futures::TryStreamExt;
use quorate::client::Kv;
use quorate::client::kv::{Outcome, WriteOptions};
use quorate::env::clock::Clock;
use quorate::env::rng::Seeded;
use quorate::testkit::processes::Processes;
use quorate::types::request::Operation;
use quorate::types::{KeyRange, Timestamp};
use serde_json::{Value as Json, json};

use crate::backup_run::{BackupRun, Paths};
use crate::support::{Rig, run, try_run, until};

const KEYS: [&str; 4] = ["a", "g", "n", "x"];

/// Nodes with files for faults, such as that of [`skip_to`].
pub(crate) async fn start(nodes: usize) -> Rig {
    let make = |options| {
        let mut processes = Processes::new(options).unwrap();
        processes.use_faults_files();
        processes
    };
    Rig::start_with(nodes, &[], make).await
}

/// Sets the clock of the only node so many minutes ahead, and lets all shards give up the history that is too old then.
pub(crate) async fn skip_to(rig: &Rig, minutes: u64) {
    let (offset_ms, kv) = (minutes * 60_000, Kv::new(rig.client(&[0])));
    std::fs::write(rig.processes.faults_file(0), json!({ "clock_offset_ms": offset_ms }).to_string())
        .unwrap();
    let goal_ms = Clock::system().wall_ms() + offset_ms;
    until("the clock is ahead", async || kv.clock(KeyRange::ALL).await.unwrap().wall_ms() >= goal_ms).await;
    run(&rig.endpoints(), "scan --at now --count").await;
}

/// The versions of each key as `VERSION=VALUE`, the newest first.
#[derive(Default)]
struct Model(BTreeMap<&'static str, Vec<String>>);

impl Model {
    async fn write(&mut self, kv: &Kv, key: &'static str, value: Option<String>) {
        let put = value.clone().map(|value| Operation::Put { key: key.into(), value: value.into() });
        let operation = put.unwrap_or(Operation::Delete { key: key.into() });
        let written = kv.write(Vec::new(), vec![operation], WriteOptions::default()).await.unwrap();
        if let Outcome::Done { version, .. } = written.outcome
            && version != Timestamp::ZERO
        {
            self.0.entry(key).or_default().insert(0, format!("{}={}", version.0, value.unwrap_or_default()));
        }
    }

    async fn write_randomly(&mut self, kv: &Kv, random: &mut Seeded) {
        for _ in 0..30 {
            let value = (random.below(4) > 0).then(|| random.below(1_000).to_string());
            self.write(kv, KEYS[random.below(4) as usize], value).await;
        }
    }

    async fn check(&self, node: &str, options: &str) {
        for (key, expected) in &self.0 {
            assert_eq!(history(node, &format!("{key} {options}")).await, *expected, "{key} {options}");
        }
    }
}

/// The output in the form of the model.
async fn history(node: &str, words: &str) -> Vec<String> {
    let printed = run(node, &format!("history {words} -o json")).await;
    let mut lines: Vec<Json> = printed.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(lines.pop().unwrap()["since"].is_string(), "{printed}");
    let shown = |line: Json| match line["version"].as_str() {
        Some(version) => format!("{version}={}", line["value"].as_str().unwrap_or_default()),
        None => "gap".to_owned(),
    };
    lines.into_iter().map(shown).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn histories_equal_the_writes_across_a_split_a_full_backup_and_a_gap() {
    let (rig, plain, encrypted) = (start(1).await, Paths::new(), Paths::new());
    let (node, key_file) = (&rig.endpoints(), encrypted.directory.path().join("keys").display().to_string());
    run(node, &format!("backup new-key {key_file}")).await;
    run(node, "keyspace create k").await;
    let places = [plain.place.clone(), format!("{} --key-file {key_file}", encrypted.place)];
    let back_up = async |options: &str| {
        for place in &places {
            run(node, &format!("backup create {place}{options}")).await;
        }
    };
    let check_backups = async |model: &Model| {
        for place in &places {
            model.check(node, &format!("--keyspace k --backups {place}")).await;
        }
    };
    let mut runs = places.each_ref().map(|place| BackupRun::start(node, &format!("{place} --prove never")));
    let (kv, mut model, mut random) =
        (Kv::new(rig.client(&[0])).within("k".parse().unwrap()), Model::default(), Seeded::new(1));
    for round in 0..4 {
        for backups in &mut runs {
            backups.next_backup().await;
        }
        model.write_randomly(&kv, &mut random).await;
        match round {
            0 => drop(run(node, "shard split --at k/m").await),
            1 => back_up("").await,
            _ => {}
        }
    }
    for backups in &mut runs {
        backups.terminate().await;
    }
    model.check(node, "--keyspace k").await;
    check_backups(&model).await;

    skip_to(&rig, 6).await;
    model.write_randomly(&kv, &mut random).await;
    back_up(" --incremental").await;
    skip_to(&rig, 12).await;
    assert!(history(node, "k/a").await.len() < model.0["a"].len(), "the cluster still has all versions");
    check_backups(&model).await;

    // No backup gets these versions, except for the last value of each key.
    Model::default().write_randomly(&kv, &mut random).await;
    for key in KEYS {
        model.0.get_mut(key).unwrap().insert(0, "gap".to_owned());
        model.write(&kv, key, Some("last".to_owned())).await;
    }
    skip_to(&rig, 24).await;
    back_up(" --incremental").await;
    model.write_randomly(&kv, &mut random).await;
    check_backups(&model).await;

    let (words, all) = (format!("k/a --backups {}", plain.place), &model.0["a"]);
    let newer = &all[..all.len() - 2];
    assert_eq!(history(node, &format!("{words} --limit {}", newer.len() - 1)).await, newer);
    let since = newer.last().unwrap().split('=').next().unwrap();
    assert_eq!(history(node, &format!("{words} --since {since}")).await, newer);
    let (code, error) =
        try_run(node, &format!("history k/a --backups {}", encrypted.place)).await.unwrap_err();
    assert!(code == 3 && error.contains("use a --key-file"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_history_in_a_hash_keyspace_has_several_pages() {
    let rig = Rig::start_nodes(1, &[]).await;
    run(&rig.endpoints(), "keyspace create h --hash --parts 2").await;
    let kv = Kv::new(rig.client(&[0])).within("h".parse().unwrap());
    for number in 0..5 {
        kv.put("k".into(), vec![number; 400_000].into(), WriteOptions::default()).await.unwrap();
    }
    for (limit, expected) in [(0, vec![vec![4, 3], vec![2, 1], vec![0]]), (3, vec![vec![4, 3], vec![2]])] {
        let pages = kv.history("k".into(), NonZeroU32::new(limit)).map_ok(|page| {
            assert!(page.versions.iter().all(|it| it.key == "k" && it.version >= page.since));
            page.versions.iter().map(|it| it.value.as_ref().unwrap()[0]).collect::<Vec<u8>>()
        });
        assert_eq!(pages.try_collect::<Vec<_>>().await.unwrap(), expected);
    }
}
