//! Mistakes that people make when they type a command: each gets a warning or an error that names the way.

use super::*;

async fn run_line(cluster: &Cluster, line: &str) -> CommandResult {
    run_command(cluster, &line.split(' ').collect::<Vec<_>>()).await
}

#[tokio::test]
async fn an_endless_file_is_refused_at_a_stated_limit() {
    for (line, limit) in [
        ("import /dev/zero", "the line has more than"),
        ("serve --check --config /dev/zero", "16 MiB"),
        ("rule set --file /dev/zero", "16 MiB"),
        ("backup verify backups --key-file /dev/zero", "16 MiB"),
        ("get a --access-token-file /dev/zero", "16 MiB"),
        ("etcd copy --from https://127.0.0.1:1 --cacert /dev/zero", "16 MiB"),
    ] {
        let result = run_line(&Cluster::new(), line).await;
        assert!(result.code == 3 && result.err.contains(limit), "{line}: {}", result.err);
    }
}

#[tokio::test]
async fn months_that_look_like_minutes_get_a_warning_and_stay_months() {
    for line in [
        "put a 1 --ttl 3M",
        "--timeout 3M get a",
        "get a --at 3M",
        "user create app --token --expires 3M",
        "placement set replace_after 3M",
        "txn",
    ] {
        let words: Vec<&str> = line.split(' ').collect();
        let result = run_with_stdin(&Cluster::new(), &words, b"put-ttl a 1 3M").await;
        assert!(result.err.contains("3M is 91 days; for minutes, write 3m;"), "{line}: {}", result.err);
    }

    assert_eq!(run_line(&Cluster::new(), "put a 3M --ttl 3months").await.err, "");
}

#[tokio::test]
async fn a_path_with_a_tilde_gets_a_warning() {
    for line in ["import ~/a", "put a --file=~/a", "backup verify ~/a", "serve --config ~/a"] {
        let result = run_line(&Cluster::new(), line).await;
        assert!(result.err.contains("~/a is in the working directory"), "{line}: {}", result.err);
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_or_value_that_looks_like_an_option_gets_a_warning_unless_it_is_marked() {
    for (line, warning) in [
        ("put config --from-file=new", "no option --from-file, so that argument is the value;"),
        ("put config -h", "-h is the value;"),
        ("put -f new", "no option -f, so that argument is the key;"),
        ("delete --prefix --dry-run", "no option --dry-run, so that argument is the value of --prefix;"),
    ] {
        let result = run_line(&Cluster::new(), line).await;
        assert!(result.code == 0 && result.err.contains(warning), "{line}: {}", result.err);
    }

    for line in ["put config -- --from-file=new", "put a -5", "put a -----BEGIN", "scan --prefix=--a"] {
        let result = run_line(&Cluster::new(), line).await;
        assert_eq!((result.code, result.err.as_str()), (0, ""), "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn deleting_an_escaped_line_of_ls_names_the_command_that_works() {
    let cluster = Cluster::new();
    for key in ["CORP\\ann", "bob\r", "a\tb/c"] {
        cluster.store(key, "v");
    }

    for line in run_line(&cluster, "ls").await.out().lines() {
        let option = if line.ends_with('/') { " --prefix" } else { "" };
        let result = run_line(&cluster, &format!("delete{option} {line}")).await;
        let has_warning = result.err.lines().last().is_some_and(|last| last.starts_with("warning: "));
        assert!(result.code == 0 && has_warning, "{line}: {}", result.err);

        let advised = &result.err[result.err.find("delete --hex").unwrap()..];
        assert_eq!(run_line(&cluster, advised.trim_end()).await.out(), "deleted 1\n", "{advised}");
    }
    assert_eq!(values(&cluster), BTreeMap::new());

    cluster.store(r"a\n", "v");
    for line in [r"delete a\n", r"delete CORP\ann", "delete absent"] {
        assert_eq!(run_line(&cluster, line).await.err, "", "{line}");
    }
}

#[tokio::test]
async fn an_export_to_the_name_of_another_format_names_the_way() {
    let directory = tempfile::tempdir().unwrap();
    for (name, way) in [("a.CSV", Some("@csv")), ("a.jsonl.gz", Some("| gzip > ")), ("a.gz.jsonl", None)] {
        let result =
            run_line(&Cluster::new(), &format!("export {}", directory.path().join(name).display())).await;
        assert_eq!((result.code, result.err.contains("warning")), (0, way.is_some()), "{}", result.err);
        assert!(way.is_none_or(|way| result.err.contains(way)), "{}", result.err);
    }
}

#[tokio::test]
async fn empty_endpoints_stop_only_the_commands_that_use_them() {
    let directory = tempfile::tempdir().unwrap();
    for (line, code) in [
        ("serve --check", 0),
        ("cert node n1", 0),
        ("backup new-key keys", 0),
        ("get a", 3),
        ("backup create backups", 3),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(line.split(' ')).env("QUORATE_ENDPOINTS", "").current_dir(directory.path());
        let output = command.output().await.unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    }
}

#[tokio::test(start_paused = true)]
async fn recover_names_both_nodes_that_a_word_can_mean() {
    let cluster = Cluster::new();
    cluster.state().names = ["n1", "n3", "last"].map(str::to_owned).to_vec();

    let warned = run_line(&cluster, "recover --lost n3").await.err;
    assert!(warned.contains("the ID n2; for the node with the ID n3, write its name last\n"), "{warned}");
    let plain = run_line(&cluster, "recover --lost n1,n2,last").await.err;
    assert!(!plain.contains("ambiguous"), "{plain}");
}

#[tokio::test(start_paused = true)]
async fn a_star_gets_a_warning_if_it_matches_nothing() {
    let cluster = Cluster::new();
    cluster.store("user/alice", "1");
    cluster.store("dns/*.example", "1");

    for (line, way) in [
        ("scan --prefix user/*", "begin with user/, leave it out"),
        ("delete --prefix user/*", "use delete --prefix user/"),
        ("get user/*", "use scan --prefix user/"),
    ] {
        let result = run_line(&cluster, line).await;
        assert!(result.err.contains("is no wildcard") && result.err.contains(way), "{line}: {}", result.err);
    }
    assert_eq!(values(&cluster).len(), 2);
    assert_eq!(run_line(&cluster, "scan --prefix dns/*").await.err, "");
}

#[tokio::test]
async fn an_import_of_a_backup_names_restore() {
    let directory = tempfile::tempdir().unwrap();
    for place in [directory.path().to_str().unwrap(), "s3://backups/quorate"] {
        let result = run_command(&Cluster::new(), &["import", place]).await;
        assert!(result.code == 3 && result.err.contains("quorate restore"), "{}", result.err);
    }
}
