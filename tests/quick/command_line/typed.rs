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
