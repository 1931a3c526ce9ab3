//! Users and roles through etcd's `Auth` calls, with rights on ranges of keys.

#![allow(clippy::unwrap_used)]

use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use quorate::types::{Key, KeyRange};
use quorate::wire::proto::etcd::auth_client::AuthClient;
use quorate::wire::proto::etcd::cluster_client::ClusterClient;
use quorate::wire::proto::etcd::kv_client::KvClient;
use quorate::wire::proto::etcd::lease_client::LeaseClient;
use quorate::wire::proto::etcd::maintenance_client::MaintenanceClient;
use quorate::wire::proto::etcd::permission::Type;
use quorate::wire::proto::etcd::request_op::Request as Operation;
use quorate::wire::proto::etcd::watch_client::WatchClient;
use quorate::wire::proto::etcd::watch_request::RequestUnion;
use quorate::wire::proto::etcd::{
    AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthRoleRequest, AuthRoleRevokePermissionRequest,
    AuthStatusRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGrantRoleRequest,
    AuthUserRequest, AuthUserRevokeRoleRequest, AuthenticateRequest, CompactionRequest, Compare,
    DeleteRangeRequest, EmptyRequest, HashKvRequest, LeaseGrantRequest, LeaseKeepAliveRequest,
    LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberListRequest, Permission,
    PutRequest, RangeRequest, RequestOp, StatusRequest, TxnRequest, UserAddOptions, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use quorate::wire::proto::etcd_election::election_client::ElectionClient;
use quorate::wire::proto::etcd_election::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use quorate::wire::proto::etcd_lock::lock_client::LockClient;
use quorate::wire::proto::etcd_lock::{LockRequest, UnlockRequest};
use quorate::wire::tls::other_server::{OtherServerTls, TlsPaths};
use tempfile::TempDir;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};

use crate::etcd::{Etcd, connect};
use crate::support::{READY, Rig, run, until};
use crate::tls::{cert, start, text};

const DENIED: &str = "PermissionDenied: etcdserver: permission denied";
/// The leases of ann and bob.
const OWN: i64 = 1;
const OTHER: i64 = 2;

/// Three nodes with TLS, and certificates for some clients.
struct Cluster {
    rig: Rig,
    dir: TempDir,
}

impl Cluster {
    async fn start(clients: &[&str]) -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        let rig = start(dir.path()).await;
        clients.iter().for_each(|client| cert(dir.path(), &["client", client]));
        let cluster = Cluster { rig, dir };
        // The rig has a certificate without a user.
        cluster.quorate("user create certified").await;
        for node in 0..3 {
            let root = cluster.connect("n1", node);
            let is_known = async || call(&root, "role delete none").await.ends_with("role name not found");
            until("the node knows the release of all others", is_known).await;
        }
        cluster
    }

    fn file(&self, name: &str) -> String {
        self.dir.path().join("certs").join(name).display().to_string()
    }

    fn connect(&self, client: &str, node: usize) -> Channel {
        self.connect_to(client, node, "localhost")
    }

    fn connect_to(&self, client: &str, node: usize, host: &str) -> Channel {
        let own = |name| self.file(&format!("{client}/{name}")).into();
        let paths = TlsPaths { authorities: own("ca.crt"), own: Some((own("tls.crt"), own("tls.key"))) };
        let endpoint = Channel::from_shared(format!("http://{}", self.rig.processes.etcd_address(node)));
        let endpoint = endpoint.unwrap().origin(format!("https://{host}:2379").parse().unwrap());
        endpoint.connect_with_connector_lazy(OtherServerTls::read(&paths).unwrap())
    }

    async fn quorate(&self, words: &str) -> String {
        run(&self.rig.endpoints(), &format!("{words} --tls-dir {}", self.file("n1"))).await
    }

    /// A call of the JSON API. Returns the body and the status.
    fn json(&self, client: &str, path: &str, request: &str) -> String {
        let own = |name| self.file(&format!("{client}/{name}"));
        let mut curl = Command::new("curl");
        curl.args(["-s", "-w", " %{http_code}", "-d", request, "--cacert", &own("ca.crt")]);
        curl.args(["--cert", &own("tls.crt"), "--key", &own("tls.key")]);
        text(&curl.arg(format!("https://{}/v3/{path}", self.rig.processes.etcd_address(0))).output().unwrap())
    }
}

/// The key and the end of a range: a prefix ends in a slash, and `*` is all keys.
fn range(keys: &str) -> (Key, Key) {
    match keys {
        "*" => ("\0".into(), "\0".into()),
        prefix if prefix.ends_with('/') => {
            let KeyRange { start, end } = KeyRange::of_prefix(prefix.as_bytes());
            (start, end.unwrap())
        }
        key => (key.to_owned().into(), Key::new()),
    }
}

/// `done`, or the code and the text of the error.
fn outcome<T>(answer: Result<T, Status>) -> String {
    answer.map_or_else(|status| format!("{:?}: {}", status.code(), status.message()), |_| "done".to_owned())
}

/// Makes the `Auth` call of a command of etcdctl. Returns the names or permissions that it has read, or its outcome.
async fn call(channel: &Channel, command: &str) -> String {
    let mut auth = AuthClient::new(channel.clone());
    let words: Vec<&str> = command.split(' ').collect();
    let name = words.get(2).copied().unwrap_or_default().to_owned();
    let last = words.last().copied().unwrap().to_owned();
    let listed = |names: Result<Vec<String>, Status>| {
        names.map_or_else(|it| outcome::<()>(Err(it)), |it| it.join(","))
    };
    match (words[0], words[1]) {
        ("auth", "enable") => outcome(auth.auth_enable(EmptyRequest {}).await),
        ("auth", "disable") => outcome(auth.auth_disable(EmptyRequest {}).await),
        ("auth", "status") => outcome(auth.auth_status(AuthStatusRequest {}).await),
        ("user", "add") => {
            // Kamaji sends a password together with this option.
            let options = Some(UserAddOptions { no_password: last == "--no-password" });
            outcome(auth.user_add(AuthUserAddRequest { name, password: last, options }).await)
        }
        ("user", "get") => {
            listed(auth.user_get(AuthUserRequest { name }).await.map(|it| it.into_inner().roles))
        }
        ("user", "list") => listed(auth.user_list(EmptyRequest {}).await.map(|it| it.into_inner().users)),
        ("user", "delete") => outcome(auth.user_delete(AuthUserRequest { name }).await),
        ("user", "passwd") => {
            outcome(auth.user_change_password(AuthUserChangePasswordRequest { name, password: last }).await)
        }
        ("user", "grant-role") => {
            outcome(auth.user_grant_role(AuthUserGrantRoleRequest { user: name, role: last }).await)
        }
        ("user", "revoke-role") => {
            outcome(auth.user_revoke_role(AuthUserRevokeRoleRequest { name, role: last }).await)
        }
        ("role", "add") => outcome(auth.role_add(AuthRoleAddRequest { name }).await),
        ("role", "get") => {
            let shown = |it: &Permission| format!("{:?} {:?} {:?}", it.perm_type(), it.key, it.range_end);
            let found = auth.role_get(AuthRoleRequest { role: name }).await;
            listed(found.map(|found| found.get_ref().perm.iter().map(shown).collect()))
        }
        ("role", "list") => listed(auth.role_list(EmptyRequest {}).await.map(|it| it.into_inner().roles)),
        ("role", "delete") => outcome(auth.role_delete(AuthRoleRequest { role: name }).await),
        ("role", "grant-permission") => {
            let ((key, range_end), kind) =
                (range(&last), Type::from_str_name(&words[3].to_uppercase()).unwrap());
            let perm = Some(Permission { perm_type: kind.into(), key, range_end });
            outcome(auth.role_grant_permission(AuthRoleGrantPermissionRequest { name, perm }).await)
        }
        ("role", "revoke-permission") => {
            let (key, range_end) = range(&last);
            outcome(
                auth.role_revoke_permission(AuthRoleRevokePermissionRequest { role: name, key, range_end })
                    .await,
            )
        }
        _unknown => panic!("{command}"),
    }
}

async fn replay(channel: &Channel, transcript: &[(&str, &str)]) {
    for (command, expected) in transcript {
        assert_eq!(call(channel, command).await, *expected, "{command}");
    }
}

/// A user with a role of the same name that may use the keys below `/NAME/`.
async fn add_user(root: &Channel, name: &str) {
    for command in [
        format!("role add {name}"),
        format!("role grant-permission {name} readwrite /{name}/"),
        format!("user add {name} --no-password"),
        format!("user grant-role {name} {name}"),
    ] {
        assert_eq!(call(root, &command).await, "done", "{command}");
    }
}

fn get(keys: &str) -> RangeRequest {
    let (key, range_end) = range(keys);
    RangeRequest { key, range_end, ..Default::default() }
}

fn put(key: &str, lease: i64) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: "1".into(), lease, ..Default::default() }
}

fn delete(keys: &str) -> DeleteRangeRequest {
    let (key, range_end) = range(keys);
    DeleteRangeRequest { key, range_end, prev_kv: false }
}

/// A transaction with the operation in the branch that is not executed.
fn otherwise(operation: Operation) -> TxnRequest {
    TxnRequest { failure: vec![RequestOp { request: Some(operation) }], ..Default::default() }
}

/// The outcomes of an operation by itself, in a transaction, and in a nested one.
async fn outcomes(channel: &Channel, operation: Operation) -> [String; 3] {
    let mut kv = KvClient::new(channel.clone());
    let alone = match operation.clone() {
        Operation::RequestRange(range) => outcome(kv.range(range).await),
        Operation::RequestPut(put) => outcome(kv.put(put).await),
        Operation::RequestDeleteRange(delete) => outcome(kv.delete_range(delete).await),
        Operation::RequestTxn(txn) => outcome(kv.txn(txn).await),
    };
    let txn = otherwise(operation);
    let nested = RequestOp { request: Some(Operation::RequestTxn(txn.clone())) };
    let nested = TxnRequest { success: vec![nested], ..Default::default() };
    [alone, outcome(kv.txn(txn).await), outcome(kv.txn(nested).await)]
}

fn compare(keys: &str) -> Operation {
    let (key, range_end) = range(keys);
    let compare = vec![Compare { key, range_end, ..Default::default() }];
    Operation::RequestTxn(TxnRequest { compare, ..Default::default() })
}

async fn watch(channel: &Channel, ranges: &[&str]) -> Streaming<WatchResponse> {
    let creates = ranges.iter().map(|keys| range(keys)).map(|(key, range_end)| {
        let create = WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    });
    let requests = stream::iter(creates.collect::<Vec<_>>()).chain(stream::pending());
    WatchClient::new(channel.clone()).watch(requests).await.unwrap().into_inner()
}

async fn next<T>(responses: &mut Streaming<T>) -> Result<T, Status> {
    timeout(READY, responses.message()).await.unwrap().map(Option::unwrap)
}

/// The outcome of the first response of a stream.
async fn first<T>(opened: Result<Response<Streaming<T>>, Status>) -> String {
    outcome(async { next(&mut opened?.into_inner()).await }.await)
}

#[tokio::test(flavor = "multi_thread")]
async fn users_with_different_prefixes_cannot_reach_the_keys_of_each_other() {
    let cluster = Cluster::start(&["ann", "bob"]).await;
    let roots = [cluster.connect("n1", 0), cluster.connect("n1", 1)];
    // At two nodes at once: no change may undo another one.
    tokio::join!(add_user(&roots[0], "ann"), add_user(&roots[1], "bob"));
    let root = &roots[0];
    replay(root, &[("auth enable", "done"), ("role grant-permission ann write /inbox/", "done")]).await;
    let (ann, bob) = (cluster.connect("ann", 1), cluster.connect("bob", 2));
    for (channel, key, id) in [(&ann, "/ann/a", OWN), (&bob, "/bob/a", OTHER)] {
        LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { id, ttl: 600 }).await.unwrap();
        KvClient::new(channel.clone()).put(put(key, id)).await.unwrap();
    }
    let before = KvClient::new(bob.clone()).range(get("/bob/a")).await.unwrap().into_inner().kvs;
    check_keys(&ann).await;
    // Some of the nodes forward requests to the writer.
    for node in 0..3 {
        check_leases(&cluster.connect("ann", node)).await;
    }
    check_locks_and_elections(&ann, &bob).await;
    check_whole_keyspace(&ann).await;
    check_json(&cluster);
    assert_eq!(KvClient::new(bob.clone()).range(get("/bob/a")).await.unwrap().into_inner().kvs, before);
    check_watches(root, &ann, &bob).await;
}

async fn check_keys(ann: &Channel) {
    let with_previous = |key| PutRequest { prev_kv: true, ..put(key, 0) };
    let deleted_with_previous = |keys| DeleteRangeRequest { prev_kv: true, ..delete(keys) };
    let reaching_out = RangeRequest { range_end: "/bob0".into(), count_only: true, ..get("/ann/") };
    for (operation, expected) in [
        (Operation::RequestRange(get("/ann/")), "done"),
        (Operation::RequestPut(with_previous("/ann/b")), "done"),
        (Operation::RequestPut(put("/ann/b", OWN)), "done"),
        (Operation::RequestDeleteRange(deleted_with_previous("/ann/b")), "done"),
        (Operation::RequestPut(put("/inbox/a", 0)), "done"),
        (compare("/ann/"), "done"),
        (Operation::RequestRange(get("/bob/a")), DENIED),
        (Operation::RequestRange(get("*")), DENIED),
        (Operation::RequestRange(reaching_out), DENIED),
        (Operation::RequestRange(get("/inbox/a")), DENIED),
        (Operation::RequestPut(put("/bob/a", 0)), DENIED),
        (Operation::RequestPut(put("/ann0", 0)), DENIED),
        (Operation::RequestPut(with_previous("/inbox/a")), DENIED),
        (Operation::RequestDeleteRange(delete("/bob/")), DENIED),
        (Operation::RequestDeleteRange(delete("/")), DENIED),
        (Operation::RequestDeleteRange(deleted_with_previous("/inbox/")), DENIED),
        (compare("/bob/a"), DENIED),
        (compare("/"), DENIED),
        (compare("/inbox/a"), DENIED),
    ] {
        assert_eq!(outcomes(ann, operation.clone()).await, [expected; 3], "{operation:?}");
    }
}

async fn check_leases(ann: &Channel) {
    let mut leases = LeaseClient::new(ann.clone());
    for (id, expected) in [(OWN, "done"), (OTHER, DENIED)] {
        assert_eq!(outcomes(ann, Operation::RequestPut(put("/ann/c", id))).await, [expected; 3]);
        assert_eq!(
            outcome(leases.lease_time_to_live(LeaseTimeToLiveRequest { id, keys: true }).await),
            expected
        );
        let renewals = stream::iter([LeaseKeepAliveRequest { id }]);
        assert_eq!(first(leases.lease_keep_alive(renewals).await).await, expected);
    }
    assert_eq!(outcome(leases.lease_revoke(LeaseRevokeRequest { id: OTHER }).await), DENIED);
    let id = leases.lease_grant(LeaseGrantRequest { id: 0, ttl: 600 }).await.unwrap().get_ref().id;
    KvClient::new(ann.clone()).put(put("/ann/d", id)).await.unwrap();
    leases.lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
}

async fn check_locks_and_elections(ann: &Channel, bob: &Channel) {
    let lock = |name: &'static str, lease| LockRequest { name: name.into(), lease };
    let key = LockClient::new(bob.clone()).lock(lock("/bob/lock", OTHER)).await.unwrap().into_inner().key;
    let mut locks = LockClient::new(ann.clone());
    assert_eq!(outcome(locks.lock(lock("/bob/lock", OWN)).await), DENIED);
    assert_eq!(outcome(locks.lock(lock("/ann/lock", OTHER)).await), DENIED);
    assert_eq!(outcome(locks.unlock(UnlockRequest { key: key.clone() }).await), DENIED);
    LockClient::new(bob.clone()).unlock(UnlockRequest { key }).await.unwrap();

    let name = Key::from("/bob/election");
    let campaign = |lease| CampaignRequest { name: name.clone(), lease, value: "v".into() };
    let leader =
        ElectionClient::new(bob.clone()).campaign(campaign(OTHER)).await.unwrap().into_inner().leader;
    for (channel, expected) in [(ann, DENIED), (bob, "done")] {
        let mut elections = ElectionClient::new(channel.clone());
        let asked = LeaderRequest { name: name.clone() };
        assert_eq!(outcome(elections.leader(asked.clone()).await), expected);
        assert_eq!(first(elections.observe(asked).await).await, expected);
        let proclaim = ProclaimRequest { leader: leader.clone(), value: "w".into() };
        assert_eq!(outcome(elections.proclaim(proclaim).await), expected);
        assert_eq!(outcome(elections.resign(ResignRequest { leader: leader.clone() }).await), expected);
    }
    assert_eq!(outcome(ElectionClient::new(ann.clone()).campaign(campaign(OWN)).await), DENIED);
}

/// What concerns all clients needs the right on all keys. What Kubernetes asks about the cluster does not.
async fn check_whole_keyspace(ann: &Channel) {
    let compact = CompactionRequest { revision: 2, physical: false };
    assert_eq!(outcome(KvClient::new(ann.clone()).compact(compact).await), DENIED);
    assert_eq!(outcome(LeaseClient::new(ann.clone()).lease_leases(LeaseLeasesRequest {}).await), DENIED);
    let mut maintenance = MaintenanceClient::new(ann.clone());
    assert_eq!(outcome(maintenance.hash_kv(HashKvRequest { revision: 0 }).await), DENIED);
    maintenance.status(StatusRequest {}).await.unwrap();
    ClusterClient::new(ann.clone()).member_list(MemberListRequest::default()).await.unwrap();
    for command in
        ["user list", "role get bob", "user grant-role ann bob", "user passwd bob a", "auth enable"]
    {
        assert_eq!(call(ann, command).await, DENIED, "{command}");
    }
}

fn check_json(cluster: &Cluster) {
    let key = |key: &str| format!(r#"{{"key":"{}"}}"#, BASE64.encode(key));
    for path in ["kv/range", "kv/put", "kv/deleterange"] {
        assert!(cluster.json("ann", path, &key("/ann/json")).ends_with(" 200"), "{path}");
        assert!(cluster.json("ann", path, &key("/bob/a")).ends_with(" 403"), "{path}");
    }
    assert!(cluster.json("ann", "lease/revoke", &format!(r#"{{"ID":{OTHER}}}"#)).ends_with(" 403"));
    assert!(cluster.json("ann", "auth/user/list", "{}").ends_with(" 403"));
    let role = cluster.json("n1", "auth/role/get", r#"{"role":"bob"}"#);
    assert!(
        role.contains(r#""perm":[{"permType":"READWRITE","key":"L2JvYi8=","range_end":"L2JvYjA="}]"#),
        "{role}"
    );
}

async fn check_watches(root: &Channel, ann: &Channel, bob: &Channel) {
    let mut responses = watch(ann, &["/bob/", "/ann/", "*", ""]).await;
    for is_refused in [true, false, true, true] {
        let response = next(&mut responses).await.unwrap();
        assert!(response.created && response.canceled == is_refused, "{response:?}");
        assert_eq!(response.cancel_reason.ends_with("etcdserver: permission denied"), is_refused);
    }
    KvClient::new(bob.clone()).put(put("/bob/watched", 0)).await.unwrap();
    KvClient::new(ann.clone()).put(put("/ann/watched", 0)).await.unwrap();
    let events = next(&mut responses).await.unwrap().events;
    assert_eq!(events.into_iter().map(|event| event.kv.unwrap().key).collect::<Vec<_>>(), ["/ann/watched"]);

    // The user can still read other keys, so that only the keys of the events can tell.
    replay(
        root,
        &[("role grant-permission ann read /new/", "done"), ("role revoke-permission ann /ann/", "done")],
    )
    .await;
    let is_refused = async || outcome(KvClient::new(ann.clone()).range(get("/ann/")).await) == DENIED;
    until("the right is gone", is_refused).await;
    KvClient::new(root.clone()).put(put("/ann/later", 0)).await.unwrap();
    assert_eq!(outcome(next(&mut responses).await), DENIED);
}

const NO_USER: &str = "FailedPrecondition: etcdserver: user name not found";
const NO_ROLE: &str = "FailedPrecondition: etcdserver: role name not found";

/// What Kamaji sends for a new control plane. It tells by the errors what is missing.
const KAMAJI_CREATES: &[(&str, &str)] = &[
    ("auth status", "done"),
    ("user get default_cp", NO_USER),
    ("user add default_cp --no-password", "done"),
    ("role get default_cp", NO_ROLE),
    ("role add default_cp", "done"),
    ("role grant-permission default_cp readwrite /default_cp/", "done"),
    ("user grant-role default_cp default_cp", "done"),
    ("role get default_cp", r#"Readwrite b"/default_cp/" b"/default_cp0""#),
    ("user get default_cp", "default_cp"),
];
/// It deletes the role while the user still has it.
const KAMAJI_DELETES: &[(&str, &str)] = &[
    ("role delete default_cp", "done"),
    ("role get default_cp", NO_ROLE),
    ("user get default_cp", ""),
    ("user delete default_cp", "done"),
    ("user get default_cp", NO_USER),
];
/// The other answers, between these two.
const OTHER_CALLS: &[(&str, &str)] = &[
    ("user add default_cp --no-password", "FailedPrecondition: etcdserver: user name already exists"),
    ("role add default_cp", "FailedPrecondition: etcdserver: role name already exists"),
    ("user add  --no-password", "InvalidArgument: etcdserver: user name is empty"),
    ("role add ", "InvalidArgument: etcdserver: role name is empty"),
    ("user grant-role default_cp default_cp", "done"),
    ("user grant-role default_cp none", NO_ROLE),
    ("user grant-role none default_cp", NO_USER),
    ("user passwd none secret", NO_USER),
    ("user delete none", NO_USER),
    ("role add spare", "done"),
    ("user revoke-role default_cp spare", "FailedPrecondition: etcdserver: role is not granted to the user"),
    ("role grant-permission spare read b", "done"),
    ("role grant-permission spare write b", "done"),
    ("role grant-permission spare read *", "done"),
    ("role get spare", r#"Read b"\0" b"\0",Write b"b" b"""#),
    (
        "role revoke-permission spare b/",
        "FailedPrecondition: etcdserver: permission is not granted to the role",
    ),
    ("role revoke-permission spare *", "done"),
    ("role get spare", r#"Write b"b" b"""#),
    ("user list", "default_cp"),
    ("role list", "default_cp,spare"),
];

#[tokio::test(flavor = "multi_thread")]
async fn the_calls_of_kamaji_have_the_answers_of_etcd() {
    let cluster = Cluster::start(&["kamaji", "default_cp"]).await;
    if let Some(etcd) = Etcd::start() {
        let original = connect(&etcd.address).await;
        until("etcd answers", async || call(&original, "auth status").await == "done").await;
        replay(&original, &[KAMAJI_CREATES, OTHER_CALLS, KAMAJI_DELETES].concat()).await;
    }
    let kamaji = cluster.connect("kamaji", 0);
    assert_eq!(call(&kamaji, "user get default_cp").await, DENIED, "a certificate without a user");
    cluster.quorate("role set admins --level admin").await;
    cluster.quorate("user create kamaji --role admins --certificate kamaji").await;
    replay(&kamaji, &[KAMAJI_CREATES, OTHER_CALLS].concat()).await;
    let mut server = KvClient::new(cluster.connect("default_cp", 1));
    until("the user may write", async || server.put(put("/default_cp/pods/a", 0)).await.is_ok()).await;
    for command in ["user delete kamaji", "role delete admins", "user grant-role default_cp admins"] {
        assert!(
            call(&kamaji, command).await.contains("has rights outside of the keyspace etcd"),
            "{command}"
        );
    }
    assert!(call(&kamaji, "auth disable").await.contains("--tls-dir; nothing was changed"));
    replay(&kamaji, KAMAJI_DELETES).await;
    let deleted = KvClient::new(kamaji).delete_range(delete("/default_cp/")).await.unwrap();
    assert_eq!(deleted.get_ref().deleted, 1);
    let is_unknown = |status: Status| status.code() == Code::Unauthenticated;
    until("its certificate is refused", async || server.range(get("a")).await.is_err_and(is_unknown)).await;
    let is_logged =
        |line: &str| ["AddUser", "default_cp", r#""user":"kamaji""#].iter().all(|it| line.contains(it));
    until("the change is logged", async || cluster.rig.processes.log(0).lines().any(is_logged)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_changes_of_one_role_all_take_effect() {
    let cluster = Cluster::start(&[]).await;
    let nodes = [0, 1, 2].map(|node| cluster.connect("n1", node));
    replay(&nodes[0], &[("role add r", "done"), ("role grant-permission r read old", "done")]).await;
    let grants = (0..8).map(|key| format!("role grant-permission r read {key}"));
    let commands: Vec<String> = grants.chain(["role revoke-permission r old".to_owned()]).collect();
    let calls = commands.iter().zip(nodes.iter().cycle()).map(|(command, node)| call(node, command));
    assert_eq!(join_all(calls).await, ["done"; 9]);
    let expected: Vec<String> = (0..8).map(|key| format!("Read b\"{key}\" b\"\"")).collect();
    assert_eq!(call(&nodes[0], "role get r").await, expected.join(","));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_with_a_password_has_rights_in_the_keyspace_of_its_tenant_only() {
    let cluster = Cluster::start(&["ann"]).await;
    cluster.quorate("keyspace create acme --etcd").await;
    let root = cluster.connect_to("n1", 0, "acme.etcd.test");
    let commands = [
        "role add ann",
        "role grant-permission ann readwrite /ann/",
        "user add ann first",
        "user grant-role ann ann",
    ];
    replay(&root, &commands.map(|command| (command, "done"))).await;
    let mut own = KvClient::new(cluster.connect_to("ann", 0, "acme.etcd.test"));
    until("the user may write", async || own.put(put("/ann/a", 0)).await.is_ok()).await;
    for host in ["localhost", "ghost.etcd.test"] {
        let elsewhere = cluster.connect_to("ann", 0, host);
        assert_eq!(outcomes(&elsewhere, Operation::RequestRange(get("/ann/"))).await, [DENIED; 3], "{host}");
        assert_eq!(outcome(KvClient::new(elsewhere).txn(TxnRequest::default()).await), DENIED, "{host}");
    }
    let refusal = call(&cluster.connect("n1", 0), "role grant-permission ann read *").await;
    assert!(refusal.contains("ann has rights outside of the keyspace etcd"), "{refusal}");

    let log_in = async |password: &str| {
        let request = AuthenticateRequest { name: "ann".into(), password: password.into() };
        AuthClient::new(root.clone()).authenticate(request).await.is_ok()
    };
    assert!(log_in("first").await);
    assert!(call(&root, "user passwd ann ").await.contains("password: is empty"));
    assert_eq!(call(&root, "user passwd ann second").await, "done");
    until("the new password works", async || log_in("second").await).await;
    assert!(!log_in("first").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn users_need_tls() {
    let rig = crate::etcd::start(1).await;
    let channel = connect(&rig.processes.etcd_address(0)).await;
    for command in ["auth enable", "user add ann --no-password", "role list"] {
        assert!(call(&channel, command).await.contains("users need TLS"), "{command}");
    }
}
