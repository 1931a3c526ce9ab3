//! The commands that `delete` and `import` print undo these, and keep the writes of other clients.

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

fn jsonl(records: &[(&str, &str)]) -> String {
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

    /// Leaves the history only in backups. Keys that are absent or have a value of the mistake then get their `initial` state.
    async fn lose_history(&mut self, place: &Place, initial: &Values, selected: &[String]) {
        place.create(&self.cluster, &["--incremental"]).await;
        let oldest = self.cluster.state().timestamp;
        self.cluster.state().oldest = oldest;

        let found = values(&self.cluster);
        for key in selected {
            let key = self.stored(key).to_vec();
            if found.get(&key).is_none_or(|value| value.starts_with(b"bad")) {
                self.model.remove(&key);
                self.model.extend(initial.get(&key).map(|value| (key, value.clone())));
            }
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

async fn undo_a_random_mistake(seed: u64, file: &str, backups: Option<&Place>) {
    let mut workload = Workload::start(seed).await;
    let initial = workload.model.clone();
    if let Some(place) = backups {
        place.create(&workload.cluster, &[]).await;
    }

    let mut keys: Vec<String> = (0..30).map(|_| workload.random_key()).collect();
    let input: String =
        keys.iter().enumerate().map(|(line, key)| jsonl(&[(key.as_str(), &format!("bad {line}"))])).collect();
    std::fs::write(file, &input).unwrap();
    let printed = workload.make_mistake(file, &input).await;
    workload.write_as_clients(15);

    let undo = printed_command(&printed, "to get them back").or(printed_command(&printed, "to undo"));
    let mut undo = undo.unwrap_or_else(|| panic!("seed {seed}: {printed}"));
    // An import that is interrupted during a write does not know its last version.
    if let Some(until) = undo.iter().position(|word| word == "--until")
        && workload.random.random_bool(0.5)
    {
        undo.drain(until..until + 2);
    }
    if let Some(place) = backups {
        if printed.contains("--undo-delete") {
            keys = (0..KEYS).map(|number| format!("{PREFIX}{number:02}")).collect();
        }
        workload.lose_history(place, &initial, &keys).await;
        undo.push(format!("--backups={}", place.path()));
    }

    let preview = run_words(&workload.cluster, &undo, &["--dry-run", "-o", "json"], &input).await;
    assert_eq!(preview.code, 0, "seed {seed}: {undo:?}: {}", preview.err);

    let mut lines = preview.json_lines();
    let mut totals = lines.pop().unwrap();
    let listed =
        lines.iter().map(|line| (workload.stored(line["key"].as_str().unwrap()), line["action"].clone()));
    assert_eq!(BTreeMap::from_iter(listed), workload.needed_actions(), "seed {seed}: {undo:?}");

    let run = run_words(&workload.cluster, &undo, &["--yes", "-o", "json"], &input).await;
    assert_eq!(run.code, 0, "seed {seed}: {undo:?}: {}", run.err);
    assert_eq!(workload.needed_actions(), BTreeMap::new(), "seed {seed}: {undo:?}");
    totals["before"] = run.json()["before"].clone();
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
async fn the_undo_of_a_deletion_with_many_steps_is_short_and_exact() {
    for seed in 0..SEEDS {
        let mut workload = Workload::start(seed).await;
        workload.write_as_clients(10 * KEYS);
        for number in (0..KEYS).filter(|number| number % 7 != 5) {
            workload.cluster.split(workload.stored(&format!("{PREFIX}{number:02}")));
        }
        let mut words = vec!["delete".to_owned(), format!("--prefix={PREFIX}")];
        words.extend(workload.keyspace.iter().map(|keyspace| format!("--keyspace={}", keyspace.name)));
        let printed = workload.run_among_clients(&words, "").await;

        let undo = printed_command(&printed, "to get them back").unwrap();
        assert!(undo.concat().len() < 400, "seed {seed}: {undo:?}");
        let run = run_words(&workload.cluster, &undo, &["--yes"], "").await;
        assert_eq!((run.code, workload.needed_actions()), (0, BTreeMap::new()), "seed {seed}: {undo:?}");

        if let [.., option, file] = &undo[..]
            && option == "--steps"
        {
            std::fs::remove_file(file).unwrap();
            let refused = run_words(&workload.cluster, &undo, &["--yes"], "").await;
            assert!(refused.code == 3 && refused.err.contains("leave out --steps"), "{}", refused.err);
        }
    }
}

#[tokio::test]
async fn the_printed_command_keeps_later_puts_when_it_needs_backups() {
    for seed in 0..SEEDS {
        let place = Place::new();
        undo_a_random_mistake(seed, &place.file("bad.jsonl"), Some(&place)).await;
    }
}

#[tokio::test]
async fn the_undo_of_an_import_names_later_writes_and_needs_the_same_input_and_a_source() {
    let cluster = Cluster::new();
    let place = Place::new();
    cluster.store("a", "right");
    place.create(&cluster, &[]).await;
    let input = jsonl(&[("a", "bad"), ("c", "bad")]);
    let imported = run_with_stdin(&cluster, &["import", "-"], input.as_bytes()).await;
    let undo = printed_command(&imported.err, "pipe the same input").unwrap();
    cluster.store("b", "client");
    cluster.store("c", "client");

    let preview = run_words(&cluster, &undo, &["--dry-run"], &input).await;
    assert_eq!(preview.err, "left out c, which another write has changed\n");
    assert!(preview.out().contains("left out: 1 key that other writes have changed"), "{}", preview.out());
    assert_eq!(run_words(&cluster, &undo, &["--yes"], "").await.code, 3);
    assert_eq!(run_words(&cluster, &undo, &["--yes"], &jsonl(&[("a", "edited")])).await.code, 4);

    place.create(&cluster, &["--incremental"]).await;
    let oldest = cluster.state().timestamp;
    cluster.state().oldest = oldest;
    assert_eq!(run_words(&cluster, &undo, &["--yes"], &input).await.code, 4);

    let late = run_words(&cluster, &undo, &["--yes", "--backups", place.path()], &input).await;
    assert!(
        late.code == 0 && late.err.contains("left out c") && late.err.contains("warning"),
        "{}",
        late.err
    );
    assert_eq!(Vec::from_iter(values(&cluster).into_values()), [&b"right"[..], b"client", b"client"]);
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
