//! The HTTP API, with `curl` and with schemathesis.

#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::process::Stdio;

use serde_json::{Value as Json, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;

use crate::support;
use crate::support::{Rig, api_address, run, start_with_api};

const CHECKS: [&str; 6] = [
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
    "unsupported_method",
];

struct Curl {
    url: String,
    options: Vec<String>,
}

impl Curl {
    fn command(&self, path: &str) -> Command {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--no-buffer", "--noproxy", "*"]).args(&self.options);
        curl.arg(format!("{}/v1/{path}", self.url))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true);
        curl
    }

    /// Sends a line such as `PUT keys/a`. Returns the status and the body.
    async fn send(&self, line: &str, headers: &[&str], body: &[u8]) -> (u16, Vec<u8>) {
        let (method, path) = line.split_once(' ').unwrap();
        let mut curl = self.command(path);
        curl.args(["--request", method, "--write-out", "%{http_code}"]);
        curl.args(headers.iter().flat_map(|header| ["--header", header]));
        curl.args(["--data-binary", "@-"].iter().filter(|_| !body.is_empty()));
        let mut curl = curl.spawn().unwrap();
        curl.stdin.take().unwrap().write_all(body).await.unwrap();
        let mut output = curl.wait_with_output().await.unwrap().stdout;
        let status = output.split_off(output.len() - 3);
        (String::from_utf8(status).unwrap().parse().unwrap(), output)
    }

    async fn json(&self, status: u16, line: &str, headers: &[&str], body: &str) -> Json {
        let (actual, answer) = self.send(line, headers, body.as_bytes()).await;
        assert_eq!(actual, status, "{line}: {}", answer.escape_ascii());
        serde_json::from_slice(&answer).unwrap()
    }

    /// The keys of a scan that is continued after every second one.
    async fn keys(&self, query: &str) -> Vec<String> {
        let (mut keys, mut cursor) = (Vec::new(), String::new());
        loop {
            let page = self.json(200, &format!("GET scan?limit=2&{query}{cursor}"), &[], "").await;
            keys.extend(
                page["items"].as_array().unwrap().iter().map(|item| item["key"].as_str().unwrap().to_owned()),
            );
            let Some(next) = page["next"].as_str() else { return keys };
            cursor = format!("&cursor={next}");
        }
    }
}

/// Needs two shards that meet at `k/m`.
async fn use_keys(curl: &Curl) {
    let mut watch = curl.command("watch?prefix=k/").spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    assert!(lines.next_line().await.unwrap().unwrap().contains("resolved"));

    assert_eq!(curl.json(404, "GET keys/k/a", &[], "").await["kind"], "NOT_FOUND");
    let first = curl.json(200, "PUT keys/k/a", &["If-None-Match: *"], "1").await["version"].take();
    let if_match = format!("If-Match: {first}");
    let second = curl.json(200, "PUT keys/k/a", &[&if_match], "2").await["version"].take();
    assert_eq!(curl.json(412, "PUT keys/k/a", &[&if_match], "3").await["version"], second);
    let id = format!("Idempotency-Key: {}", uuid::Uuid::now_v7());
    for (header, claim) in [("Accept: */*", "an earlier one may have"), (id.as_str(), "nothing was changed")]
    {
        let refused = curl.json(412, "DELETE keys/k/a", &[if_match.as_str(), header], "").await;
        assert!(refused["error"].as_str().unwrap().contains(claim), "{refused}");
    }

    let transfer = json!({
        "conditions": [{"key": "k/a", "version": second}, {"key": "k/z", "exists": false}],
        "operations": [{"add": {"key": "k/a", "amount": -1}}, {"add": {"key": "k/z", "amount": 1}}, {"put": {"key": "k/b", "value_base64": "/w=="}}],
    });
    let id = format!("Idempotency-Key: {}", uuid::Uuid::now_v7());
    let done = curl.json(200, "POST write", &[&id], &transfer.to_string()).await;
    assert_eq!(done["numbers"], json!(["1", "1"]));
    assert_eq!(curl.json(200, "POST write", &[&id], &transfer.to_string()).await, done);
    curl.json(400, "PUT keys/k/a", &[&id], "another write").await;
    assert_eq!(curl.send("GET keys/k/z", &[], b"").await, (200, b"1".to_vec()));
    assert_eq!(curl.send("GET keys/k%2Fb", &[], b"").await, (200, b"\xff".to_vec()));
    assert_eq!(curl.keys("prefix=k/").await, ["k/a", "k/b", "k/z"]);
    assert_eq!(curl.keys("prefix=k/&reverse=true").await, ["k/z", "k/b", "k/a"]);
    assert_eq!(curl.json(200, "DELETE keys/k/a", &[], "").await["deleted"], 1);

    let mut values = Vec::new();
    while values.last() != Some(&Json::Null) {
        let change: Json = serde_json::from_str(&lines.next_line().await.unwrap().unwrap()).unwrap();
        values.extend((change["key"] == "k/a").then(|| change["value"].clone()));
    }
    assert_eq!(Json::from(values), json!(["1", "2", "1", null]));
}

#[tokio::test(flavor = "multi_thread")]
async fn curl_uses_keys_and_bad_requests_change_nothing() {
    let rig = start_with_api(3).await;
    let nodes = &rig.endpoints();
    run(nodes, "shard split s1 --at k/m").await;
    let curl = Curl { url: format!("http://{}", api_address(&rig.processes, 1)), options: Vec::new() };
    use_keys(&curl).await;

    let (long, deep) = ("v".repeat(1024 * 1024 + 1), format!(r#"{{"operations":{}"#, "[".repeat(1_000_000)));
    for (status, line, header, body, cause) in [
        (413, "PUT keys/x", "", &*long, "more than 1048576 bytes"),
        (413, "PUT keys/x", "Transfer-Encoding: chunked", &long, "more than 1048576 bytes"),
        (400, "POST write", "", &deep, "line 1 column 1"),
        (400, "PUT keys/x?ttl=5", "", "v", "ttl: is no parameter"),
        (400, "PUT keys/x?key=y", "", "v", "key: is no parameter"),
        (400, "PUT keys", "", "v", "key"),
        (400, "PUT keys/x", "Idempotency-Key: order-17", "v", "version 7"),
        (400, "PUT keys/x", "Content-Encoding: gzip", "v", "Content-Encoding"),
        (400, "PUT keys/x", "Content-Range: bytes 5-5/10", "v", "whole values"),
        (404, "PUT keys/x?keyspace=missing", "", "v", "no keyspace missing"),
        (405, "POST keys/x", "", "v", "takes only"),
        (403, "PUT keys/x", "Origin: https://page.example", "v", "web pages"),
        (403, "PUT keys/x", "Sec-Fetch-Site: same-origin", "v", "web pages"),
        (403, "GET keys/k/z", "Sec-Fetch-Site: same-site", "", "web pages"),
        (403, "GET keys/k/z", "Host: page.example", "", "--allowed-hosts"),
        (403, "GET keys/k/z", "Host: page.example\nSec-Fetch-Site: same-origin", "", "--allowed-hosts"),
    ] {
        let error = curl.json(status, line, &header.lines().collect::<Vec<_>>(), body).await;
        assert!(error["effect"] == "none" && error["error"].as_str().unwrap().contains(cause), "{error}");
    }
    assert_eq!(curl.keys("").await, ["k/b", "k/z"]);

    run(nodes, "keyspace create hashed --hash --parts 2").await;
    for key in 0..7 {
        curl.json(200, &format!("PUT keys/{key}?keyspace=hashed&ttl_s=3600"), &[], "v").await;
    }
    let mut keys = curl.keys("keyspace=hashed").await;
    keys.sort();
    assert_eq!(keys.concat(), "0123456");

    check_fresh_cursor(&curl).await;
    check_moment_of_cursor(&curl).await;
    check_continued_watch(&curl).await;
}

/// A program must be able to tell lost history and another cluster from its own mistakes.
async fn check_continued_watch(curl: &Curl) {
    let answer = curl.command("keys/k/z").arg("--include").output().await.unwrap().stdout;
    let answer = String::from_utf8(answer).unwrap();
    let cluster = answer.lines().find_map(|line| line.strip_prefix("quorate-cluster: ")).unwrap();

    let lost = curl.json(400, &format!("GET watch?prefix=k/&after=65536&cluster={cluster}"), &[], "").await;
    assert_eq!(lost["history_lost"], true, "{lost}");
    let mistyped = curl.json(400, "GET watch?prefx=k/", &[], "").await;
    assert_eq!(mistyped["history_lost"], Json::Null, "{mistyped}");
    curl.json(409, &format!("GET watch?prefix=k/&cluster={}", "1".repeat(32)), &[], "").await;
}

async fn check_fresh_cursor(curl: &Curl) {
    for key in ["a/1", "a/2"] {
        curl.json(200, &format!("PUT keys/{key}"), &[], "old").await;
    }
    let first = curl.json(200, "GET scan?prefix=a/&limit=1", &[], "").await;
    curl.json(200, "PUT keys/a/2", &[], "new").await;

    for (fresh, value) in [(false, "old"), (true, "new")] {
        let line = format!("GET scan?prefix=a/&fresh={fresh}&cursor={}", first["next"].as_str().unwrap());
        assert_eq!(curl.json(200, &line, &[], "").await["items"][0]["value"], value);
    }
}

/// The key `z` is in another shard than the first key, and behind the keys of etcd clients.
async fn check_moment_of_cursor(curl: &Curl) {
    curl.json(200, "PUT keys/%00a", &[], "1").await;
    for (query, expected) in
        [("start=a", "old"), ("start=a&per_shard=true", "new"), ("keys_only=false", "old")]
    {
        curl.json(200, "PUT keys/z", &[], "old").await;
        let first = curl.json(200, &format!("GET scan?{query}&limit=1"), &[], "").await;
        curl.json(200, "PUT keys/z", &[], "new").await;

        let line = format!("GET scan?{query}&cursor={}", first["next"].as_str().unwrap());
        let rest = curl.json(200, &line, &[], "").await;
        let last = rest["items"].as_array().unwrap().iter().find(|item| item["key"] == "z");
        assert_eq!(last.unwrap()["value"], expected, "{query}");
    }
    for key in ["%00a", "z"] {
        curl.json(200, &format!("DELETE keys/{key}"), &[], "").await;
    }
}

/// The write that books a seat if a scan would still return the same.
async fn booking(curl: &Curl, name: &str) -> String {
    let scanned = curl.json(200, "GET scan?prefix=seat/", &[], "").await;
    let seats = scanned["items"].as_array().unwrap().iter();
    let mut conditions: Vec<Json> =
        seats.map(|seat| json!({"key": seat["key"], "version": seat["version"]})).collect();
    conditions.push(json!({"prefix": "seat/", "no_other_keys": true}));
    let put = json!({"put": {"key": format!("seat/{name}"), "value": "booked"}});
    json!({"conditions": conditions, "operations": [put]}).to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_bookings_after_the_same_scan_only_the_first_is_applied() {
    let rig = start_with_api(3).await;
    let nodes = &rig.endpoints();
    run(nodes, "shard split s1 --at seat/m").await;
    let curl = Curl { url: format!("http://{}", api_address(&rig.processes, 1)), options: Vec::new() };
    let (ann, id) = (booking(&curl, "ann").await, format!("Idempotency-Key: {}", uuid::Uuid::now_v7()));
    support::until("all nodes are known to support ranges", async || {
        curl.send("POST write", &[&id], ann.as_bytes()).await.0 != 503
    })
    .await;
    // A repeated write does not fail on its own key.
    curl.json(200, "POST write", &[&id], &ann).await;

    let (zoe, bob) = (booking(&curl, "zoe").await, booking(&curl, "bob").await);
    let done = curl.json(200, "POST write", &[], &zoe).await;
    let refused = curl.json(412, "POST write", &[], &bob).await;
    assert_eq!((&refused["condition"], &refused["version"]), (&json!(1), &done["version"]));
    let why = "range [seat/, seat0) has a key that no condition names";
    assert!(refused["error"].as_str().unwrap().starts_with(why), "{refused}");
    assert_eq!(curl.keys("prefix=seat/").await, ["seat/ann", "seat/zoe"]);
    curl.json(200, "POST write", &[], &booking(&curl, "bob").await).await;
    assert_eq!(curl.keys("prefix=seat/").await, ["seat/ann", "seat/bob", "seat/zoe"]);

    run(nodes, "keyspace create hashed --hash --parts 2").await;
    let refused = curl.json(400, "POST write?keyspace=hashed", &[], &ann).await;
    assert!(refused["error"].as_str().unwrap().contains("use an ordered keyspace"), "{refused}");
    assert_eq!(curl.keys("keyspace=hashed").await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn with_tls_a_token_gives_the_rights_of_its_user() {
    let dir = tempfile::tempdir().unwrap();
    let mut rig = Rig::new(Path::new(env!("CARGO_BIN_EXE_quorate")), dir.path(), &[]);
    let (nodes, certs) = (&rig.endpoints(), dir.path().join("certs"));
    run(nodes, &format!("cert node n1 n2 n3 --dir {}", certs.display())).await;
    support::tls::use_certificates(&mut rig, &certs, "n1");
    for node in 0..3 {
        let (tls, api) =
            (format!("--tls-dir={}/n{}", certs.display(), node + 1), api_address(&rig.processes, node));
        rig.processes.set_arguments(node, &[&tls, "--listen-api", &api]);
    }
    rig.processes.start_all().unwrap();
    rig.ready(&[0, 1, 2]).await;
    let as_root = async |words: &str| run(nodes, &format!("{words} --tls-dir {}/n1", certs.display())).await;
    as_root("shard split s1 --at k/m").await;
    as_root("role set app --prefix k/ --read --write").await;
    let token = as_root("user create app --role app --token").await;
    let token = token.split_whitespace().find(|word| word.starts_with("qt_")).unwrap();

    let options = vec!["--cacert".to_owned(), format!("{}/ca.crt", certs.display())];
    let mut curl = Curl { url: format!("https://{}", api_address(&rig.processes, 2)), options };
    curl.json(401, "GET keys/k/a", &[], "").await;
    curl.json(401, "GET keys/k/a", &["Authorization: Bearer qt_wrong"], "").await;
    curl.options.extend(["--oauth2-bearer".to_owned(), token.to_owned()]);
    support::until("the node knows the user", async || curl.send("GET keys/k/a", &[], b"").await.0 == 404)
        .await;
    use_keys(&curl).await;
    let newest = curl.json(200, "GET history/k/a?limit=1", &[], "").await;
    assert_eq!(newest["next"], newest["versions"][0]["version"]);
    let older = format!("GET history?key=k/a&below={}", newest["next"].as_str().unwrap());
    assert!(
        curl.json(200, &older, &[], "").await["versions"][0]["version"].as_str().unwrap()
            < newest["next"].as_str().unwrap()
    );
    for line in
        ["GET history/other", "GET keys/other", "DELETE keys/other", "GET scan", "GET watch?prefix=other"]
    {
        curl.json(403, line, &[], "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_answers_are_described_by_the_openapi_file() {
    let Ok(python) = std::env::var("QUORATE_PYTHON") else {
        return support::skip("schemathesis", "QUORATE_PYTHON names no Python");
    };
    let (rig, dir) = (start_with_api(1).await, tempfile::tempdir().unwrap());
    let (root, url) =
        (Path::new(env!("CARGO_MANIFEST_DIR")), format!("http://{}", api_address(&rig.processes, 0)));
    // Some requests have a time limit of 1 ms. A watch needs one, or it has no end.
    let settings = "checks.not_a_server_error.expected-statuses = ['2xx', '4xx', '504']\n\
        [[operations]]\ninclude-path = '/v1/watch'\nparameters = { 'query.timeout_ms' = 30 }\n";
    std::fs::write(dir.path().join("schemathesis.toml"), settings).unwrap();
    let mut check = Command::new(Path::new(&python).with_file_name("schemathesis"));
    check.arg("run").arg(root.join("proto/openapi.yaml")).args([
        "--url",
        &url,
        "--seed=1",
        "--max-examples=40",
    ]);
    check.arg("--phases=coverage,fuzzing").arg(format!("--checks={}", CHECKS.join(",")));
    let output = check.current_dir(dir.path()).env("no_proxy", "*").output().await.unwrap();
    let shown = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&shown));
}
