//! Tests with the containers of `deploy/compose.yaml`.
//!
//! One test imports the machine's package index into 16 shards, while the container that leads most of them
//! is killed repeatedly, and compares the export with the input. One pauses the leader's container,
//! disconnects its network and fills its volume while clients write. One starts the containers with TLS, as the
//! manual describes it, and kills the leader's container while clients write. It also has the service `backup`.
//! One runs the commands of the manual that need only Docker, and one runs `quorate chaos --compose`.

use crate::support;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};
use std::time::Duration;

use quorate::testkit::processes::Nodes;
use quorate::testkit::processes::ready_status;
use quorate::wire::channel::GrpcChannel;
use quorate::wire::request::Channel as _;
use quorate::wire::tls::directory::ClientTls;
use support::READY;

const SHARDS: usize = 16;
const KILLS: usize = 10;
/// Fewer, because only the connections differ. Each takes some seconds.
const KILLS_WITH_TLS: usize = 3;
/// Slow enough for the kills to happen during the import, also on a busy machine. The whole index then takes a bit over
/// four minutes.
const RECORDS_PER_SECOND: &str = "250";
const IMPORT_MAX: Duration = Duration::from_secs(480);
/// A proof that meets a killed node is repeated after 30 seconds.
const PROOF_MAX: Duration = Duration::from_secs(180);
/// Other ports than those of `deploy/up`, which may be in use, and than those of the other tests.
const PORTS: [u16; 3] = [10_400, 10_410, 10_420];

#[tokio::test(flavor = "multi_thread")]
async fn an_import_during_kills_of_the_leader_is_exported_unchanged() {
    if let Some(why) = cannot_run() {
        support::skip("compose", &why);
        return;
    }
    let records = package_index();
    let directory = tempfile::tempdir().unwrap();
    let input = directory.path().join("input.jsonl");
    write_lines(&input, &records);
    println!("{} records, {} bytes", records.len(), fs::metadata(&input).unwrap().len());

    let other_user = tempfile::NamedTempFile::with_suffix(".yaml").unwrap();
    fs::write(other_user.path(), OTHER_USER).unwrap();
    let mut containers = Containers::up_on(other_user.path());
    split(&records).await;
    let import = quorate(&["import", "--rate", RECORDS_PER_SECOND]).arg(&input).spawn();
    let mut import = Import(import.unwrap());
    let began = tokio::time::Instant::now();
    let mut kills = 0;
    let ended = loop {
        if let Some(ended) = import.0.try_wait().unwrap() {
            break ended;
        }
        if began.elapsed() > IMPORT_MAX {
            panic!("the import still runs after {IMPORT_MAX:?} and {kills} kills");
        }
        containers.kill_and_restart_leader().await;
        kills += 1;
    };
    println!("{kills} kills of the leader in {:?}", began.elapsed());
    assert!(ended.success(), "the import ended with {ended}");
    assert!(kills >= KILLS, "{kills} kills are too few: lower the rate");

    let output = directory.path().join("output.jsonl");
    let exported = quorate(&["export"]).arg(&output).status().unwrap();
    assert!(exported.success(), "the export ended with {exported}");
    compare(&records, &read_lines(&output));
}

/// A fault of a container.
#[derive(Debug, Clone, Copy)]
enum Fault {
    Pause,
    Disconnect,
    FillUp,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_disconnected_or_full_container_loses_no_write() {
    if let Some(why) = cannot_run() {
        support::skip("compose", &why);
        return;
    }
    let small = tempfile::NamedTempFile::with_suffix(".yaml").unwrap();
    fs::write(small.path(), SMALL_VOLUMES).unwrap();
    let containers = Containers::up_on(small.path());
    let volumes = Volumes::of_running();
    for (seed, hurt) in [Fault::Pause, Fault::Disconnect, Fault::FillUp].into_iter().enumerate() {
        let leader = containers.leader().await;
        let id = containers.id(leader);
        let prefix = format!("{hurt:?}/");
        let writers = support::write(&containers.nodes, &prefix, seed as u64);
        support::wait_acknowledged(&writers, 100, "before").await;
        match hurt {
            Fault::Pause => pause(&id).await,
            Fault::Disconnect => docker(&["network", "disconnect", NETWORK, &id]),
            Fault::FillUp => volumes.fill(leader),
        }
        if let Fault::FillUp = hurt {
            wait_leaders_moved(&containers, leader).await;
        }
        let began = tokio::time::Instant::now();
        support::wait_acknowledged(&writers, 200, "with one container hurt").await;
        println!("{hurt:?}: 200 writes in {:?}", began.elapsed());
        match hurt {
            Fault::Pause => docker(&["unpause", &id]),
            Fault::Disconnect => {
                let name = format!("n{}", leader + 1);
                docker(&["network", "connect", "--alias", &name, NETWORK, &id]);
            }
            Fault::FillUp => volumes.free_space(leader),
        }
        containers.leader().await;
        support::wait_acknowledged(&writers, 100, "when it is well again").await;
        support::stop_and_verify(writers, &containers.nodes).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_tls_loses_no_write_when_its_leader_is_killed() {
    if let Some(why) = cannot_run() {
        support::skip("compose", &why);
        return;
    }
    let mut containers = Containers::up_with_profile(Path::new("deploy/compose.tls.yaml"), "backup");
    // Services that build one tag at once can fail with "already exists".
    let services = output_text(&containers.compose(&["--profile", "backup", "config"]));
    assert_eq!(services.matches(" build:\n").count(), 1, "{services}");
    docker(&["exec", &containers.id(0), "/quorate", "put", "greeting", "hello"]);
    let directory = tempfile::tempdir().unwrap();
    let certificate = containers.create_certificate(directory.path());
    let channel = GrpcChannel::of_client_with_tls(ClientTls::new(&certificate));
    containers.nodes = addresses().iter().map(|address| channel.address(address)).collect();
    let writers = support::write(&containers.nodes, "tls/", 1);
    for _ in 0..KILLS_WITH_TLS {
        support::wait_acknowledged(&writers, 100, "before a kill").await;
        containers.kill_and_restart_leader().await;
    }
    support::stop_and_verify(writers, &containers.nodes).await;
    check_backups(&containers).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chaos_run_leaves_the_containers_with_their_own_settings() {
    if let Some(why) = cannot_run() {
        return support::skip("compose", &why);
    }
    let containers = Containers::up_on(Path::new(""));
    let endpoints = addresses().join(",");
    support::run(&endpoints, "placement set replace_after 1h").await;
    let before = support::run(&endpoints, "placement settings").await;

    let report = tempfile::NamedTempFile::new().unwrap();
    let flags =
        "chaos --compose deploy/compose.yaml --duration 20s --seed 11 --faults kill --rate 100 --report";
    let mut chaos = containers.command(env!("CARGO_BIN_EXE_quorate"));
    let output = chaos.args(flags.split(' ')).arg(report.path()).output().unwrap();

    assert!(output.status.success(), "{}", output_text(&output));
    assert_eq!(support::run(&endpoints, "placement settings").await, before);
}

#[test]
fn with_only_docker_the_documented_commands_use_a_cluster_and_run_chaos() {
    if let Some(why) = cannot_run() {
        return support::skip("compose", &why);
    }
    let containers = Containers::up_on(Path::new(""));
    let directory = tempfile::tempdir().unwrap();
    let run = |script: String| {
        let output = containers.command("bash").args(["-ec", &script]).output().unwrap();
        assert!(output.status.success(), "{script}: {}", output_text(&output));
        output_text(&output)
    };
    let (_, section) = include_str!("../../docs/deployment.md").split_once("### Containers").unwrap();
    let blocks = support::manual::blocks(section, "sh");

    // This machine may only have docker-compose, and there is no terminal.
    let commands =
        blocks[0].replace("docker compose -f deploy/compose.yaml", "compose").replace(" exec ", " exec -T ");
    let printed = run(format!(". deploy/compose.sh\n{commands}"));
    assert!(printed.contains("hello"), "{printed}");
    containers.down();

    let chaos = blocks[1].trim().replace("quorate:trial chaos", "quorate:test chaos");
    run(format!(
        "cd {}; {chaos} --duration 20s --seed 11 --faults kill,pause --rate 100",
        directory.path().display()
    ));
    let report = fs::read_to_string(directory.path().join("quorate-chaos-11.html")).unwrap();
    assert!(report.contains("verdict good"));
}

/// The service makes a backup and proves it. The backup outlasts the cluster.
async fn check_backups(containers: &Containers) {
    let deadline = tokio::time::Instant::now() + PROOF_MAX;
    loop {
        let log = output_text(&containers.compose(&["--profile", "backup", "logs", "--no-color", "backup"]));
        if log.contains(" is complete: ") && log.contains("| proved ") {
            break;
        }
        assert!(tokio::time::Instant::now() < deadline, "no proof after {PROOF_MAX:?}: {log}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    containers.down_and_keep_backups();
    let left = |kind: &str| {
        let of_project = "label=com.docker.compose.project=quorate-test";
        let listed = Command::new("docker").args([kind, "ls", "--quiet", "--filter", of_project]).output();
        String::from_utf8(listed.unwrap().stdout).unwrap()
    };
    assert_eq!(left("container"), "");
    let volumes = left("volume");
    assert_eq!(volumes.lines().collect::<BTreeSet<&str>>(), BTreeSet::from(BACKUP_VOLUMES));
}

/// Waits until a node without free disk space leads no shard.
async fn wait_leaders_moved(containers: &Containers, node: usize) {
    let deadline = tokio::time::Instant::now() + READY;
    while leads(&containers.nodes, node).await {
        let now = tokio::time::Instant::now();
        assert!(now < deadline, "n{} still leads without free space", node + 1);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn leads(nodes: &Nodes, node: usize) -> bool {
    match ready_status(&nodes[node]).await {
        Ok(status) => support::shard(&status).role == "leader",
        Err(_) => true,
    }
}

/// The network that compose creates.
const NETWORK: &str = "quorate-test_quorate";
/// The volumes that `deploy/down --volumes` keeps.
const BACKUP_VOLUMES: [&str; 2] = ["quorate-test_backups", "quorate-test_backup-keys"];

/// Runs a node as a user other than root, with a new volume.
const OTHER_USER: &str = r#"
services:
  n2:
    user: "1000:1000"
"#;

/// Volumes in memory, which the test can fill.
const SMALL_VOLUMES: &str = r#"
volumes:
  n1: &small
    driver: local
    driver_opts: { type: tmpfs, device: tmpfs, o: "size=1g" }
  n2: *small
  n3: *small
"#;

/// The mount points of the nodes' volumes.
struct Volumes {
    mounted: Vec<PathBuf>,
}

impl Volumes {
    /// The volumes of the running containers.
    fn of_running() -> Volumes {
        let mounted = (1..=PORTS.len()).map(|number| {
            let name = format!("quorate-test_n{number}");
            let inspect = ["volume", "inspect", "--format", "{{.Mountpoint}}", &name];
            let output = Command::new("docker").args(inspect).output().unwrap();
            PathBuf::from(String::from_utf8(output.stdout).unwrap().trim())
        });
        Volumes { mounted: mounted.collect() }
    }

    /// Fills a node's volume completely.
    fn fill(&self, node: usize) {
        let mut ballast = File::create(self.ballast(node)).unwrap();
        let block = vec![0xee; 1024 * 1024];
        while ballast.write_all(&block).is_ok() {}
    }

    fn free_space(&self, node: usize) {
        fs::remove_file(self.ballast(node)).unwrap();
    }

    fn ballast(&self, node: usize) -> PathBuf {
        self.mounted[node].join("ballast")
    }
}

/// Splits the only shard into [`SHARDS`] shards with about the same number of records.
async fn split(records: &Records) {
    let each = records.len() / SHARDS;
    let firsts = records.keys().step_by(each).skip(1).take(SHARDS - 1);
    let mut split = quorate(&["shard", "split"]);
    for first in firsts {
        split.args(["--at", str::from_utf8(first).unwrap()]);
    }
    let done = split.output().unwrap();
    assert!(done.status.success(), "the split ended with {}", output_text(&done));
    // The last shard is listed once it has been reported, within a second or two.
    let deadline = tokio::time::Instant::now() + READY;
    loop {
        let list = quorate(&["shard", "list", "-o", "json"]).output().unwrap();
        let list: serde_json::Value = serde_json::from_slice(&list.stdout).unwrap();
        match list["shards"].as_array().unwrap().len() {
            SHARDS => return,
            _ => assert!(tokio::time::Instant::now() < deadline, "{list}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The running import. Dropping the value kills the process.
struct Import(Child);

impl Drop for Import {
    fn drop(&mut self) {
        // Fails if the import has ended already, which is fine.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The reason why containers cannot be used here, or `None`.
fn cannot_run() -> Option<String> {
    let works = |program: &str, argument: &str| {
        let output = Command::new(program).arg(argument).output();
        output.is_ok_and(|output| output.status.success())
    };
    if !works("docker", "info") {
        return Some("`docker info` fails".to_owned());
    }
    if !works("apt-cache", "dumpavail") {
        return Some("there is no package index (`apt-cache dumpavail`)".to_owned());
    }
    None
}

/// The `quorate` command with the addresses of the containers.
fn quorate(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(arguments).env("QUORATE_ENDPOINTS", addresses().join(","));
    command
}

fn addresses() -> Vec<String> {
    PORTS.map(|port| format!("127.0.0.1:{port}")).to_vec()
}

type Records = BTreeMap<Vec<u8>, Vec<u8>>;

/// All records of the package index, by package, version and architecture.
fn package_index() -> Records {
    let index = Command::new("apt-cache").arg("dumpavail").output().unwrap();
    let records = records_of(&index.stdout);
    assert!(records.len() > 10_000, "only {} packages: run `apt-get update` first", records.len());
    records
}

/// Parses records that are separated by empty lines. If two records have the same key, the first is used.
fn records_of(index: &[u8]) -> Records {
    let mut records = Records::new();
    let mut rest = index;
    while !rest.is_empty() {
        let end = rest.windows(2).position(|pair| pair == b"\n\n");
        let (record, behind) = match end {
            Some(end) => (&rest[..=end], &rest[end + 2..]),
            None => (rest, &rest[rest.len()..]),
        };
        rest = behind;
        let fields = ["Package", "Version", "Architecture"].map(|name| field(record, name));
        if let [Some(package), Some(version), Some(architecture)] = fields {
            let key = [package, version, architecture].join(&b' ');
            records.entry(key).or_insert_with(|| record.to_vec());
        }
    }
    records
}

fn field<'a>(record: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let start = format!("{name}: ");
    let mut lines = record.split(|byte| *byte == b'\n');
    lines.find_map(|line| line.strip_prefix(start.as_bytes()))
}

fn write_lines(path: &Path, records: &Records) {
    let mut file = BufWriter::new(File::create(path).unwrap());
    for (key, value) in records {
        let mut line = serde_json::Map::new();
        put_bytes(&mut line, "key", key);
        put_bytes(&mut line, "value", value);
        serde_json::to_writer(&mut file, &line).unwrap();
        file.write_all(b"\n").unwrap();
    }
    file.flush().unwrap();
}

/// Writes bytes as text, or in base64 if they are not valid UTF-8.
fn put_bytes(line: &mut serde_json::Map<String, serde_json::Value>, name: &str, bytes: &[u8]) {
    use base64::Engine;
    match std::str::from_utf8(bytes) {
        Ok(text) => line.insert(name.to_owned(), text.into()),
        Err(_) => {
            let encoded = base64::engine::general_purpose::STANDARD.encode(bytes);
            line.insert(format!("{name}_base64"), encoded.into())
        }
    };
}

fn read_lines(path: &Path) -> Records {
    let text = fs::read_to_string(path).unwrap();
    let mut records = Records::new();
    for line in text.lines() {
        let line: serde_json::Map<String, serde_json::Value> = serde_json::from_str(line).unwrap();
        let key = get_bytes(&line, "key");
        let before = records.insert(key, get_bytes(&line, "value"));
        assert!(before.is_none(), "a key was exported twice: {line:?}");
    }
    records
}

fn get_bytes(line: &serde_json::Map<String, serde_json::Value>, name: &str) -> Vec<u8> {
    use base64::Engine;
    if let Some(text) = line.get(name) {
        return text.as_str().unwrap().as_bytes().to_vec();
    }
    let encoded = line[&format!("{name}_base64")].as_str().unwrap();
    base64::engine::general_purpose::STANDARD.decode(encoded).unwrap()
}

fn compare(input: &Records, output: &Records) {
    let differs = |(key, value): &(&Vec<u8>, &Vec<u8>)| output.get(*key) != Some(*value);
    let missing: Vec<_> = input.iter().filter(differs).map(|(key, _)| key).collect();
    let added: Vec<_> = output.keys().filter(|key| !input.contains_key(*key)).collect();
    let show = |keys: &[&Vec<u8>]| {
        let some = keys.iter().take(5).map(|key| key.escape_ascii().to_string());
        some.collect::<Vec<_>>().join(", ")
    };
    assert!(
        missing.is_empty() && added.is_empty(),
        "{} of {} records are missing or differ ({}), {} were never imported ({})",
        missing.len(),
        input.len(),
        show(&missing),
        added.len(),
        show(&added)
    );
}

/// The compose cluster, with its own project name and ports. Dropping the value removes the cluster.
struct Containers {
    nodes: Nodes,
    /// The file that overrides parts of deploy/compose.yaml.
    extra: PathBuf,
    /// All tests use the same project name and ports.
    _project: File,
    _permit: support::machine::Permits,
}

impl Containers {
    /// Starts the containers of deploy/compose.yaml, with the overrides in `extra`.
    fn up_on(extra: &Path) -> Containers {
        Containers::up_with_profile(extra, "")
    }

    /// Like [`Containers::up_on`], and also starts the services of a profile.
    fn up_with_profile(extra: &Path, profile: &str) -> Containers {
        // Created first, so that dropping it cleans up after a failed start.
        let containers = Containers {
            nodes: support::connect::connect(&addresses()),
            extra: extra.to_owned(),
            _project: support::machine::lock("containers"),
            _permit: support::machine::take_permit(),
        };
        containers.down();
        let up = containers.command("deploy/up").env("COMPOSE_PROFILES", profile).output().unwrap();
        assert!(up.status.success(), "deploy/up: {}", output_text(&up));
        println!("{}", output_text(&up));
        containers
    }

    /// Creates a certificate for a client and reads a key with it, as the manual says. Returns its directory.
    fn create_certificate(&self, directory: &Path) -> PathBuf {
        let manual = include_str!("../../docs/security.md");
        let (_, block) = manual.split_once("For a client on the machine").unwrap();
        let commands = block.split("```").nth(1).unwrap().strip_prefix("sh\n").unwrap();
        let created = directory.join("certs-orders");
        // This machine may only have docker-compose, and there is no terminal.
        let compose = "docker compose -f deploy/compose.yaml -f deploy/compose.tls.yaml run";
        assert!(commands.contains(compose) && commands.contains(" certs-orders"), "{commands}");
        let commands = commands
            .replace(compose, "compose run -T")
            .replace(" certs-orders", &format!(" {}", created.display()));
        let program = env!("CARGO_BIN_EXE_quorate");
        let script = format!("set -e; . deploy/compose.sh; quorate() {{ {program} \"$@\"; }}\n{commands}");
        let mut command = self.command("bash");
        command.args(["-c", &script]).env("QUORATE_ENDPOINTS", addresses().join(","));
        let output = command.output().unwrap();
        assert!(output.status.success(), "{script}: {}", output_text(&output));
        created
    }

    /// Waits until all nodes are ready, then kills the container that leads most shards and starts it again.
    async fn kill_and_restart_leader(&mut self) {
        let leader = self.leader().await;
        let id = self.id(leader);
        docker(&["kill", "--signal", "KILL", &id]);
        // Enough time for the other nodes to elect a leader and continue.
        tokio::time::sleep(Duration::from_secs(2)).await;
        docker(&["start", &id]);
        self.leader().await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }

    /// The container id of a node.
    fn id(&self, node: usize) -> String {
        let id = self.compose(&["ps", "--quiet", &format!("n{}", node + 1)]);
        String::from_utf8(id.stdout).unwrap().trim().to_owned()
    }

    /// Waits until all nodes are ready. Returns the node that leads most shards.
    async fn leader(&self) -> usize {
        let deadline = tokio::time::Instant::now() + READY;
        loop {
            let mut leading = BTreeMap::new();
            let mut missing = Vec::new();
            for node in &self.nodes {
                match ready_status(node).await {
                    Ok(status) => {
                        let groups = status.groups.iter();
                        let led = groups.filter(|group| group.role == "leader").count();
                        leading.insert(support::number(&status), led);
                    }
                    Err(why) => missing.push(why),
                }
            }
            let most = leading.into_iter().max_by_key(|(_, led)| *led);
            if let Some((leader, _)) = most.filter(|_| missing.is_empty()) {
                return leader;
            }
            assert!(
                tokio::time::Instant::now() < deadline,
                "not ready after {READY:?}: {missing:?}\n{}",
                output_text(&self.compose(&["logs", "--tail", "40"]))
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    fn compose(&self, arguments: &[&str]) -> Output {
        let script = ". deploy/compose.sh; compose \"$@\"";
        self.command("bash").args(["-c", script, "compose"]).args(arguments).output().unwrap()
    }

    fn down(&self) {
        self.down_and_keep_backups();
        let removed = Command::new("docker").args(["volume", "rm", "--force"]).args(BACKUP_VOLUMES).output();
        let removed = removed.unwrap();
        if !removed.status.success() {
            eprintln!("docker volume rm: {}", output_text(&removed));
        }
    }

    fn down_and_keep_backups(&self) {
        let down = self.command("deploy/down").arg("--volumes").output().unwrap();
        if !down.status.success() {
            eprintln!("deploy/down: {}", output_text(&down));
        }
    }

    /// A command with the settings of this cluster, in the root of the repository.
    fn command(&self, program: &str) -> Command {
        let profile = std::env::var("QUORATE_PROFILE").unwrap_or_else(|_| "dev".to_owned());
        let mut command = Command::new(program);
        command
            .current_dir(env!("CARGO_MANIFEST_DIR"))
            .env("COMPOSE_PROJECT_NAME", "quorate-test")
            .env("QUORATE_COMPOSE_EXTRA", &self.extra)
            .env("QUORATE_BACKUP_PORT", "10432")
            .env("QUORATE_TAG", "test")
            .env("QUORATE_TOKEN", "compose-test")
            .env("QUORATE_PROFILE", profile);
        for (number, port) in PORTS.iter().enumerate() {
            let node = number + 1;
            command.env(format!("QUORATE_PORT_{node}"), port.to_string());
            command.env(format!("QUORATE_HTTP_PORT_{node}"), (port + 2).to_string());
            command.env(format!("QUORATE_API_PORT_{node}"), (port + 4).to_string());
        }
        command
    }
}

impl Drop for Containers {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", output_text(&self.compose(&["logs", "--tail", "60"])));
        }
        self.down();
    }
}

/// Pauses a container. Docker refuses it while a process waits for the disk, so this tries for a while.
async fn pause(container: &str) {
    let deadline = tokio::time::Instant::now() + READY;
    while !Command::new("docker").args(["pause", container]).output().unwrap().status.success() {
        assert!(tokio::time::Instant::now() < deadline, "docker cannot pause {container}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn docker(arguments: &[&str]) {
    let output = Command::new("docker").args(arguments).output().unwrap();
    assert!(output.status.success(), "docker {arguments:?}: {}", output_text(&output));
}

fn output_text(output: &Output) -> String {
    let parts = [&output.stdout, &output.stderr].map(|part| String::from_utf8_lossy(part).into_owned());
    parts.join("\n")
}

#[test]
fn records_survive_conversion_to_json_lines() {
    let index = b"Package: a\nVersion: 1\nArchitecture: all\nDescription: \xff\n more\n\n\
        Package: b\nVersion: 2:1\nArchitecture: amd64\n\nPackage: broken\n\n";
    let records = records_of(index);
    let keys: Vec<_> = records.keys().map(|key| key.escape_ascii().to_string()).collect();
    assert_eq!(keys, ["a 1 all", "b 2:1 amd64"]);
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("lines");
    write_lines(&file, &records);
    compare(&records, &read_lines(&file));
}
