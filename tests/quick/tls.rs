//! Certificates are created and renewed, unsuitable ones are refused with the reason, and each port accepts only
//! the callers that it should.

#![allow(clippy::unwrap_used, reason = "a test")]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use quorate::commands::security::cert::authority::Holder;
use quorate::commands::security::cert::store::{Outcome, Store};
use quorate::env::clock::Clock;
use quorate::error::{Error, Result};
use quorate::server::ports::{GrpcServer, Stop};
use quorate::telemetry::metrics::Port;
use quorate::types::RequestId;
use quorate::types::log::Vote;
use quorate::wire::channel::GrpcChannel;
use quorate::wire::identity::IdentityCell;
use quorate::wire::request::{
    AdminRequest, AppendRequest, AppendResponse, Call, Channel, Request, Response, Route, Service,
    SnapshotHeader,
};
use quorate::wire::tls::accept::accept;
use quorate::wire::tls::certificate::{Certificate, read_pem};
use quorate::wire::tls::connect::handshake;
use quorate::wire::tls::directory::{ClientTls, Directory, NodeTls, OutgoingTls};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

const DAY_S: i64 = 24 * 3_600;

/// Has the common names `orders` and `reports`, and names of every other kind.
const MANY_NAMES: &str = "\
-----BEGIN CERTIFICATE-----
MIIB3DCCAYKgAwIBAgIUMbLBZD/cZprLehWdGO3SHqmbv+EwCgYIKoZIzj0EAwIw
MjEPMA0GA1UEAwwGb3JkZXJzMRAwDgYDVQQDDAdyZXBvcnRzMQ0wCwYDVQQKDARB
Y21lMB4XDTI2MTIyMjAyMjc1OVoXDTM2MTIxOTAyMjc1OVowMjEPMA0GA1UEAwwG
b3JkZXJzMRAwDgYDVQQDDAdyZXBvcnRzMQ0wCwYDVQQKDARBY21lMFkwEwYHKoZI
zj0CAQYIKoZIzj0DAQcDQgAEgmzESVjkhDq75Hdx/1F0XbczHdFC/oCjikhR/FSf
mo/oZ/glNlzCVYJXESfnIWVs2BZTCzglApQdRWUzXJg0FaN2MHQwUwYDVR0RBEww
SoIOb3JkZXJzLmV4YW1wbGWBC2FubkBleGFtcGxlhhFzcGlmZmU6Ly9hL29yZGVy
c4cECgAAAYYSc3BpZmZlOi8vYS9yZXBvcnRzMB0GA1UdDgQWBBRJ8BJQuC1THpDR
4Lw4p/9ZWUecTjAKBggqhkjOPQQDAgNIADBFAiEAgSnbs48Epdd1xYW0oevPDbSy
JzZIKEaSDY8TyPiB+Q4CICUZPrt21JIkELII+Q3Y9Pz/tiePiR1juQWKbfkPaVrG
-----END CERTIFICATE-----";

/// Made with `openssl x509 -req` and no further options.
const VERSION_1: &str = "\
-----BEGIN CERTIFICATE-----
MIIBBDCBrAIBATAKBggqhkjOPQQDAjANMQswCQYDVQQDDAJjYTAeFw0yNjEyMjIw
MjI3NTlaFw0zNjEyMTkwMjI3NTlaMBExDzANBgNVBAMMBm9yZGVyczBZMBMGByqG
SM49AgEGCCqGSM49AwEHA0IABIJsxElY5IQ6u+R3cf9RdF23Mx3RQv6Ao4pIUfxU
n5qP6Gf4JTZcwlWCVxEn5yFlbNgWUws4JQKUHUVlM1yYNBUwCgYIKoZIzj0EAwID
RwAwRAIgOVKn4jyjCrWbcIlq0y/nae6syBR2ea/jA5lbNfCQisUCIFayc14Qk+p8
pU6Jgt8gXcfpHwM7ZoSZLZfghBndAqWq
-----END CERTIFICATE-----";

/// A key on a curve that is not supported.
const P521_KEY: &str = "\
-----BEGIN PRIVATE KEY-----
MIHuAgEAMBAGByqGSM49AgEGBSuBBAAjBIHWMIHTAgEBBEIB0M7W28OjeZSsDDtx
oDVSPEayC0r3Fv5Lrxyvv85r/x5YEwgakGHKc7M//fIh54n93LZf1lpJFNIfRYZ/
efg2roOhgYkDgYYABAD+ZcrY3ni7XFDxEMOURnJZW0Ie6HvkKK0ba+YqHTPOAdok
j3IxVofQNYAnWA/ubizMjeYf2vPzJzmqyLbnsGo0PAEDe07+VxSMjnMvHLvqe9LI
sA7XIjWuqZFCO6Q+A+8PXwNVmRAmfZL3dx2xVkE0kGB0fl4NUu5oLqfoQ/lg8fKz
ag==
-----END PRIVATE KEY-----";

fn now_s() -> i64 {
    (Clock::system().wall_ms() / 1_000) as i64
}

/// A CA with the directories `n1` and `orders`, the certificates of a node and of a client.
struct Certificates {
    dir: TempDir,
}

impl Certificates {
    fn new() -> Certificates {
        let certificates = Certificates { dir: tempfile::tempdir().unwrap() };
        certificates.store().create_authority("", now_s()).unwrap();
        certificates.issue(Holder::Node, "n1", now_s());
        certificates.issue(Holder::Client, "orders", now_s());
        certificates
    }

    fn store(&self) -> Store {
        Store::new(self.dir.path())
    }

    fn issue(&self, holder: Holder, name: &str, now_s: i64) -> (Outcome, Certificate) {
        let authority = self.store().authority().unwrap().unwrap();
        self.store().issue(&authority, holder, name, None, now_s).unwrap()
    }

    fn directory(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn node_tls(&self) -> NodeTls {
        NodeTls::open(&self.directory("n1"), Clock::system()).unwrap()
    }
}

/// The first URI, and without one the first common name, must stay first: users were once found only by these.
#[test]
fn all_names_of_a_certificate_are_read_in_a_fixed_order() {
    let certificate = Certificate::parse(&read_pem(MANY_NAMES.as_bytes()).unwrap()[0]).unwrap();
    let expected = [
        "spiffe://a/orders",
        "spiffe://a/reports",
        "orders",
        "reports",
        "ann@example",
        "orders.example",
        "10.0.0.1",
    ];
    assert_eq!(certificate.names, expected);
}

#[test]
fn a_certificate_is_renewed_when_necessary() {
    let certificates = Certificates::new();
    let (outcome, first) = certificates.issue(Holder::Node, "n1", now_s() + 400 * DAY_S);
    assert_eq!(outcome, Outcome::Kept);
    assert!(first.is_node() && first.hosts.contains(&"n1".to_owned()), "{:?}", first.hosts);
    let (outcome, renewed) = certificates.issue(Holder::Node, "n1", now_s() + 420 * DAY_S);
    assert_eq!(outcome, Outcome::Renewed("half of its lifetime has passed"));
    assert_ne!(first.serial, renewed.serial);

    let store = certificates.store();
    let authority = store.authority().unwrap().unwrap();
    let hosts = ["10.0.0.1".to_owned()];
    let issue = |hosts| store.issue(&authority, Holder::Node, "n1", hosts, now_s()).unwrap();
    assert_eq!(issue(Some(&hosts)).0, Outcome::Renewed("its names have changed"));
    assert_eq!(issue(None).0, Outcome::Kept, "without names, it keeps those that it has");
    let refused = store.issue(&authority, Holder::Client, "n1", None, now_s()).unwrap_err();
    assert!(refused.to_string().contains("has the certificate of a node"), "{refused}");
}

#[test]
fn a_replaced_ca_is_trusted_until_no_certificate_needs_it() {
    let certificates = Certificates::new();
    let store = certificates.store();
    let current = store.create_authority(&store.trusted().unwrap(), now_s()).unwrap();
    // The old certificate is still valid.
    certificates.node_tls();
    let refused = store.forget_older(&current).unwrap_err();
    assert!(refused.to_string().contains("was issued by an older CA"), "{refused}");
    for (holder, name) in [(Holder::Node, "n1"), (Holder::Client, "orders")] {
        let (outcome, _) = certificates.issue(holder, name, now_s());
        assert_eq!(outcome, Outcome::Renewed("it was issued by an older CA"));
    }
    store.forget_older(&current).unwrap();
    let trusted = fs::read_to_string(certificates.directory("n1").join("ca.crt")).unwrap();
    assert_eq!(trusted.matches("BEGIN CERTIFICATE").count(), 1);
    certificates.node_tls();
}

#[test]
fn the_end_of_a_ca_counts_if_its_certificates_outlive_it() {
    let certificates = Certificates { dir: tempfile::tempdir().unwrap() };
    let store = certificates.store();
    store.create_authority("", now_s() - 3_000 * DAY_S).unwrap();
    let (_, own) = certificates.issue(Holder::Node, "n1", now_s());
    let first = certificates.node_tls().first_to_expire(Directory::Cluster).unwrap();
    assert!(first.is_authority && first.expires_s < own.expires_s, "{first:?}");

    // The old CA is still trusted, but the new certificate does not need it.
    store.create_authority(&store.trusted().unwrap(), now_s()).unwrap();
    let (_, own) = certificates.issue(Holder::Node, "n1", now_s());
    assert_eq!(certificates.node_tls().first_to_expire(Directory::Cluster).unwrap(), own);
}

#[test]
fn an_unsuitable_directory_is_refused_with_the_reason() {
    let own = Certificates::new();
    let other = Certificates::new();
    let refused = |clock: Clock, change: &dyn Fn(&Path)| {
        let dir = tempfile::tempdir().unwrap();
        for name in ["tls.crt", "tls.key", "ca.crt"] {
            fs::copy(own.directory("n1").join(name), dir.path().join(name)).unwrap();
        }
        change(dir.path());
        NodeTls::open(dir.path(), clock).err().map(|error| error.to_string()).unwrap_or_default()
    };
    let copy =
        |from: PathBuf, name: &'static str| move |to: &Path| drop(fs::copy(from.join(name), to.join(name)));
    let remove = |name: &'static str| move |dir: &Path| fs::remove_file(dir.join(name)).unwrap();
    let write = |name: &'static str| move |dir: &Path| fs::write(dir.join(name), "no PEM").unwrap();
    let key = |text: &'static str| move |dir: &Path| fs::write(dir.join("tls.key"), text).unwrap();
    let client = own.directory("orders");
    let both = |to: &Path| {
        copy(client.clone(), "tls.crt")(to);
        copy(client.clone(), "tls.key")(to);
    };
    type Change<'a> = &'a dyn Fn(&Path);
    let cases: [(Change, &str); 10] = [
        (&remove("tls.crt"), "tls.crt is missing"),
        (&remove("ca.crt"), "ca.crt is missing"),
        (&write("tls.crt"), "tls.crt contains no certificate"),
        (&write("tls.key"), "tls.key contains no private key"),
        (&key("-----BEGIN ENCRYPTED PRIVATE KEY-----"), "tls.key is encrypted; decrypt it"),
        (&key(P521_KEY), "tls.key has an unsupported type; use"),
        (&write("ca.crt"), "ca.crt contains no certificate"),
        (&copy(other.directory("n1"), "tls.key"), "tls.key is not the key of tls.crt"),
        (&copy(other.directory("n1"), "ca.crt"), "tls.crt is not signed by a CA in ca.crt"),
        (&both, "tls.crt is not a node certificate"),
    ];
    for (change, reason) in cases {
        let message = refused(Clock::system(), change);
        assert!(message.contains(reason), "{reason:?} is not in {message:?}");
    }
    let later = Clock::manual(((now_s() + 900 * DAY_S) * 1_000) as u64);
    let message = refused(later, &|_| {});
    assert!(message.contains("tls.crt expired on 20"), "{message}");
    assert_eq!(refused(Clock::system(), &|_| {}), "");
}

/// A node that rejects every request in the same way.
struct Reached;

impl Service for Reached {
    fn call(&self, _call: Call) -> BoxFuture<'static, Result<Response>> {
        std::future::ready(Err(Error::NotFound { what: "it".to_owned() })).boxed()
    }

    fn append(
        &self,
        _: Route,
        _: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        futures::stream::empty().boxed()
    }

    fn snapshot(
        &self,
        _: SnapshotHeader,
        _: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        std::future::pending().boxed()
    }
}

/// The addresses for clients and for nodes.
async fn serve(tls: Option<NodeTls>) -> [String; 2] {
    let server = GrpcServer::new(Arc::new(Reached), || RequestId([1; 16])).with_tls(tls);
    let listeners = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = listeners.each_ref().map(|listener| listener.local_addr().unwrap().to_string());
    let [clients, nodes] = listeners.map(|listener| {
        listener.set_nonblocking(true).unwrap();
        TcpListener::from_std(listener).unwrap()
    });
    let stop = Stop { token: CancellationToken::new(), grace: Duration::ZERO };
    let (server_for_nodes, stop_of_nodes) = (server.clone(), stop.clone());
    tokio::spawn(async move {
        let (identity, ready) = (IdentityCell::new(), watch::channel(true).1);
        server_for_nodes.serve_nodes(nodes, identity, ready, stop_of_nodes).await
    });
    tokio::spawn(async move { server.serve_clients(clients, watch::channel(true).1, stop).await });
    addresses
}

async fn ask(channel: GrpcChannel, address: &str) -> String {
    let request = Request::Admin(AdminRequest::ListKeyspaces);
    let call = Call { request, deadline: Duration::from_secs(5), forwarded: false, cluster: None };
    channel.address(address).call(call).await.unwrap_err().to_string()
}

#[tokio::test]
async fn each_port_accepts_the_callers_that_it_should_and_tells_others_why() {
    let (own, other) = (Certificates::new(), Certificates::new());
    let with = |dir: PathBuf| GrpcChannel::of_client_with_tls(ClientTls::new(&dir));
    let anonymous = own.directory("anonymous");
    fs::create_dir(&anonymous).unwrap();
    fs::copy(own.directory("n1").join("ca.crt"), anonymous.join("ca.crt")).unwrap();
    // It trusts the nodes, but they do not trust its certificate.
    let foreign = other.directory("orders");
    fs::copy(own.directory("n1").join("ca.crt"), foreign.join("ca.crt")).unwrap();
    let old = own.directory("old");
    fs::create_dir(&old).unwrap();
    for name in ["ca.crt", "tls.key"] {
        fs::copy(own.directory("orders").join(name), old.join(name)).unwrap();
    }
    fs::write(old.join("tls.crt"), VERSION_1).unwrap();
    let [clients, nodes] = serve(Some(own.node_tls())).await;
    let [plaintext, _] = serve(None).await;
    let of_node = GrpcChannel::of_node_with_tls(IdentityCell::new(), own.node_tls());
    for (channel, address, expected) in [
        (with(own.directory("n1")), &clients, "it was not found"),
        (with(own.directory("orders")), &clients, "it was not found"),
        (with(anonymous.clone()), &clients, "this call needs a certificate"),
        (with(foreign), &clients, "the node rejected the certificate in --tls-dir: it is of another CA"),
        (with(other.directory("n1")), &clients, "the node has a certificate of another CA"),
        (with(own.directory("missing")), &clients, "ca.crt is missing"),
        (with(old), &clients, "tls.crt has X.509 version 1"),
        (GrpcChannel::of_client(), &clients, "this port requires TLS; use --tls-dir"),
        (with(own.directory("n1")), &plaintext, "the node does not use TLS; start it with --tls-dir"),
        (of_node, &nodes, "its cluster is still being formed"),
        (with(own.directory("orders")), &nodes, "this port accepts only node certificates"),
        (with(anonymous), &nodes, "the node requires a certificate"),
        (GrpcChannel::of_client(), &nodes, "this port requires TLS; use --tls-dir"),
    ] {
        let answer = ask(channel, address).await;
        assert!(answer.contains(expected), "{expected:?} is not in {answer:?}");
    }
}

/// One connection, which is never opened again.
struct Connected {
    calls: h2::client::SendRequest<Bytes>,
    ended: JoinHandle<std::result::Result<(), h2::Error>>,
}

impl Connected {
    async fn open(address: &str, dir: &Path) -> Connected {
        let socket = TcpStream::connect(address).await.unwrap();
        let stream = handshake(&OutgoingTls::Client(ClientTls::new(dir)), socket).await.unwrap();
        let (calls, connection) = h2::client::handshake(stream).await.unwrap();
        let mut connected = Connected { calls, ended: tokio::spawn(connection) };
        connected.call(true).await.unwrap();
        connected
    }

    /// Returns when the answer begins. A call that is not complete stays open.
    async fn call(&mut self, is_complete: bool) -> std::result::Result<impl Sized + use<>, h2::Error> {
        let path = "https://node.quorate/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
        let request = http::Request::post(path).header("content-type", "application/grpc").body(()).unwrap();
        let (answer, rest) = self.calls.clone().ready().await?.send_request(request, is_complete)?;
        Ok((answer.await?, rest))
    }

    async fn end(self) -> std::result::Result<(), h2::Error> {
        timeout(Duration::from_secs(60), self.ended).await.expect("the connection stays open").unwrap()
    }
}

#[tokio::test]
async fn a_connection_ends_with_its_certificate_but_between_nodes_only_with_its_ca() {
    let own = Certificates::new();
    let clock = Clock::system();
    let tls = NodeTls::open(&own.directory("n1"), clock.clone()).unwrap();
    let [clients, nodes] = serve(Some(tls.clone())).await;
    let mut node = Connected::open(&nodes, &own.directory("n1")).await;
    let idle = Connected::open(&clients, &own.directory("orders")).await;
    let mut busy = Connected::open(&clients, &own.directory("orders")).await;
    tls.check_clients();
    let _stream = busy.call(false).await.unwrap();

    clock.set_offset_ms(900 * DAY_S * 1_000);
    tls.check_clients();
    idle.end().await.expect("it gets GOAWAY");
    let _ = busy.end().await;
    node.call(true).await.unwrap();

    clock.set_offset_ms(0);
    let store = own.store();
    let current = store.create_authority(&store.trusted().unwrap(), now_s()).unwrap();
    own.issue(Holder::Node, "n1", now_s());
    own.issue(Holder::Client, "orders", now_s());
    tls.reload(Directory::Cluster).unwrap();
    tls.check_clients();
    let mut renewed = Connected::open(&clients, &own.directory("orders")).await;
    node.call(true).await.unwrap();

    store.forget_older(&current).unwrap();
    tls.reload(Directory::Cluster).unwrap();
    tls.check_clients();
    node.end().await.expect("it gets GOAWAY");
    renewed.call(true).await.unwrap();
}

#[tokio::test]
async fn a_given_tls_name_is_the_authority_of_calls() {
    let own = Certificates::new();
    for (name, expected) in [(Some("n1"), "n1"), (None, "127.0.0.1")] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let proxy = async {
            let (socket, _) = listener.accept().await.unwrap();
            let (stream, _) = accept(Some(&own.node_tls()), Port::Clients, socket).await.unwrap();
            let mut connection = h2::server::handshake(stream).await.unwrap();
            let (request, _) = connection.accept().await.unwrap().unwrap();
            request.uri().clone()
        };

        let tls = ClientTls::of(&own.directory("orders"), name.map(|name| name.parse().unwrap()));
        let (uri, _) = tokio::join!(proxy, ask(GrpcChannel::of_client_with_tls(tls), &address));
        assert_eq!(uri.host(), Some(expected));
    }
}
