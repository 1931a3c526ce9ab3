//! Runs the examples of README.md and docs/ against one cluster: README first, then the other pages by name.

#![allow(clippy::unwrap_used)]

use crate::support;

use std::fs;
use std::path::Path;

use quorate::client::Kv;
use quorate::commands::copies::backup_run::metrics::NAMES as BACKUP_METRICS;
use quorate::testkit::processes::free_ports;
use support::Rig;
use support::manual::{READ_REPLICAS, RECOVERY, Shell, blocks, read, root, without_numbers};

const CLIENTS: &str = "docs/clients.md";
/// Its examples need a cluster with the certificates that they create.
const SECURITY: &str = "docs/security.md";
/// Of pytest. It looks like the name of a metric.
const FIXTURE: &str = "quorate_cluster";
/// The id of the plan in the example of a recovery.
const PLAN: &str = "48151623";

#[tokio::test(flavor = "multi_thread")]
async fn examples_print_the_documented_output() {
    let rig = support::start_with_api(3).await;
    let address = rig.processes.client_address(0);
    // The Python example needs these accounts.
    let kv = Kv::connect(&address).unwrap();
    for account in ["account/alice", "account/bob"] {
        kv.put(account.into(), "100".into(), Default::default()).await.unwrap();
    }
    let shell = shell_of(&rig);
    let differences = tokio::task::spawn_blocking(move || {
        run_python(&shell);
        shell.documented_output("quorate delete --prefix account/");
        // The examples of backups show keys without a time to live.
        shell.documented_output("quorate put color blue");
        let pages = pages().into_iter().filter(|page| page != SECURITY && page != READ_REPLICAS);
        pages.flat_map(|page| shell.run(&page)).collect::<Vec<String>>()
    });
    let differences = differences.await.unwrap();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn examples_with_tls_print_the_documented_output() {
    let dir = tempfile::tempdir().unwrap();
    let mut rig = Rig::new(Path::new(env!("CARGO_BIN_EXE_quorate")), dir.path(), &[]);
    let shell = shell_of(&rig);
    let certs = shell.directory.path().join("certs");
    let mut differences = shell.run_blocks(SECURITY, 0, 1);
    support::tls::use_certificates(&mut rig, &certs, "n1");
    rig.processes.start_all().unwrap();
    rig.ready(&[0, 1, 2]).await;
    let others = tokio::task::spawn_blocking(move || shell.run_blocks(SECURITY, 1, usize::MAX));
    differences.extend(others.await.unwrap());
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_steps_recover_a_cluster() {
    let mut rig = Rig::start(&[]).await;
    let mut shell = shell_of(&rig);
    shell.documented_output("quorate put greeting hello && quorate get greeting");
    rig.processes.kill_these(&[1, 2]).unwrap();
    let plan: serde_json::Value =
        serde_json::from_str(&shell.documented_output("quorate recover --lost n2,n3 -o json")).unwrap();
    shell.addresses.push((PLAN.to_owned(), plan["plan"].as_str().unwrap().to_owned()));
    let page = read("docs/repair.md");
    let expected = blocks(&page, "console").into_iter().find(|block| block.starts_with(RECOVERY)).unwrap();
    assert_eq!(without_numbers(&shell.session(expected)), without_numbers(expected));
}

#[test]
fn the_documented_rust_examples_equal_the_tested_ones() {
    let sources = ["put_get", "transaction"].map(|name| read(&format!("src/client/examples/{name}.rs")));
    let program = sources[0].split_once("\n\n").unwrap().1;
    let transfer = &sources[1][sources[1].find("/// Moves money").unwrap()..];
    assert_eq!(blocks(&read(CLIENTS), "rust"), [program, transfer]);
}

#[test]
fn every_page_is_in_the_table_of_contents() {
    let contents = read("docs/README.md");
    for page in pages().iter().filter_map(|page| page.strip_prefix("docs/")).filter(|it| *it != "README.md") {
        assert!(contents.contains(&format!("]({page})")), "{page}");
    }
}

#[test]
fn links_paths_and_metrics_exist() {
    let metrics = concat!(
        include_str!("../../src/base/telemetry/metrics/declarations.rs"),
        include_str!("../../src/base/telemetry/metrics/keyspaces.rs")
    );
    let of_standby = include_str!("../../src/tools/commands/copies/standby.rs");
    for page in pages() {
        let text = read(&page);
        let folder = root().join(&page).parent().unwrap().to_owned();
        for link in text.split("](").skip(1) {
            let link = link.split(')').next().unwrap();
            assert!(link.starts_with("http") || exists(&folder, &text, link), "{page} links to {link}");
        }
        for word in text.split(['`', ' ', '\n', '(', ')', '[', '{']) {
            let is_path = word.starts_with("src/") || word.starts_with("tests/");
            assert!(!is_path || root().join(word).exists(), "{page}: {word}");
            let is_metric =
                word.starts_with("quorate_") && !word.contains("::") && !word.starts_with(FIXTURE);
            let is_declared = metrics.contains(&format!("\"{word}\""))
                || BACKUP_METRICS.contains(&word)
                || of_standby.contains(&format!("\"{}\"", word.trim_start_matches("quorate_")));
            assert!(!is_metric || is_declared, "{page}: {word}");
        }
    }
}

#[test]
fn alerts_for_backups_use_metrics_that_exist() {
    for file in ["backup-alerts.yaml", "alerts-test.yaml"] {
        let text = read(&format!("deploy/monitoring/{file}"));
        let words = text.split(|letter: char| !letter.is_ascii_lowercase() && letter != '_');
        let used: Vec<&str> = words.filter(|word| word.starts_with("quorate_backup_")).collect();
        assert!(!used.is_empty(), "{file}");
        for word in used {
            assert!(BACKUP_METRICS.contains(&word), "{file}: {word}");
        }
    }
}

#[test]
fn every_alert_links_to_a_section_of_the_manual() {
    for file in ["alerts.yaml", "backup-alerts.yaml"] {
        for alert in read(&format!("deploy/monitoring/{file}")).split("- alert: ").skip(1) {
            let link = alert.lines().find_map(|line| line.trim().strip_prefix("manual: "));
            assert!(link.is_some_and(|link| exists(root(), "", link)), "{alert}");
        }
    }
}

/// Whether the file and the heading exist to which a page in `folder` links.
fn exists(folder: &Path, page: &str, link: &str) -> bool {
    let Some((file, anchor)) = link.split_once('#') else {
        return folder.join(link).exists();
    };
    let target = if file.is_empty() {
        page.to_owned()
    } else {
        fs::read_to_string(folder.join(file)).unwrap_or_default()
    };
    target.lines().filter(|line| line.starts_with('#')).any(|line| {
        let mut heading = line.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-");
        heading.retain(|letter| letter.is_alphanumeric() || "-_".contains(letter));
        heading == anchor
    })
}

/// README and the pages in docs/, as paths from the repository's root.
fn pages() -> Vec<String> {
    let names = fs::read_dir(root().join("docs")).unwrap();
    let mut pages: Vec<String> =
        names.map(|entry| format!("docs/{}", entry.unwrap().file_name().display())).collect();
    pages.retain(|page| page.ends_with(".md"));
    pages.sort();
    pages.insert(0, "README.md".to_owned());
    pages
}

/// A shell in which the addresses of the examples stand for those of this cluster.
fn shell_of(rig: &Rig) -> Shell {
    let nodes = &rig.processes;
    let addresses = (0..nodes.count()).flat_map(|node| {
        let ports = [nodes.client_address(node), nodes.node_address(node), nodes.http_address(node)];
        let ports = ports.into_iter().enumerate().chain([(4, support::api_address(nodes, node))]);
        ports.map(move |(port, real)| (format!("127.0.0.1:74{node}{port}"), real))
    });
    Shell::new(addresses.chain(drill_addresses(7600)).collect())
}

/// The free ports for a cluster that an example starts at this port.
fn drill_addresses(documented: u16) -> [(String, String); 2] {
    let port = free_ports(5).unwrap()[0];
    [
        (format!("--base-port {documented}"), format!("--base-port {port}")),
        (format!("127.0.0.1:{documented}"), format!("127.0.0.1:{port}")),
    ]
}

/// Needs Python with the dependencies of `clients/python`. `QUORATE_PYTHON` names the interpreter.
fn run_python(shell: &Shell) {
    let Ok(python) = std::env::var("QUORATE_PYTHON") else {
        let why = "QUORATE_PYTHON names no Python";
        support::skip("the Python example", why);
        return;
    };
    for (page, expected) in [("README.md", "blue\n"), (CLIENTS, "70 130\n")] {
        let example = shell.with_real_addresses(blocks(&read(page), "python")[0]);
        fs::write(shell.directory.path().join("example.py"), example).unwrap();
        assert_eq!(shell.documented_output(&format!("{python} example.py")), expected);
    }
}

#[test]
fn numbers_ids_and_columns_may_differ() {
    assert_eq!(without_numbers("s17   user  17.0 \n"), "s# user #.#\n");
    assert_eq!(without_numbers("added key 7f3a91c2; needed: b20d7e26"), "added key #; needed: #");
    assert_eq!(without_numbers("\"bb4849b43d231494486a79fcbc37e9d2\" complete"), "\"#\" complete");
}
