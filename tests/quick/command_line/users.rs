//! The commands for users and roles.

use quorate::error::Error;
use quorate::types::access::{AccessName, Level, TokenHash};
use quorate::types::{Key, KeyRange};
use tokio::process::Command;

use super::fake::{Cluster, Fault};
use super::{CommandResult, run_command, run_with_stdin};

/// Runs commands that must succeed. Returns the result of the last one.
async fn run_all(cluster: &Cluster, commands: &[&str]) -> CommandResult {
    let mut last = None;
    for command in commands {
        let words: Vec<&str> = command.split(' ').collect();
        let result = run_command(cluster, &words).await;
        assert_eq!(result.code, 0, "{command}: {}", result.err);
        last = Some(result);
    }
    last.unwrap()
}

fn name(text: &str) -> AccessName {
    text.parse().unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_new_user_has_a_token_that_is_printed_once() {
    let cluster = Cluster::new();
    let create = "user create app --role orders-app --token --expires 90d";
    let created = run_all(
        &cluster,
        &["keyspace create orders", "role set orders-app --keyspace orders --read", create],
    )
    .await;
    let token = created.out().trim();
    assert!(token.starts_with("qt_") && created.err.contains("it is shown only once"), "{}", created.err);
    let table = cluster.state().access.1.clone();
    let user = table.user(&name("app")).unwrap();
    assert_eq!(user.tokens[0].hash, TokenHash::of(token));
    let grant = &table.roles[0].keys[0];
    assert_eq!(
        (grant.range.clone(), grant.read, grant.write),
        (KeyRange::of_prefix(b"orders/"), true, false)
    );

    let id = user.tokens[0].hash.to_string();
    let listed = run_all(&cluster, &["user list"]).await;
    assert!(listed.out().contains(&id) && !listed.out().contains(token), "{}", listed.out());
    let revoke = format!("user revoke app {id}");
    let other = run_all(&cluster, &["user token app", &revoke, "user list -o json"]).await.json();
    let tokens = other["users"][0]["tokens"].as_array().unwrap();
    assert!(tokens.len() == 1 && tokens[0]["id"] != id.as_str(), "{other}");
}

#[tokio::test(start_paused = true)]
async fn set_creates_a_user_on_request_and_keeps_its_tokens_when_it_is_repeated() {
    let cluster = Cluster::new();
    let missing = run_command(&cluster, &["user", "set", "app", "--certificate", "app"]).await;
    assert_eq!(missing.code, 4, "{}", missing.err);
    let set = "user set app --create --role viewer --certificate app";
    run_all(&cluster, &["role set viewer --level view", set, "user token app", set]).await;
    let table = cluster.state().access.1.clone();
    let user = table.user(&name("app")).unwrap();
    assert_eq!((user.tokens.len(), &user.roles[..]), (1, &[name("viewer")][..]));
    assert_eq!(user.certificates, ["app"]);
}

#[tokio::test(start_paused = true)]
async fn roles_and_users_are_changed_and_deleted() {
    let cluster = Cluster::new();
    let commands = [
        "role set viewer --level view",
        "role set range --start a --end c --write",
        "user create ann --role viewer --certificate ann.example",
        "user set ann --role range",
        "role delete viewer",
        "user delete ann",
        "user delete ann --if-exists",
        "user delete certified",
    ];
    run_all(&cluster, &commands).await;
    let table = cluster.state().access.1.clone();
    assert!(table.users.is_empty() && !table.accepts_certified);
    assert_eq!(table.refused_certificates, ["ann.example"]);
    let roles: Vec<_> = table.roles.iter().map(|role| (role.name.as_str(), role.level)).collect();
    assert_eq!(roles, [("range", Level::None)]);
    assert_eq!(table.roles[0].keys[0].range, KeyRange { start: "a".into(), end: Some(Key::from("c")) });
}

#[tokio::test(start_paused = true)]
async fn a_password_is_read_from_standard_input_and_only_its_hash_is_sent() {
    let cluster = Cluster::new();
    run_all(&cluster, &["role set r --prefix a --read"]).await;
    let create = ["user", "create", "kube", "--role", "r", "--password"];
    let change = ["user", "password", "kube"];
    for (words, password) in [(&create[..], "first "), (&change, "second")] {
        let result = run_with_stdin(&cluster, words, format!("{password}\n").as_bytes()).await;
        assert_eq!(result.code, 0, "{}", result.err);
        assert_eq!(result.err.contains("ends with white space"), password.ends_with(' '), "{}", result.err);
        let stored = cluster.state().access.1.user(&name("kube")).unwrap().password.unwrap();
        assert!(stored.token_for(password).is_some());
    }
    let stored = || cluster.state().access.1.user(&name("kube")).unwrap().password.unwrap();
    let before = stored();
    assert_eq!(run_with_stdin(&cluster, &change, b"second").await.code, 0);
    assert!(stored() == before, "the same password must not end the tokens of clients");
    for (input, reason) in
        [("\n", "has no password"), ("qt_1", "like a token"), (&"a".repeat(2_000), "too long")]
    {
        let result = run_with_stdin(&cluster, &change, input.as_bytes()).await;
        assert!(result.code == 3 && result.err.contains(reason), "{}", result.err);
    }
}

#[tokio::test(start_paused = true)]
async fn no_command_gives_a_user_both_a_level_and_a_short_password() {
    const SHORT: &str = "fifteen letters";
    const LONG: &str = "sixteen letters!";
    let cluster = Cluster::new();
    run_all(&cluster, &["role set app --prefix a --read", "role set viewer --level view"]).await;
    for (command, password, is_refused) in [
        ("user create ann --role viewer --password", SHORT, true),
        ("user create ann --role app --password", SHORT, false),
        ("user set ann --role viewer", "", true),
        ("role set app --level admin", "", true),
        ("user password ann", LONG, false),
        ("role set app --level admin", "", false),
        ("user password ann", SHORT, true),
    ] {
        let before = cluster.state().access.0;
        let words: Vec<&str> = command.split(' ').collect();
        let result = run_with_stdin(&cluster, &words, password.as_bytes()).await;
        assert_eq!(result.err.contains("fewer than 16 characters"), is_refused, "{command}: {}", result.err);
        assert_eq!(cluster.state().access.0 == before, is_refused, "{command}: {}", result.err);
    }
}

#[tokio::test(start_paused = true)]
async fn a_user_with_a_certificate_gets_a_warning_while_others_need_no_user() {
    let cluster = Cluster::new();
    let warning = "a certificate that belongs to no user may read and change all keys";
    let created = run_all(&cluster, &["role set r --prefix a --read", "user create a --certificate a"]).await;
    assert!(created.err.contains(warning), "{}", created.err);
    let changed = run_all(&cluster, &["user delete certified", "user set a --role r"]).await;
    assert!(!changed.err.contains(warning), "{}", changed.err);
}

#[tokio::test(start_paused = true)]
async fn a_command_asks_for_the_level_of_its_last_request() {
    let cluster = Cluster::new();
    for command in [["node", "drain", "n1"], ["operator", "cancel", "s1"]] {
        let reason = "it needs a role with the level view".to_owned();
        cluster.expect_new_client();
        cluster.fault(1, Fault::Refuse(Error::PermissionDenied { user: "ann".to_owned(), reason }));
        let result = run_command(&cluster, &command).await;
        assert!(result.err.contains("the level operate"), "{command:?}: {}", result.err);
    }
}

#[tokio::test(start_paused = true)]
async fn unclear_rights_are_refused() {
    let cluster = Cluster::new();
    for (command, code, reason) in [
        ("role set r --read", 3, "select keys with"),
        ("role set r --prefix a", 3, "use --read, --write or both"),
        ("role set r --prefix= --read", 3, "use --all-keys"),
        ("role set r --keyspace none --read", 4, "`quorate keyspace create none`"),
        ("role set r --keyspace etcd --read", 4, "`quorate keyspace create etcd --etcd`"),
        ("role set root", 3, "is reserved"),
        ("user create a", 3, "needs --token, --password or --certificate"),
        ("user create a --role none --token", 3, "there is no role none"),
        ("user set a --role none", 4, "there is no user a, or you lack the level admin"),
        ("user revoke a 1", 4, "there is no user a"),
        ("get a --access-token-file Cargo.toml", 3, "the file has no token"),
    ] {
        let words: Vec<&str> = command.split(' ').collect();
        let result = run_command(&cluster, &words).await;
        assert_eq!(result.code, code, "{command}: {}", result.err);
        assert!(result.err.contains(reason), "{command}: {}", result.err);
    }
    assert_eq!(cluster.state().access.0, 0);
}

#[tokio::test]
async fn a_damaged_token_in_the_environment_is_refused() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    let output =
        command.args(["get", "a"]).env("QUORATE_ACCESS_TOKEN", "Bearer qt_1").output().await.unwrap();
    let message = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(3), "{message}");
    assert!(message.contains("QUORATE_ACCESS_TOKEN has no token"), "{message}");
}

#[tokio::test(start_paused = true)]
async fn a_new_user_with_the_limit_of_a_deleted_one_gets_a_warning() {
    let cluster = Cluster::new();
    let first = run_all(&cluster, &["user create shop --token"]).await;
    assert!(!first.err.contains("limit"), "{}", first.err);
    run_all(&cluster, &["user limit shop --operations-per-second 2"]).await;

    for create in ["user create shop --token", "user set shop --create --certificate shop"] {
        let created = run_all(&cluster, &["user delete shop", create]).await;
        assert!(created.err.contains("this name, 2 operations per second"), "{create}: {}", created.err);
    }
    let changed = run_all(&cluster, &["user set shop --create --certificate shop"]).await;
    assert!(!changed.err.contains("limit"), "{}", changed.err);
}

#[tokio::test(start_paused = true)]
async fn resumed_users_keep_their_other_roles_and_the_last_one_removes_the_mark() {
    let cluster = Cluster::new();
    let create = |name| format!("user create {name} --role app --role @suspended --token");
    run_all(
        &cluster,
        &["role set app", "role set @suspended", &create("ann"), &create("bob"), "user resume ann"],
    )
    .await;
    let table = || cluster.state().access.1.clone();
    assert!(table().users[0].roles == [name("app")] && table().users[1].is_suspended());

    let missing = run_command(&cluster, &["user", "resume", "bob", "eve"]).await;
    assert!(missing.code == 4 && table().users[1].is_suspended(), "{}", missing.err);
    run_all(&cluster, &["user resume ann bob", "user resume ann bob"]).await;
    assert!(!table().users[1].is_suspended() && table().roles.len() == 1);
}

#[tokio::test(start_paused = true)]
async fn prune_deletes_only_marked_users_that_are_not_kept() {
    let cluster = Cluster::new();
    let marked = |name| format!("user create {name} --role mark --certificate {name}");
    let prune = "user prune --role mark --keep kept";
    let commands = ["role set mark", &marked("kept"), &marked("removed"), "user create own --token", prune];
    assert_eq!(run_all(&cluster, &commands).await.out(), "deleted removed\n");

    let table = cluster.state().access.1.clone();
    assert_eq!(table.users.iter().map(|user| user.name.as_str()).collect::<Vec<_>>(), ["kept", "own"]);
    assert_eq!(table.refused_certificates, ["removed"]);
}
