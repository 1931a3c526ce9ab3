//! The commands that `delete`, `import` and `revert` print undo these, and keep the writes of other clients.

use super::place::{Place, Values};
use super::*;

use std::collections::BTreeSet;
use std::pin::pin;

use quorate::types::keyspace::Keyspace;
use quorate::types::request::Mutation;
use quorate::types::{Key, Timestamp};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const SEEDS: u64 = 30;
/// Needs quotes in a shell, and looks like an option.
const PREFIX: &str = "-it's $a/";
const KEYS: u32 = 40;

/// The arguments of the command after `label`, as a shell splits them.
pub(super) fn printed_command(message: &str, label: &str) -> Option<Vec<String>> {
    let (_, rest) = message.split_once(label)?;
    let (_, command) = rest.lines().next()?.split_once("n3:7400 ")?;
    let script = format!("printf '%s\\n' {command}");
    let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
    Some(String::from_utf8(output.stdout).unwrap().lines().map(str::to_owned).collect())
}

pub(super) async fn run_words(
    cluster: &Cluster,
    words: &[String],
    more: &[&str],
    input: &str,
) -> CommandResult {
    let words: Vec<&str> = words.iter().map(String::as_str).chain(more.iter().copied()).collect();
    run_with_stdin(cluster, &words, input.as_bytes()).await
}

pub(super) fn jsonl(records: &[(&str, &str)]) -> String {
    records.iter().map(|(key, value)| json!({ "key": key, "value": value }).to_string() + "\n").collect()
}

/// A cluster with clients that write at random.
struct Workload {
    cluster: Cluster,
    random: StdRng,
    keyspace: Option<Keyspace>,
    /// The result of the writes of the clients alone, as if no mistake had happened.
    model: Values,
    client_versions: BTreeSet<Timestamp>,
}

impl Workload {
    async fn start(seed: u64) -> Workload {
        let cluster = Cluster::new();
        let mut random = StdRng::seed_from_u64(seed);
        match random.random_range(0..4) {
            0 => drop(run_command(&cluster, &["keyspace", "create", "space"]).await),
            1 => drop(run_command(&cluster, &["keyspace", "create", "space", "--hash"]).await),
            _ => {}
        }

        let keyspace = cluster.state().keyspaces.first().map(|known| known.keyspace.clone());
        let mut workload =
            Workload { cluster, random, keyspace, model: Values::new(), client_versions: BTreeSet::new() };
        for number in (5..KEYS).step_by(7) {
            workload.cluster.split(workload.stored(&format!("{PREFIX}{number:02}")));
        }
        workload.write_as_clients(KEYS);
        workload
    }

    fn stored(&self, key: &str) -> Key {
        self.keyspace.as_ref().map_or(key.to_owned().into(), |keyspace| keyspace.stored_key(key.as_bytes()))
    }

    fn random_key(&mut self) -> String {
        format!("{PREFIX}{:02}", self.random.random_range(0..KEYS))
    }

    fn write_as_clients(&mut self, count: u32) {
        for _ in 0..count {
            let key = self.random_key();
            let key = self.stored(&key);
            let mut state = self.cluster.state();
            if state.data.contains_key(&key) && self.random.random_bool(0.4) {
                self.model.remove(&key[..]);
                state.change(vec![Mutation::Delete { key }]);
            } else {
                let value = format!("client {}", self.client_versions.len());
                self.model.insert(key.to_vec(), value.clone().into());
                state.change(vec![Mutation::Put { key, value: value.into() }]);
            }
            self.client_versions.insert(state.timestamp);
        }
    }

    /// Runs a command, and lets the clients write between its writes. Returns its standard error.
    async fn run_among_clients(&mut self, words: &[String], input: &str) -> String {
        let cluster = self.cluster.clone();
        let mut command = pin!(run_words(&cluster, words, &[], input));
        let running = std::future::poll_fn(|task| {
            let polled = command.as_mut().poll(task);
            let newest = cluster.state().history.last().unwrap().version;
            if !self.client_versions.contains(&newest) {
                self.write_as_clients(5);
            }
            polled
        });
        running.await.err
    }

    /// Makes a mistake, which may stop halfway and be continued. Returns its standard error.
    async fn make_mistake(&mut self, file: &str, input: &str) -> String {
        let mut words = match self.random.random_range(0..4) {
            0 => vec!["import".to_owned(), file.to_owned(), "--in-flight=8".to_owned()],
            1 => vec!["import".to_owned(), "-".to_owned(), "--in-flight=3".to_owned()],
            _ => vec!["delete".to_owned(), format!("--prefix={PREFIX}")],
        };
        words.extend(self.keyspace.iter().map(|keyspace| format!("--keyspace={}", keyspace.name)));
        if self.random.random_bool(0.4) {
            self.cluster.state().puts_left = Some(self.random.random_range(3..10));
        }

        let printed = self.run_among_clients(&words, input).await;
        self.cluster.state().puts_left = None;
        match printed_command(&printed, "to continue") {
            Some(rest) if self.random.random_bool(0.5) => self.run_among_clients(&rest, input).await,
            Some(_) | None => printed,
        }
    }

    /// The action that each stored key needs to be as in the model.
    fn needed_actions(&self) -> BTreeMap<Key, Json> {
        let found = values(&self.cluster);
        let differing =
            found.keys().chain(self.model.keys()).filter(|key| found.get(*key) != self.model.get(*key));
        let action = |key: &Vec<u8>| match (found.get(key), self.model.get(key)) {
            (None, _) => "create",
            (_, None) => "delete",
            _ => "update",
        };
        differing.map(|key| (key.clone().into(), action(key).into())).collect()
    }
}

/// Leaves the history up to now only in backups.
async fn move_history(cluster: &Cluster, place: &Place) {
    place.create(cluster, &["--incremental"]).await;
    let newest = place.listed(cluster).await.pop().unwrap();
    cluster.state().oldest = Timestamp(newest["timestamp"].as_str().unwrap().parse().unwrap());
}

async fn undo_a_random_mistake(seed: u64, file: &str, backups: Option<&Place>) {
    let mut workload = Workload::start(seed).await;
    if let Some(place) = backups {
        place.create(&workload.cluster, &[]).await;
    }

    let input: String =
        (0..30).map(|line| jsonl(&[(&workload.random_key(), &format!("bad {line}"))])).collect();
    std::fs::write(file, &input).unwrap();
    let printed = workload.make_mistake(file, &input).await;
    std::fs::remove_file(file).unwrap();

    let mut undo = printed_command(&printed, "to undo").unwrap_or_else(|| panic!("seed {seed}: {printed}"));
    for _ in 0..2 {
        workload.write_as_clients(8);
        if let Some(place) = backups {
            move_history(&workload.cluster, place).await;
        }
    }
    workload.write_as_clients(8);
    undo.extend(backups.map(|place| format!("--backups={}", place.path())));

    let preview = run_words(&workload.cluster, &undo, &["--dry-run", "-o", "json"], "").await;
    assert_eq!(preview.code, 0, "seed {seed}: {undo:?}: {}", preview.err);

    let mut lines = preview.json_lines();
    let mut totals = lines.pop().unwrap();
    let listed =
        lines.iter().map(|line| (workload.stored(line["key"].as_str().unwrap()), line["action"].clone()));
    assert_eq!(BTreeMap::from_iter(listed), workload.needed_actions(), "seed {seed}: {undo:?}");

    let run = run_words(&workload.cluster, &undo, &["--yes", "-o", "json"], "").await;
    assert_eq!(run.code, 0, "seed {seed}: {undo:?}: {}", run.err);
    assert_eq!(workload.needed_actions(), BTreeMap::new(), "seed {seed}: {undo:?}");
    totals["before"] = run.json()["before"].clone();
    if let Some(undo) = run.json().get("undo") {
        totals["undo"] = undo.clone();
    }
    assert_eq!(run.json(), totals, "seed {seed}: {undo:?}");
}

#[tokio::test]
async fn the_printed_command_leaves_exactly_the_writes_of_other_clients() {
    let place = Place::new();
    for seed in 0..SEEDS {
        undo_a_random_mistake(seed, &place.file("it's bad.jsonl"), None).await;
    }
}

#[tokio::test]
async fn the_printed_command_is_as_exact_when_it_needs_backups() {
    for seed in 0..SEEDS {
        let place = Place::new();
        undo_a_random_mistake(seed, &place.file("bad.jsonl"), Some(&place)).await;
    }
}

#[tokio::test]
async fn an_undo_revives_no_key_that_a_client_has_created_and_deleted_and_refuses_any_gap() {
    let cluster = Cluster::new();
    let place = Place::new();
    ["u/1", "u/2"].into_iter().for_each(|key| cluster.store(key, "old"));
    place.create(&cluster, &[]).await;
    let undo =
        printed_command(&run_command(&cluster, &["delete", "--prefix", "u/"]).await.err, "to undo").unwrap();
    let with_backups = ["--yes", "--backups", place.path()];
    let refused = async |more: &[&str], code, reason: &str| {
        let result = run_words(&cluster, &undo, more, "").await;
        assert!(result.code == code && result.err.contains(reason), "{result:?}");
        assert_eq!(values(&cluster), Values::new());
    };

    let tags = std::mem::take(&mut cluster.state().tags);
    refused(&["--yes"], 3, "a node runs Quorate 0.11.0").await;
    let (untagged, _) = place.create(&cluster, &["--incremental"]).await;
    cluster.state().tags = tags;
    cluster.store("u/2", "again");
    run_command(&cluster, &["delete", "u/2"]).await;
    let (after_untagged, _) = place.create(&cluster, &["--incremental"]).await;
    let newest = cluster.state().history.last().unwrap().version;
    cluster.state().oldest = newest;
    refused(&["--yes"], 4, "add --backups").await;
    refused(&with_backups, 3, "was made with Quorate 0.11.0").await;

    std::fs::remove_dir_all(place.folder(&cluster, &untagged)).unwrap();
    refused(&with_backups, 3, "have all changes from").await;

    std::fs::remove_dir_all(place.folder(&cluster, &after_untagged)).unwrap();
    cluster.state().oldest = Timestamp::ZERO;
    move_history(&cluster, &place).await;
    let backed_up = cluster.state().oldest;
    cluster.state().oldest = backed_up.plus(1);
    refused(&with_backups, 3, "since the last backup").await;

    cluster.state().oldest = backed_up;
    let own_timeline = std::mem::replace(&mut cluster.state().timeline, "2:99".parse().unwrap());
    refused(&with_backups, 3, "have all changes from").await;

    cluster.state().timeline = own_timeline;
    let undone = run_words(&cluster, &undo, &with_backups, "").await;
    assert_eq!(
        Vec::from_iter(values(&cluster).into_keys()),
        [b"u/1"],
        "an undo has revived a key: {undone:?}"
    );
    assert!(undone.code == 0 && undone.err.contains("left out u/2, which another write"), "{undone:?}");
}

#[tokio::test]
async fn an_undo_finds_the_writes_in_a_shard_whose_clock_is_slower_also_in_a_new_cluster() {
    for oldest_ms in [0, START_MS - 2_345] {
        let cluster = Cluster::new();
        cluster.state().timestamp = Timestamp::from_wall(START_MS - 2_345);
        cluster.state().oldest = Timestamp::from_wall(oldest_ms);
        cluster.store("a", "old");

        // The start is from a clock that is ahead of the one that gives the versions.
        let job = format!("{}-0123456789ab", Timestamp::from_wall(START_MS).0);
        run_command(&cluster, &["delete", "--all", "--job", &job]).await;
        cluster.state().timestamp = Timestamp::from_wall(START_MS + 1);

        let undone = run_command(&cluster, &["revert", "--undo", &job, "--yes"]).await;
        assert_eq!(values(&cluster).len(), 1, "{undone:?}");
    }
}

#[tokio::test]
async fn a_failure_in_json_has_the_undo() {
    let cluster = Cluster::new();
    cluster.split("m");
    ["a", "x"].into_iter().for_each(|key| cluster.store(key, "old"));
    cluster.state().puts_left = Some(1);

    let failed = run_command(&cluster, &["delete", "--all", "-o", "json"]).await;
    let error: Json = serde_json::from_str(&failed.err).unwrap();
    cluster.state().puts_left = None;
    assert_eq!(values(&cluster).len(), 1);

    run_words(&cluster, &printed_command(error["undo"].as_str().unwrap(), "").unwrap(), &["--yes"], "").await;
    assert_eq!(values(&cluster).len(), 2);
}

#[tokio::test]
async fn a_dry_run_of_an_import_counts_keys_and_creates_no_keyspace() {
    let cluster = Cluster::new();
    for key in ["a", "b", "c"] {
        cluster.store(key, "old");
    }
    let before = values(&cluster);

    let keyspace = json!({ "keyspace": { "name": "s", "prefix": "s/", "kind": "ordered" } });
    let records = jsonl(&[("a", "new"), ("a", "old"), ("b", "new"), ("c", "new"), ("s/d", "new")]);
    let input = format!("{keyspace}\n{records}");
    let result = run_with_stdin(&cluster, &["import", "-", "--dry-run"], input.as_bytes()).await;

    assert_eq!(result.out(), "keys to import: 1 new, 2 changed, 1 equal; nothing was imported\n");
    assert_eq!(values(&cluster), before);
    assert!(cluster.state().keyspaces.is_empty());
}

#[tokio::test]
async fn the_preview_skips_the_same_keys_as_the_run() {
    let cluster = Cluster::new();
    let [to, since] = ["right", "wrong"].map(|value| {
        ["a", "b", "c"].into_iter().for_each(|key| cluster.store(key, value));
        cluster.state().timestamp.0
    });
    cluster.store("a", "client");
    run_command(&cluster, &["delete", "b"]).await;

    let words = ["revert".to_owned(), format!("--to={to}"), format!("--unchanged-since={since}")];
    let preview = run_words(&cluster, &words, &["--all", "--dry-run"], "").await;
    assert!(preview.out().starts_with("skip a\nskip b\nupdate c\nkeys"), "{}", preview.out());
    assert!(preview.out().contains("1 to update, 0 to create, 0 to delete, 2 to skip"), "{}", preview.out());

    let run = run_words(&cluster, &words, &["--all", "--yes"], "").await;
    assert!(run.code == 1 && run.out().starts_with("skip a\nskip b\nreverted"), "{}", run.out());
    assert!(run.out().ends_with("1 updated, 0 created, 0 deleted\n"), "{}", run.out());
}

#[tokio::test(start_paused = true)]
async fn a_revert_frees_space_first_and_waits_until_the_keyspace_has_room() {
    let cluster = Cluster::new();
    cluster.store("a", "right");
    cluster.store("b", "right");
    let right = values(&cluster);
    let to = cluster.state().timestamp.0.to_string();
    cluster.store("a", "bad");
    cluster.store("b", "bad and long");

    let full_keyspace = async {
        while values(&cluster)[&b"b"[..]] != b"right" {
            tokio::task::yield_now().await;
        }
        let full = Error::KeyspaceFull { name: "space".into(), limit_bytes: 10 };
        cluster.state().every_write = Some(Fault::Refuse(full));
        tokio::time::sleep(Duration::from_secs(5)).await;

        cluster.state().every_write = None;
        std::future::pending().await
    };
    let began = tokio::time::Instant::now();
    let words = ["revert", "--all", "--yes", "--to", &to];
    let result = tokio::select! {
        biased;
        result = run_command(&cluster, &words) => result,
        never = full_keyspace => never,
    };

    assert_eq!((result.code, values(&cluster)), (0, right), "{}", result.err);
    assert_eq!(began.elapsed().as_secs(), 5);
}
