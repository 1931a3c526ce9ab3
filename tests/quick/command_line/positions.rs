//! A printed command with a position works only in the cluster that has printed it.

use super::*;

use quorate::types::ClusterId;

#[tokio::test]
async fn a_restored_cluster_refuses_each_printed_command_with_a_position() {
    let directory = tempfile::tempdir().unwrap();
    let export = format!("export {}", directory.path().join("out").display());
    let records = "{\"key\":\"new\",\"value\":\"1\"}\nno JSON\n";

    for (line, label) in [
        (export.as_str(), "to continue"),
        ("export --prefix k", "to get the remaining records"),
        ("import -", "to continue"),
        ("import -", "to undo the import"),
        ("delete --prefix k000", "to undo the deletion"),
        ("revert k0001 --to BEFORE --yes", "to undo the revert"),
        ("watch k0001 --after BEFORE --limit 1", "to continue"),
    ] {
        let cluster = Cluster::new();
        (0..1_500).for_each(|number| cluster.store(format!("k{number:04}"), "v"));
        let line = line.replace("BEFORE", &cluster.state().timestamp.0.to_string());
        cluster.store("k0001", "changed");
        cluster.state().pages_left = line.starts_with("export").then_some(1);

        let words: Vec<&str> = line.split(' ').collect();
        let printed = run_with_stdin(&cluster, &words, records.as_bytes()).await.err;
        let (_, rest) = printed.split_once(label).expect(&printed);
        let (_, command) = rest.lines().next().unwrap().split_once("n3:7400 ").expect(&printed);

        cluster.state().pages_left = None;
        cluster.state().cluster = ClusterId([0xc2; 16]);
        let words: Vec<&str> = command.split(' ').collect();
        let refused = run_with_stdin(&cluster, &words, records.as_bytes()).await;
        assert!(refused.code == 3 && refused.err.contains("so begin again"), "{command}: {}", refused.err);
    }
}
