//! Options from defaults, file, environment and flags, where later sources override earlier ones. Invalid
//! options are rejected by name. Also tests the answers of the HTTP listener.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clap::{CommandFactory, Parser};
use quorate::server::host_cell::HostCell;
use quorate::server::ports::monitoring::{self, Check};
use quorate::server::start::config;
use quorate::server::start::config::ConfigError;
use quorate::server::start::config::flags::ServeFlags;
use quorate::server::start::options::{LogFormat, Options};
use quorate::telemetry::metrics;
use quorate::types::size::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

#[derive(Parser)]
struct Serve {
    #[command(flatten)]
    flags: ServeFlags,
}

fn flags(line: &str) -> ServeFlags {
    let words = std::iter::once("serve").chain(line.split_whitespace());
    Serve::try_parse_from(words).unwrap().flags
}

fn load(line: &str) -> Result<Options, ConfigError> {
    config::load(&flags(line))
}

#[test]
fn values_in_force_that_may_be_mistakes_get_warnings() {
    let file = toml("data_dir = \"~/data\"\nscrub_interval = \"2M\"\ndrain_timeout = \"1M\"\n");
    let line = format!("--config {} --drain-timeout 1m --shutdown-delay 1M", file.path.display());
    let loaded = config::load_with_warnings(&flags(&line)).unwrap();

    let keys: Vec<&str> = loaded.warnings.iter().map(|(key, _)| *key).collect();
    assert_eq!(keys, ["data_dir", "shutdown_delay", "scrub_interval"]);
    assert_eq!(loaded.options.data_dir, PathBuf::from("~/data"));
}

struct Toml {
    _dir: tempfile::TempDir,
    path: PathBuf,
}

fn toml(text: &str) -> Toml {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("quorate.toml");
    std::fs::write(&path, text).unwrap();
    Toml { _dir: dir, path }
}

fn load_with(file: &Toml, line: &str) -> Result<Options, ConfigError> {
    load(&format!("--config {} {line}", file.path.display()))
}

fn assert_rejected(line: &str, parts: &[&str]) {
    let error = load(line).unwrap_err().to_string();
    for part in parts {
        assert!(error.contains(part), "{part:?} is not in: {error}");
    }
}

#[test]
fn without_any_options_the_defaults_apply() {
    assert_eq!(load("").unwrap(), Options::default());
    let options = Options::default();
    assert_eq!(options.client_address(), "127.0.0.1:7400");
    assert_eq!(options.node_address(), "127.0.0.1:7401");
}

#[test]
fn every_option_is_a_flag_and_a_variable_and_its_help_shows_the_default() {
    let command = Serve::command();
    let tree = serde_json::to_value(Options::default()).unwrap();
    for key in tree.as_object().unwrap().keys() {
        let mut arguments = command.get_arguments();
        let argument = arguments.find(|argument| argument.get_id() == key.as_str());
        let argument = argument.unwrap_or_else(|| panic!("{key} has no flag"));
        assert_eq!(argument.get_long(), Some(key.replace('_', "-").as_str()));
        assert_eq!(argument.get_env().unwrap(), format!("QUORATE_{}", key.to_uppercase()).as_str());
    }
    let help = |key: &str| {
        let mut arguments = command.get_arguments();
        arguments.find(|argument| argument.get_id() == key).unwrap().get_help().unwrap().to_string()
    };
    assert!(help("log_cache_bytes").ends_with("[default: 64MiB]"), "{}", help("log_cache_bytes"));
    assert!(help("log_entries_kept").ends_with("[default: 10000]"), "{}", help("log_entries_kept"));
    assert!(help("listen_etcd").ends_with("[default: the API is off]"), "{}", help("listen_etcd"));
    assert!(!help("join").contains("default"), "{}", help("join"));
}

#[test]
fn a_flag_overrides_the_file_and_the_file_overrides_the_default() {
    let file = toml(
        "name = \"n2\"\nheartbeat_interval = \"50ms\"\ncache_bytes = \"64MiB\"\nlog_spare_segments = 4\n\
         initial_cluster = \"n2=h2:7401,n3=h3:7401\"\nlog_format = \"json\"\nlog_segment_bytes = 16777216\n",
    );
    let options = load_with(&file, "--name n3 --cache-bytes 1GiB").unwrap();
    assert_eq!(options.name, "n3");
    assert_eq!(options.cache_bytes, Some(Bytes::mebi(1024)));
    assert_eq!(options.heartbeat_interval, Duration::from_millis(50));
    assert_eq!(options.log_spare_segments, 4);
    assert_eq!(options.log_segment_bytes, Bytes::mebi(16));
    assert_eq!(options.log_format, LogFormat::Json);
    assert_eq!(options.node_address(), "h3:7401");
    assert_eq!(options.election_timeout_min, Options::default().election_timeout_min);
}

#[test]
fn the_file_can_have_lists_and_tables_and_any_line_ends() {
    let expected =
        load("--initial-cluster n1=a:1,n2=b:1 --join a:1,b:1 --labels rack=3,site.zone=a").unwrap();
    for text in [
        "initial_cluster = ['n1=a:1', 'n2=b:1']\njoin = ['a:1', 'b:1']\nlabels = ['rack=3', 'site.zone=a']\n",
        "initial_cluster = { n1 = 'a:1', n2 = 'b:1' }\njoin = 'a:1,b:1' # two\n[labels]\nrack = 3\nsite.zone = 'a'\n",
    ] {
        for end in ["\n", "\r\n", "\r", "\n\u{feff}"] {
            assert_eq!(load_with(&toml(&text.replace('\n', end)), "").unwrap(), expected, "{text} {end:?}");
        }
    }
}

#[test]
fn errors_in_the_file_show_what_to_write() {
    for (text, expected) in [
        ("drain_timeout = 5", "example: drain_timeout = \"5s\""),
        ("labels = { release = 1.10 }", "must be text in quotes; example: labels = {"),
        ("[labels]\nzone = 'a'\nengine = 'fjall'", "engine is an option, so move it above [labels]"),
        ("[storage]\nengine = 'fjall'", "unknown section [storage]"),
        ("name: n1", "such as data_dir = "),
        ("join = []", "join is empty"),
    ] {
        let error = config::of_text(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

/// Environment variables belong to the whole process, so this test starts a process of its own.
#[test]
fn the_environment_overrides_the_file_and_flags_override_the_environment() {
    const CHILD: &str = "A_CHILD_OF_THE_CONFIG_TEST";
    if let Ok(path) = std::env::var(CHILD) {
        let options = load(&format!("--config {path} --initial-cluster-token flag")).unwrap();
        assert_eq!(options.name, "variable");
        assert_eq!(options.initial_cluster_token, "flag");
        assert_eq!(options.drain_timeout, Duration::from_secs(7));
        assert_eq!(options.log, "debug");
        assert!(options.insecure);
        return;
    }
    let file = toml("name = \"file\"\ndrain_timeout = \"7s\"\ninitial_cluster_token = \"file\"\n");
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "config::the_environment_overrides_the_file_and_flags_override_the_environment"])
        .env(CHILD, &file.path)
        .env("QUORATE_NAME", "variable")
        .env("QUORATE_INITIAL_CLUSTER_TOKEN", "variable")
        .env("QUORATE_LOG", "debug")
        .env("QUORATE_INSECURE", "true")
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&child.stdout);
    assert!(child.status.success() && said.contains("1 passed"), "{said}");
}

#[test]
fn an_unknown_key_is_rejected_with_the_most_similar_one() {
    let file = toml("hearbeat_interval = \"50ms\"\n");
    let error = load_with(&file, "").unwrap_err();
    assert!(matches!(error, ConfigError::UnknownKey { .. }), "{error}");
    let said = error.to_string();
    assert!(said.contains("\"hearbeat_interval\"; did you mean \"heartbeat_interval\"?"), "{said}");
    let error = load_with(&toml("data-dir = \"x\"\n"), "").unwrap_err();
    assert!(error.to_string().contains("did you mean \"data_dir\"?"), "{error}");
    let error = load_with(&toml("colour = 1\n"), "").unwrap_err();
    assert!(!error.to_string().contains("did you mean"), "{error}");
}

#[test]
fn an_unknown_flag_is_rejected() {
    let error = Serve::try_parse_from(["serve", "--data-directory", "x"]).err();
    let said = error.unwrap().to_string();
    assert!(said.contains("--data-dir"), "{said}");
}

#[test]
fn an_unreadable_file_is_rejected_by_name() {
    let error = load("--config /no/such/file.toml").unwrap_err();
    assert!(matches!(error, ConfigError::File { .. }), "{error}");
    let error = load_with(&toml("name = = 1\n"), "").unwrap_err();
    assert!(matches!(error, ConfigError::File { .. }), "{error}");
    let file = toml("heartbeat_interval = 50\n");
    let error = load_with(&file, "").unwrap_err().to_string();
    assert!(error.contains("heartbeat_interval") && error.contains("quorate.toml"), "{error}");
}

#[test]
fn an_invalid_value_is_rejected_with_its_key() {
    assert_rejected("--heartbeat-interval soon", &["heartbeat_interval: ", "\"soon\" is not a duration"]);
    assert_rejected("--cache-bytes many", &["cache_bytes: ", "\"many\" is not a size"]);
    assert_rejected("--engine rocks", &["engine: \"rocks\" is unknown; use sled or fjall"]);
    assert_rejected("--listen-client here", &["listen_client: "]);
    assert_rejected("--initial-cluster n1", &["initial_cluster: ", "\"n1\" is not name=host:port"]);
    assert_rejected("--initial-cluster n1=a:1,n2=a:1", &["n2=a:1 repeats a name or address of n1=a:1"]);
    assert_rejected("--join nowhere", &["join: ", "is not host:port"]);
    assert_rejected("--log-format xml", &["log_format: "]);
    assert_rejected("--allowed-hosts n1,kv.test:80", &["kv.test:80", "without a port"]);
    assert_rejected("--etcd-domain etcd.test:2379", &["etcd_domain", "must be a domain name"]);
    assert_rejected("--etcd-version v3.6", &["etcd_version", "such as 3.6.5"]);
    let error = load("--cache-bytes many").unwrap_err().to_string();
    assert!(!error.contains("src/"), "{error}");
}

#[test]
fn conflicting_options_are_rejected_with_advice() {
    assert_rejected("--listen-client 0.0.0.0:7400", &["listen_client", "--insecure"]);
    assert_rejected("--listen-client 0.0.0.0:7400 --insecure", &["listen_client", "set advertise_client"]);
    assert_rejected("--listen-http 127.0.0.1:7400", &["listen_http", "listen_client has the same"]);
    assert_rejected("--election-timeout-min 299ms", &["election_timeout_min", "three heartbeats (300ms)"]);
    assert_rejected(
        "--election-timeout-max 300ms",
        &["election_timeout_max", "election_timeout_min (300ms)"],
    );
    assert_rejected("--tls-dir a --accept-certified --require-users", &["contradict each other"]);
    assert_rejected("--name two/words", &["name", "letters"]);
    assert_rejected("--log-segment-bytes 1MiB", &["log_segment_bytes", "at least 8MiB"]);
}

/// `--join "$SEEDS"` with an unset variable must not form a new cluster.
#[test]
fn empty_values_from_unset_variables_are_rejected() {
    for flag in ["--join=", "--join=,", "--initial-cluster=", "--initial-cluster= , "] {
        let flags = Serve::try_parse_from(["serve", flag]).unwrap().flags;
        let error = config::load(&flags).unwrap_err().to_string();
        assert!(error.contains("is empty, maybe because a shell variable is not set"), "{flag}: {error}");
    }
    for key in ["join", "initial_cluster", "data_dir"] {
        let error = load_with(&toml(&format!("{key} = \"\"\n")), "").unwrap_err();
        assert!(error.to_string().starts_with(&format!("{key} is empty")), "{error}");
    }
}

#[test]
fn the_command_in_errors_contains_every_option_except_those_of_the_cluster() {
    let line = "--name n2 --insecure --listen-client 0.0.0.0:7400 --advertise-client here:7400 --cache-bytes 1GiB \
                --drain-timeout 3s --role data";
    let options = load(&format!("{line} --join a:1 --initial-cluster-token blue")).unwrap();
    let command = options.command();
    assert_eq!(load(command.strip_prefix("quorate serve ").unwrap()).unwrap(), load(line).unwrap());
}

#[test]
fn public_addresses_are_accepted_with_their_required_options() {
    let options = load(
        "--insecure --listen-client 0.0.0.0:7400 --advertise-client here:7400 --listen-node 0.0.0.0:7401 \
         --initial-cluster n1=here:7401",
    )
    .unwrap();
    assert_eq!(options.client_address(), "here:7400");
    assert_eq!(options.node_address(), "here:7401");
    let named = load("--advertise-client a:7400 --initial-cluster n1=b:7401 --allowed-hosts c").unwrap();
    assert_eq!(named.host_names(), ["a", "b", "c"]);
    // Port 0 lets the system choose a port, as tests do.
    load("--listen-client 127.0.0.1:0 --listen-node 127.0.0.1:0 --listen-http 127.0.0.1:0").unwrap();
}

fn check(name: &str, ok: bool, detail: &str) -> Check {
    Check { name: name.into(), ok, detail: detail.into() }
}

async fn ask(address: SocketAddr, path: &str) -> (u16, String) {
    ask_with("GET", address, path).await
}

async fn ask_with(method: &str, address: SocketAddr, path: &str) -> (u16, String) {
    ask_as(&address.to_string(), method, address, path).await
}

async fn ask_as(host: &str, method: &str, address: SocketAddr, path: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let status = head.split_whitespace().nth(1).unwrap();
    (status.parse().unwrap(), body.to_owned())
}

#[tokio::test]
async fn the_http_listener_reports_health_and_stops_on_request() {
    let state = Arc::new(Mutex::new(vec![
        check("log", true, "synced 2 ms ago"),
        check("placement", false, "the Raft task has ended"),
    ]));
    let shown = Arc::clone(&state);
    let checks = move || shown.lock().unwrap().clone();
    metrics::install();
    metrics::groups(2, 1, 1);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let hosts = vec!["proxy.example".to_owned()];
    let served = tokio::spawn(monitoring::serve(
        listener,
        None,
        hosts,
        None,
        Arc::new(checks),
        HostCell::default(),
        async {
            stopped.await.unwrap();
        },
    ));

    assert_eq!(ask(address, "/livez").await, (200, "ok\n".into()));
    let failed = "[-] placement failed: the Raft task has ended\nnot ready\n";
    assert_eq!(ask(address, "/readyz").await, (503, failed.into()));
    let all = format!("[+] log ok: synced 2 ms ago\n{failed}");
    assert_eq!(ask(address, "/readyz?verbose").await, (503, all));
    for (method, path) in [("HEAD", "/readyz"), ("OPTIONS", "/readyz"), ("OPTIONS", "/")] {
        let (status, _) = ask_with(method, address, path).await;
        assert_eq!(status, 503, "{method} {path}");
    }
    let (status, _) = ask(address, "/readyz?verbose&exclude=placement").await;
    assert_eq!(status, 200);
    state.lock().unwrap()[1].ok = true;
    assert_eq!(ask(address, "/readyz").await, (200, "ok\n".into()));
    assert_eq!(ask_with("OPTIONS", address, "/").await.0, 200);

    let (status, text) = ask(address, "/metrics").await;
    assert_eq!(status, 200);
    assert!(text.contains("quorate_groups_failed 1"), "{text}");
    assert!(text.contains("process_resident_memory_bytes "), "{text}");
    assert_eq!(ask(address, "/nothing").await.0, 404);

    let (status, page) = ask(address, "/console/").await;
    assert!(status == 200 && page.contains("console.js"), "{page}");
    assert_eq!(ask(address, "/console").await.0, 308);
    for (file, begins) in [("console.js", "// The console"), ("console.css", "/*")] {
        let (status, text) = ask(address, &format!("/console/{file}")).await;
        assert!(status == 200 && text.starts_with(begins), "{file}");
    }
    let (status, text) = ask(address, "/console/state.json").await;
    assert!(status == 503 && text.contains("it is starting"), "{text}");
    assert_eq!(ask(address, "/console/explain.json?shard=x").await.0, 400);
    // A website can point its name at this address, and may read health and metrics only.
    assert_eq!(ask_as("website.example", "GET", address, "/console/state.json").await.0, 421);
    assert_eq!(ask_as("website.example", "GET", address, "/livez").await.0, 200);
    assert_eq!(ask_as("proxy.example", "GET", address, "/console/").await.0, 200);

    stop.send(()).unwrap();
    served.await.unwrap().unwrap();
}
