//! The HTTP API and the etcd API.

use quorate::testkit::processes::Processes;
use quorate::wire::proto::etcd::kv_client::KvClient;
use quorate::wire::proto::etcd::{PutRequest, RangeRequest};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::run;
use crate::support::{self, Rig};

#[tokio::test(flavor = "multi_thread")]
async fn the_http_api_has_the_keys_of_the_command_line() {
    let rig = support::start_with_api(1).await;
    let (node, api) = (&rig.endpoints(), &support::api_address(&rig.processes, 0));
    let stored = http(api, "PUT", "color", "green").await;
    assert!(stored.starts_with("HTTP/1.1 200"), "{stored}");
    assert_eq!(run(node, "get color").await, "green");
    run(node, "put color blue").await;
    let found = http(api, "GET", "color", "").await;
    assert!(found.starts_with("HTTP/1.1 200") && found.ends_with("\r\n\r\nblue"), "{found}");
    let missing = http(api, "GET", "size", "").await;
    assert!(missing.starts_with("HTTP/1.1 404"), "{missing}");
}

async fn http(address: &str, method: &str, key: &str, body: &str) -> String {
    let mut socket = TcpStream::connect(address).await.unwrap();
    let request = format!(
        "{method} /v1/keys/{key}?timeout_ms=60000 HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\
         Content-Length: {}\r\n\r\n{body}",
        body.len()
    );
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_client_reads_the_present_and_an_earlier_revision() {
    let rig = Rig::start_with(1, &[], |options| {
        let mut processes = Processes::new(options).unwrap();
        processes.set_arguments(0, &["--listen-etcd", &processes.etcd_address(0)]);
        processes
    })
    .await;
    let mut kv = KvClient::connect(format!("http://{}", rig.processes.etcd_address(0))).await.unwrap();
    let mut revisions = Vec::new();
    for value in ["green", "blue"] {
        let put = PutRequest { key: "color".into(), value: value.into(), ..Default::default() };
        revisions.push(kv.put(put).await.unwrap().into_inner().header.unwrap().revision);
    }
    assert_eq!(revisions[1], revisions[0] + 1);
    for (revision, value) in [(0, "blue"), (revisions[0], "green")] {
        let range = RangeRequest { key: "color".into(), revision, ..Default::default() };
        assert_eq!(kv.range(range).await.unwrap().into_inner().kvs[0].value, value);
    }
}
