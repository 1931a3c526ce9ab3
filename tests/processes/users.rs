//! Users with tokens: what they may do is enforced by every node, also while placement has no leader.

#![allow(clippy::unwrap_used)]

use crate::support;
use crate::tls::{cert, start, text};

use std::fs;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use prost::Message;
use quorate::types::access::TokenHash;
use quorate::wire::proto::etcd::{AuthenticateRequest, AuthenticateResponse, PutRequest, RangeRequest};
use quorate::wire::tls::other_server::{OtherServerTls, TlsPaths};
use support::Rig;
use support::requests::{PlainClient, PlainStream, each_kind, numbered, outcome};
use support::site::Site;
use tokio::time::{Instant, sleep};
use tonic::Code;
use tonic::transport::Channel;

/// Runs a command at one node, with a node certificate or with the token in `token`.
fn run(dir: &Path, rig: &Rig, node: usize, arguments: &[&str], token: Option<&str>) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(arguments).args(["--endpoints", &rig.processes.client_address(node)]).current_dir(dir);
    match token {
        None => command.args(["--tls-dir", "certs/n1"]),
        // Without a certificate.
        Some(token) => command.args(["--tls-dir", "authority", "--access-token-file", token]),
    };
    let output = command.output().unwrap();
    (output.status.success(), text(&output))
}

/// What a request of the application must return.
enum Expected {
    Done,
    Denied,
    Unknown,
}

#[track_caller]
fn check(dir: &Path, rig: &Rig, node: usize, arguments: &[&str], expected: Expected) {
    let (done, output) = run(dir, rig, node, arguments, Some("orders.token"));
    let is_expected = match expected {
        Expected::Done => done,
        Expected::Denied => !done && output.contains("orders may not do this"),
        Expected::Unknown => !done && output.contains("the caller is not known"),
    };
    assert!(is_expected, "{arguments:?} at node {node}: {output}");
}

fn as_root(dir: &Path, rig: &Rig, arguments: &[&str]) -> String {
    let (done, output) = run(dir, rig, 0, arguments, None);
    assert!(done, "{arguments:?}: {output}");
    output
}

/// The status code of an HTTP request, with the token as password.
fn http(dir: &Path, rig: &Rig, path: &str, token: Option<&str>) -> String {
    let mut command = Command::new("curl");
    command
        .args(["-s", "-o", "/dev/null", "-w", "%{http_code}", "--cacert", "authority/ca.crt"])
        .current_dir(dir);
    if let Some(token) = token {
        let token = fs::read_to_string(dir.join(token)).unwrap();
        command.args(["-u", &format!("any:{}", token.trim())]);
    }
    text(&command.arg(format!("https://{}{path}", rig.processes.http_address(0))).output().unwrap())
}

/// Makes a gRPC call to the etcd API. Returns the headers with the status, and the message.
fn call_etcd(
    dir: &Path,
    rig: &Rig,
    method: &str,
    request: &impl Message,
    as_user: &[&str],
) -> (String, Vec<u8>) {
    call_host(dir, rig, "127.0.0.1", (method, &request.encode_to_vec()), as_user)
}

/// The same, by the name of a host, which the certificate of the node must have.
fn call_host(
    dir: &Path,
    rig: &Rig,
    host: &str,
    (method, message): (&str, &[u8]),
    as_user: &[&str],
) -> (String, Vec<u8>) {
    let address = rig.processes.etcd_address(0);
    let (_, port) = address.rsplit_once(':').unwrap();
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    fs::write(dir.join("request"), [&[0][..], &length, message].concat()).unwrap();
    fs::write(dir.join("response"), "").unwrap();
    let mut command = Command::new("curl");
    command
        .args(["-s", "-D", "-", "-o", "response", "--cacert", "authority/ca.crt"])
        .args(["--data-binary", "@request", "-H", "content-type: application/grpc", "-H", "te: trailers"])
        .args(as_user)
        .args(["--resolve", &format!("{host}:{port}:127.0.0.1")])
        .arg(format!("https://{host}:{port}/etcdserverpb.{method}"))
        .current_dir(dir);
    let headers = text(&command.output().unwrap());
    let response = fs::read(dir.join("response")).unwrap();
    (headers, response.get(5..).unwrap_or_default().to_vec())
}

/// Makes a call to the JSON API of etcd. Returns the body and the status.
fn call_etcd_json(dir: &Path, rig: &Rig, path: &str, request: &str, token: Option<&str>) -> String {
    let mut command = Command::new("curl");
    command
        .args(["-s", "-w", " %{http_code}", "--cacert", "authority/ca.crt", "-d", request])
        .args(token.iter().flat_map(|token| ["-H".to_owned(), format!("Authorization: {token}")]))
        .arg(format!("https://{}/v3/{path}", rig.processes.etcd_address(0)))
        .current_dir(dir);
    text(&command.output().unwrap())
}

/// Clients of etcd exchange name and password, or a token, for a token.
fn check_etcd(dir: &Path, rig: &Rig) {
    let put = PutRequest { key: "a".into(), ..Default::default() };
    let as_node = ["--cert", "certs/n1/tls.crt", "--key", "certs/n1/tls.key"];
    let (created, _) = call_etcd(dir, rig, "KV/Put", &put, &as_node);
    assert!(created.contains("grpc-status: 0"), "{created}");
    as_root(dir, rig, &["role", "set", "etcd", "--keyspace", "etcd", "--read", "--write"]);
    let password = dir.join("kube.password");
    fs::write(&password, "correct horse\n").unwrap();
    let create = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(["user", "create", "kube", "--role", "etcd", "--password", "--tls-dir", "certs/n1"])
        .args(["--endpoints", &rig.processes.client_address(0)])
        .current_dir(dir)
        .stdin(File::open(password).unwrap())
        .output();
    assert!(create.as_ref().unwrap().status.success(), "{}", text(&create.unwrap()));
    let orders = fs::read_to_string(dir.join("orders.token")).unwrap();
    for (name, password, status) in
        [("kube", "correct horse", "grpc-status: 0"), ("orders", &orders, "grpc-status: 7")]
    {
        let request =
            |name: &str| AuthenticateRequest { name: name.to_owned(), password: password.to_owned() };
        let (refused, _) = call_etcd(dir, rig, "Auth/Authenticate", &request("ann"), &[]);
        assert!(refused.contains("grpc-status: 3"), "{refused}");
        let (_, response) = call_etcd(dir, rig, "Auth/Authenticate", &request(name), &[]);
        let token = AuthenticateResponse::decode(&response[..]).unwrap().token;
        let (answered, _) = call_etcd(dir, rig, "KV/Put", &put, &["-H", &format!("token: {token}")]);
        assert!(answered.contains(status), "{name}: {answered}");
    }
    let (refused, _) = call_etcd(dir, rig, "KV/Put", &put, &[]);
    assert!(refused.contains("grpc-status: 16"), "{refused}");
    let (refused, _) = call_etcd(dir, rig, "KV/Put", &put, &["-H", "token: of-another-server"]);
    assert!(refused.contains("grpc-message: etcdserver:%20invalid%20auth%20token"), "{refused}");

    let login = r#"{"name":"kube","password":"correct horse"}"#;
    let login = call_etcd_json(dir, rig, "auth/authenticate", login, None);
    let token = login.split('"').find(|part| part.starts_with("qt_"));
    for (token, status) in
        [(token, " 200"), (Some(&orders), " 403"), (Some("qt_none"), " 401"), (None, " 401")]
    {
        let answered = call_etcd_json(dir, rig, "kv/put", r#"{"key":"YQ=="}"#, token);
        assert!(answered.ends_with(status), "{token:?}: {answered}");
    }
}

/// A watch that waits while its user loses the right gets no later value.
fn check_watch(dir: &Path, rig: &Rig) {
    as_root(dir, rig, &["role", "set", "secrets", "--prefix", "secret/", "--read"]);
    let create = ["user", "create", "reader", "--role", "secrets", "--token", "-o", "json"];
    let created: serde_json::Value = serde_json::from_str(&as_root(dir, rig, &create)).unwrap();
    let mut watch = Command::new(env!("CARGO_BIN_EXE_quorate"))
        .args(["watch", "secret/a", "-o", "json", "--tls-dir", "authority"])
        .args(["--endpoints", &rig.processes.client_address(0)])
        .env("QUORATE_ACCESS_TOKEN", created["token"].as_str().unwrap())
        .current_dir(dir)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    assert!(lines.next().unwrap().unwrap().contains("resolved"));
    // Returns when all nodes have the change.
    as_root(dir, rig, &["role", "set", "secrets", "--prefix", "other/", "--read"]);
    as_root(dir, rig, &["put", "secret/a", "later"]);
    let printed = lines.find(|line| !line.as_ref().unwrap().contains("resolved"));
    watch.kill().unwrap();
    watch.wait().unwrap();
    assert!(printed.as_ref().is_none_or(|line| !line.as_ref().unwrap().contains("later")), "{printed:?}");
}

/// The rights on keys suffice for a history and a revert. A revert that is only partly allowed changes nothing.
fn check_history_and_revert(dir: &Path, rig: &Rig) {
    let root = |words: &str| as_root(dir, rig, &words.split(' ').collect::<Vec<_>>());
    root("role set past-reader --prefix past/ --read");
    root("role set past-writer --prefix past/a --write");
    let created = root("user create editor --role past-reader --role past-writer --token -o json");
    let created: serde_json::Value = serde_json::from_str(&created).unwrap();
    fs::write(dir.join("editor.token"), created["token"].as_str().unwrap()).unwrap();
    let before = root("put past/first 1").replace("version ", "");
    root("put past/a 1");
    root("put past/b 1");
    for (words, expected) in [
        ("history past/b", "VERSION"),
        ("history secret/a", "editor may not do this"),
        ("revert --all --to BEFORE --yes", "the right to read"),
        ("revert --prefix past/ --to BEFORE --yes", "past/b\\x00); nothing was changed"),
        ("revert --prefix past/a --to BEFORE --yes", "1 deleted"),
    ] {
        let words = words.replace("BEFORE", before.trim());
        let (_, output) = run(dir, rig, 0, &words.split(' ').collect::<Vec<_>>(), Some("editor.token"));
        assert!(output.contains(expected), "{words}: {output}");
    }
}

/// A client with a token, and its open stream `Kv.Requests`.
struct StreamUser {
    client: PlainClient,
    stream: PlainStream,
}

impl StreamUser {
    /// Connects with the token that this command creates.
    async fn connect(dir: &Path, rig: &Rig, command: &[&str]) -> StreamUser {
        let created: serde_json::Value = serde_json::from_str(&as_root(dir, rig, command)).unwrap();
        let tls = OtherServerTls::read(&TlsPaths { authorities: dir.join("authority/ca.crt"), own: None });
        let endpoint = Channel::from_shared(format!("http://{}", rig.processes.client_address(0))).unwrap();
        let channel = endpoint.connect_with_connector_lazy(tls.unwrap());
        let client = PlainClient { channel, token: Some(created["token"].as_str().unwrap().to_owned()) };
        wait_for_code(&client, Code::Ok).await;
        StreamUser { stream: client.open().await, client }
    }

    /// Sends each kind of request as a call and in the stream.
    async fn check(&mut self, key: &str, expected: Code) {
        for request in each_kind(key).map(|kind| numbered(1, kind)) {
            let as_call = self.client.call(request.clone()).await;
            let in_stream = self.stream.ask(request.clone()).await;
            assert_eq!(outcome(&in_stream), outcome(&as_call), "{request:?}");
            assert_eq!(outcome(&in_stream).0, expected, "{request:?}: {in_stream:?}");
        }
    }
}

/// Waits until a call shows that the node has a change of users.
async fn wait_for_code(client: &PlainClient, expected: Code) {
    let [get, ..] = each_kind("stream/a");
    let has_code = async || outcome(&client.call(numbered(1, get.clone())).await).0 == expected;
    support::until("the node has the change", has_code).await;
}

/// Each request in a stream has the rights that its user has at that time.
async fn check_streams(dir: &Path, rig: &Rig) {
    as_root(dir, rig, &["role", "set", "stream", "--prefix", "stream/", "--read", "--write"]);
    let create = ["user", "create", "stream", "--role", "stream", "--token", "-o", "json"];
    let mut first = StreamUser::connect(dir, rig, &create).await;
    first.check("stream/a", Code::Ok).await;
    first.check("secret/a", Code::PermissionDenied).await;

    let mut second = StreamUser::connect(dir, rig, &["user", "token", "stream", "-o", "json"]).await;
    let replaced = TokenHash::of(first.client.token.as_ref().unwrap()).to_string();
    as_root(dir, rig, &["user", "revoke", "stream", &replaced]);
    wait_for_code(&first.client, Code::Unauthenticated).await;
    first.check("stream/a", Code::Unauthenticated).await;
    second.check("stream/a", Code::Ok).await;

    as_root(dir, rig, &["user", "delete", "stream"]);
    wait_for_code(&second.client, Code::Unauthenticated).await;
    second.check("stream/a", Code::Unauthenticated).await;
}

/// A user and a client certificate of one tenant are refused by the others.
fn check_tenants(dir: &Path, rig: &Rig) {
    for tenant in ["acme", "blue"] {
        as_root(dir, rig, &["keyspace", "create", tenant, "--etcd"]);
        as_root(dir, rig, &["role", "set", tenant, "--keyspace", tenant, "--read", "--write"]);
    }
    cert(dir, &["client", "blue"]);
    let create = ["user", "create", "acme", "--role", "acme", "--token", "-o", "json"];
    let created: serde_json::Value = serde_json::from_str(&as_root(dir, rig, &create)).unwrap();
    as_root(dir, rig, &["user", "create", "blue", "--role", "blue", "--certificate", "blue"]);
    let token = format!("token: {}", created["token"].as_str().unwrap());
    let callers = [
        ("acme", &["-H", &token][..]),
        ("blue", &["--cert", "certs/blue/tls.crt", "--key", "certs/blue/tls.key"]),
    ];
    let put = PutRequest { key: "a".into(), ..Default::default() }.encode_to_vec();
    let range = RangeRequest { key: "a".into(), ..Default::default() }.encode_to_vec();
    for (own, caller) in callers {
        // There is no tenant ghost, which only callers with rights may know.
        for host in ["acme.etcd.test", "blue.etcd.test", "ghost.etcd.test", "localhost"] {
            let expected = if host.starts_with(own) { "grpc-status: 0" } else { "grpc-status: 7" };
            for call in [("KV/Put", &put[..]), ("KV/Range", &range)] {
                let (answered, _) = call_host(dir, rig, host, call, caller);
                assert!(answered.contains(expected), "{own} at {host}: {answered}");
            }
        }
    }
}

/// The log names the callers of refused calls and of changes, and the results of changes.
async fn check_log(dir: &Path, rig: &Rig) {
    assert!(!run(dir, rig, 0, &["keyspace", "delete", "nowhere"], None).0);
    let lines = [
        &["refused", r#""user":"orders""#][..],
        &["refused", r#"user \"ann\""#],
        &["node certificate n1 with serial number", "CreateKeyspace", r#""result":"done""#],
        &["DeleteKeyspace", r#""result":"there is no keyspace nowhere"#],
    ];
    for parts in lines {
        let is_logged =
            || rig.processes.log(0).lines().any(|line| parts.iter().all(|part| line.contains(part)));
        wait_until(is_logged, support::READY).await;
    }
}

fn create_users(dir: &Path, rig: &Rig) {
    fs::create_dir(dir.join("authority")).unwrap();
    fs::copy(dir.join("certs/ca.crt"), dir.join("authority/ca.crt")).unwrap();
    for arguments in [
        &["keyspace", "create", "orders", "--hash", "--parts", "2"][..],
        &["keyspace", "create", "other"],
        &["put", "log/1", "one"],
        &["role", "set", "orders-app", "--keyspace", "orders", "--read", "--write"],
        &["role", "set", "log", "--prefix", "log/", "--read"],
        &["role", "set", "viewer", "--level", "view"],
    ] {
        as_root(dir, rig, arguments);
    }

    // The rig is connected with a certificate that has no user.
    let (is_done, refusal) = run(dir, rig, 0, &["user", "create", "ann", "--token"], None);
    assert!(!is_done && refusal.contains("which have no user: orders;"), "{refusal}");
    as_root(dir, rig, &["user", "create", "certified"]);

    for (name, roles) in
        [("orders", &["--role", "orders-app", "--role", "log"][..]), ("ann", &["--role", "viewer"])]
    {
        let create = [&["user", "create", name, "--token", "-o", "json"], roles].concat();
        let created: serde_json::Value = serde_json::from_str(&as_root(dir, rig, &create)).unwrap();
        fs::write(dir.join(format!("{name}.token")), created["token"].as_str().unwrap()).unwrap();
    }
}

fn check_rights(dir: &Path, rig: &Rig, node: usize) {
    let in_orders = |arguments: &[&'static str]| [arguments, &["--keyspace", "orders"]].concat();
    for arguments in [
        in_orders(&["put", "1001", "shipped"]),
        in_orders(&["get", "1001"]),
        in_orders(&["scan"]),
        in_orders(&["cas", "1001", "paid", "--expect", "shipped"]),
        in_orders(&["delete", "--all"]),
        vec!["get", "log/1"],
        vec!["scan", "--prefix", "log/"],
        vec!["status", "--wait", "20"],
    ] {
        check(dir, rig, node, &arguments, Expected::Done);
    }
    for arguments in [
        &["put", "log/1", "two"][..],
        &["delete", "log/1"],
        &["delete", "--prefix", "log/"],
        &["cas", "log/1", "two", "--expect", "one"],
        &["get", "log"],
        &["scan"],
        &["get", "1", "--keyspace", "other"],
        &["put", "1", "x", "--keyspace", "other"],
        &["scan", "--keyspace", "other"],
        &["delete", "--all", "--keyspace", "other"],
        &["delete", "--all"],
        &["placement", "pause"],
        &["operator", "list"],
        &["keyspace", "create", "mine"],
        &["user", "delete", "ann"],
    ] {
        check(dir, rig, node, arguments, Expected::Denied);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rights_are_enforced_by_every_node_and_without_placement() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut rig = start(dir).await;
    create_users(dir, &rig);
    for node in 0..3 {
        check_rights(dir, &rig, node);
    }
    let own = run(dir, &rig, 1, &["user", "list"], Some("orders.token")).1;
    assert!(own.contains("orders") && !own.contains("ann"), "{own}");
    for (path, token, expected) in [
        ("/console/", None, "401"),
        ("/console/", Some("orders.token"), "403"),
        ("/console/", Some("ann.token"), "200"),
        ("/console/state.json", Some("ann.token"), "200"),
        ("/console/history.json", None, "401"),
        ("/console/history.json", Some("orders.token"), "403"),
        ("/console/history.json", Some("ann.token"), "200"),
        ("/metrics", Some("orders.token"), "200"),
        ("/readyz", None, "200"),
    ] {
        assert_eq!(http(dir, &rig, path, token), expected, "{path} {token:?}");
    }

    check_etcd(dir, &rig);
    check_tenants(dir, &rig);
    check_watch(dir, &rig);
    check_history_and_revert(dir, &rig);
    check_streams(dir, &rig).await;
    check_log(dir, &rig).await;

    // Without a majority, only reads of the local replica are possible.
    let follower = ["get", "log/1", "--follower"];
    let denied = ["get", "log", "--follower"];
    for restarts in [false, true] {
        rig.processes.kill(1).unwrap();
        rig.processes.kill(2).unwrap();
        if restarts {
            rig.processes.kill(0).unwrap();
            rig.processes.start(0).unwrap();
            wait_until(|| run(dir, &rig, 0, &follower, Some("orders.token")).0, support::READY).await;
        }
        check(dir, &rig, 0, &follower, Expected::Done);
        check(dir, &rig, 0, &denied, Expected::Denied);
        rig.processes.start(1).unwrap();
        rig.processes.start(2).unwrap();
        rig.ready(&[0, 1, 2]).await;
    }

    as_root(dir, &rig, &["user", "delete", "orders"]);
    for node in 0..3 {
        let is_refused = || !run(dir, &rig, node, &["get", "log/1"], Some("orders.token")).0;
        // `time_limits` checks how soon.
        wait_until(is_refused, support::READY).await;
        check(dir, &rig, node, &["get", "log/1"], Expected::Unknown);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_user_closes_a_cluster_once_no_other_certificate_is_connected() {
    let mut site = Site::create();
    site.run("quorate cert node n1 && quorate cert client shop shpo").await;
    site.start("n1", "--tls-dir ./certs/n1").await;
    site.run("quorate put salary 100 --tls-dir certs/shpo").await;
    site.run("quorate role set shop --prefix shop/ --read --write --tls-dir certs/n1").await;

    let mut watch = site.spawn("quorate watch salary --current --tls-dir certs/shpo > watched");
    site.until("grep 100 watched").await;
    let create = "quorate user create shop --role shop --certificate shop --token --tls-dir certs/n1";
    site.expect(create, 3, "which have no user: shpo;").await;
    let as_root = "--cacert certs/ca.crt --cert certs/n1/tls.crt --key certs/n1/tls.key";
    let add = format!(
        r#"curl -s {as_root} -d '{{"name": "ann", "password": "a"}}' https://n1:2379/v3/auth/user/add"#
    );
    site.expect(&add, 0, "which have no user: shpo;").await;

    watch.kill().await.unwrap();
    site.until(&format!("umask 022; {create} > token")).await;
    site.expect("stat --format %a token", 0, "640").await;
    site.run("quorate put shop/a 1 --tls-dir certs/shop").await;
    site.until("quorate get salary --tls-dir certs/shpo 2>&1 | grep 'shpo belongs to no user'").await;

    site.run("quorate user create certified --tls-dir certs/n1").await;
    site.run("quorate user create ann --token --tls-dir certs/n1").await;
    site.until("quorate get salary --tls-dir certs/shpo").await;
}

/// The result of a put with a certificate that has no user, once the node has decided about it.
fn put_without_user(dir: &Path, rig: &Rig) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(["put", "a", "1", "--tls-dir", "certs/orders", "--timeout", "2m", "--endpoints"]);
    text(&command.arg(rig.processes.client_address(0)).current_dir(dir).output().unwrap())
}

fn restart_requiring_users(dir: &Path, rig: &mut Rig) {
    for node in 0..3 {
        let tls_dir = dir.join(format!("certs/n{}", node + 1)).display().to_string();
        rig.processes.set_arguments(node, &["--tls-dir", &tls_dir, "--require-users"]);
    }
    rig.processes.start_all().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn require_users_closes_a_new_cluster_from_the_start_and_leaves_an_existing_one_open() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let mut rig = start(dir).await;
    rig.processes.kill_all().unwrap();
    restart_requiring_users(dir, &mut rig);
    rig.ready(&[0, 1, 2]).await;
    assert!(as_root(dir, &rig, &["user", "list"]).contains("certified"));
    wait_until(|| rig.processes.log(0).contains("applies only to a new cluster"), support::READY).await;

    rig.processes.kill_all().unwrap();
    for node in 0..3 {
        rig.processes.wipe(node).unwrap();
    }
    restart_requiring_users(dir, &mut rig);
    let first_answer = put_without_user(dir, &rig);
    assert!(first_answer.contains("belongs to no user"), "{first_answer}");

    // The first change of the users must not open it.
    as_root(dir, &rig, &["role", "set", "orders", "--prefix", "orders/", "--read"]);
    assert!(!as_root(dir, &rig, &["user", "list"]).contains("certified"));
}

async fn wait_until(is_so: impl Fn() -> bool, within: Duration) {
    let begun = Instant::now();
    while !is_so() {
        assert!(begun.elapsed() < within, "it takes too long");
        sleep(Duration::from_millis(50)).await;
    }
}
