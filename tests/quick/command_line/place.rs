//! A directory for backups, and the steps that the tests of backups share.

use super::*;

use quorate::env::clock::Clock;
use quorate::types::Timestamp;

pub(super) type Values = BTreeMap<Vec<u8>, Vec<u8>>;

/// The option for the key file of a [`Place`].
pub(super) const WITH_KEY: &[&str] = &["--key-file", "KEYS"];

/// A directory for backups, and one for other files.
pub(super) struct Place {
    backups: tempfile::TempDir,
    others: tempfile::TempDir,
}

impl Place {
    pub(super) fn new() -> Place {
        Place { backups: tempfile::tempdir().unwrap(), others: tempfile::tempdir().unwrap() }
    }

    pub(super) fn path(&self) -> &str {
        self.backups.path().to_str().unwrap()
    }

    /// The folder of a backup.
    pub(super) fn folder(&self, cluster: &Cluster, backup: &str) -> std::path::PathBuf {
        self.backups.path().join(cluster.state().cluster.to_string()).join(backup)
    }

    /// The path of a file outside the backups.
    pub(super) fn file(&self, name: &str) -> String {
        self.others.path().join(name).to_str().unwrap().to_owned()
    }

    /// Replaces the word `PLACE` with the directory, and `KEYS` with the key file.
    pub(super) fn expand(&self, words: &[&str]) -> Vec<String> {
        let words = words.iter().map(|&word| match word {
            "PLACE" => self.path().to_owned(),
            "KEYS" => self.file("keys"),
            other => other.to_owned(),
        });
        words.collect()
    }

    /// Runs a command with the usual output.
    pub(super) async fn run_for_text(&self, cluster: &Cluster, words: &[&str]) -> CommandResult {
        let words = self.expand(words);
        run_command(cluster, &words.iter().map(String::as_str).collect::<Vec<_>>()).await
    }

    /// Runs a command with output in JSON.
    pub(super) async fn run(&self, cluster: &Cluster, words: &[&str]) -> CommandResult {
        self.run_for_text(cluster, &[words, &["-o", "json"]].concat()).await
    }

    /// Adds a key to the key file. Returns its id.
    pub(super) async fn new_key(&self) -> String {
        let added = self.run(&Cluster::new(), &["backup", "new-key", "KEYS"]).await;
        assert_eq!(added.code, 0, "{}", added.err);
        added.json()["key"].as_str().unwrap().to_owned()
    }

    /// Writes another key file with only one of the keys. Returns its path.
    pub(super) fn file_with_key(&self, id: &str) -> String {
        let (keys, file) = (std::fs::read_to_string(self.file("keys")).unwrap(), self.file(id));
        std::fs::write(&file, keys.lines().find(|line| line.contains(id)).unwrap()).unwrap();
        file
    }

    /// Creates a backup. Returns its name and the one that it continues.
    pub(super) async fn create(&self, cluster: &Cluster, more: &[&str]) -> (String, Option<String>) {
        let created = self.run(cluster, &[&["backup", "create", "PLACE"], more].concat()).await;
        assert_eq!(created.code, 0, "{}", created.err);
        let text = |name: &str| created.json()[name].as_str().map(str::to_owned);
        (text("backup").unwrap(), text("previous"))
    }

    pub(super) async fn restored(&self, more: &[&str]) -> Values {
        let restored = later_cluster();
        let result = self.run(&restored, &[&["restore", "PLACE"], more].concat()).await;
        assert_eq!(result.code, 0, "{}", result.err);
        values(&restored)
    }

    /// The message of a restore that is refused and changes nothing.
    pub(super) async fn refused(&self, more: &[&str], code: u8) -> String {
        self.refused_by(&later_cluster(), more, code).await
    }

    /// The same for a restore into this cluster.
    pub(super) async fn refused_by(&self, cluster: &Cluster, more: &[&str], code: u8) -> String {
        let content = || {
            let (values, state) = (values(cluster), cluster.state());
            (values, state.keyspaces.clone(), state.placement.rules.clone())
        };
        let before = content();
        let result = self.run(cluster, &[&["restore", "PLACE"], more].concat()).await;
        assert_eq!(result.code, code, "{more:?}: {}", result.err);
        assert!(content() == before, "{more:?} has changed the cluster: {}", result.err);
        result.err
    }

    /// The backups as `backup list` prints them, oldest first.
    pub(super) async fn listed(&self, cluster: &Cluster) -> Vec<Json> {
        let listed = self.run(cluster, &["backup", "list", "PLACE"]).await;
        assert_eq!(listed.code, 0, "{}", listed.err);
        listed.json()["backups"].as_array().unwrap().clone()
    }

    pub(super) async fn states(&self, cluster: &Cluster) -> Vec<String> {
        let backups = self.listed(cluster).await;
        backups.iter().map(|backup| backup["state"].as_str().unwrap().to_owned()).collect()
    }
}

/// Runs the command that a message suggests at the end of a line, and that begins with these words.
pub(super) async fn run_advice(cluster: &Cluster, message: &str, words: &str) {
    let commands =
        message.lines().filter_map(|line| line.split_once(": quorate --endpoints n1:7400,n2:7400,n3:7400 "));
    let is_meant = |command: &&str| {
        let pinned = format!("--cluster {} ", cluster.state().cluster);
        command.trim_start_matches(&pinned).starts_with(words)
    };
    let command = commands.map(|(_, command)| command).find(is_meant);
    let command = command.unwrap_or_else(|| panic!("no `{words}` in {message}"));
    let result = run_command(cluster, &command.split(' ').collect::<Vec<_>>()).await;
    assert_eq!(result.code, 0, "{command}: {}", result.err);
}

/// An empty cluster whose clock is a year ahead, so that it is not behind any backup.
fn later_cluster() -> Cluster {
    let cluster = Cluster::new();
    cluster.state().clock = Some(Clock::manual(START_MS + 365 * 24 * 3_600_000));
    cluster
}

/// Changes keys in several shards. Returns the state after each change.
pub(super) async fn change(cluster: &Cluster, round: u64) -> Vec<(Timestamp, Values)> {
    let mut moments = Vec::new();
    for step in 0..5 {
        let key = ["a", "b", "n", "x", "x"][step];
        match (round + step as u64) % 4 {
            0 => drop(run_command(cluster, &["delete", key]).await),
            _ => cluster.store(key, format!("{round}.{step}")),
        }
        cluster.store(format!("k{round}{step}"), "new");
        let timestamp = cluster.state().timestamp;
        moments.push((timestamp, values(cluster)));
    }
    moments
}
