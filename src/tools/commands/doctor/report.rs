//! The output of the command: its findings, and what it could not see. Pure.

use serde_json::{Value as Json, json};

use quorate_api::error::Error;
use quorate_base::types::NodeId;
use quorate_base::types::inspection::MemoryBudget;

use crate::commands::admin::cluster::groups::named;
use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::doctor::availability::silent_nodes;
use crate::commands::doctor::finding::Finding;
use crate::commands::doctor::merges;
use crate::commands::doctor::observations::Observations;

const MERGE_ADVICE: &str = "\
Advice: fewer shards would make writes faster, since every node has all of these. Keep them if the load at other
   times needs more leaders. Shards with more than a million expiring keys together are not merged. Run in this order:";

pub(super) fn text(findings: &[Finding], seen: &Observations) -> String {
    let mut text = String::new();
    if findings.is_empty() {
        let (nodes, groups) =
            (counted(seen.nodes().len(), "node"), counted(seen.last().groups.len(), "group"));
        text += &format!("No problem found in {nodes} and {groups}.\n");
    }
    for (number, Finding { summary, evidence, next_step, .. }) in (1..).zip(findings) {
        text += &format!("{number}. {summary}\n   {evidence}\n   {next_step}\n");
    }

    let merges = merges::commands(seen);
    if !merges.is_empty() {
        text += &format!("{MERGE_ADVICE}\n     {}\n", merges.join("\n     "));
    }
    text.extend(unseen(seen).into_iter().map(|what| format!("Not seen: {what}\n")));
    text
}

pub(super) fn json(findings: &[Finding], seen: &Observations) -> Json {
    let node = |node: &NodeId| json!({ "id": node.0, "name": seen.given_name(*node) });
    let findings = findings.iter().map(|finding| {
        json!({
            "kind": finding.kind.as_str(),
            "nodes": finding.nodes.iter().map(node).collect::<Json>(),
            "summary": finding.summary,
            "evidence": finding.evidence,
            "next_step": finding.next_step,
        })
    });
    let budgets = seen.inspections().into_iter().flat_map(|(id, inspection)| {
        inspection.budgets.iter().map(move |budget| {
            let MemoryBudget { name, limit_bytes, used_bytes, waited, refused, .. } = budget;
            json!({ "node": node(&id), "name": name, "limit_bytes": limit_bytes, "used_bytes": used_bytes,
                "waited": waited, "refused": refused })
        })
    });
    json!({ "findings": findings.collect::<Json>(), "advised_merges": merges::commands(seen),
        "not_seen": unseen(seen), "budgets": budgets.collect::<Json>() })
}

fn unseen(seen: &Observations) -> Vec<String> {
    let (inspected, silent) = (seen.inspections(), silent_nodes(seen.last()));
    let others =
        seen.nodes().into_iter().filter(|node| !inspected.contains_key(node) && !silent.contains(node));
    let of_nodes = others.map(|node| {
        let reason = match seen.last().cluster.nodes.get(&node) {
            Some(status) if status.version != env!("CARGO_PKG_VERSION") => {
                format!("it runs release {}", text::shown(status.version.as_bytes()))
            }
            Some(_) | None => "it has not answered".to_owned(),
        };
        format!("the keys, the callers and the files of {}, because {reason}.", seen.name(node))
    });
    let mut unseen: Vec<String> = of_nodes.collect();
    if !silent.is_empty() {
        unseen.push(format!("everything on {}.", seen.names(&silent)));
    }
    if seen.placement().is_none() {
        unseen.push(
            "the sizes of shards and keyspaces, and the settings, because placement has not answered."
                .to_owned(),
        );
    }
    unseen.extend(unseen_timestamps(seen));
    unseen
}

fn unseen_timestamps(seen: &Observations) -> Option<String> {
    if seen.timestamps.values().any(|answer| matches!(answer, Err(Error::PermissionDenied { .. }))) {
        return Some("the timestamps of shards, because they need the level operate.".to_owned());
    }

    let failed = seen.timestamps.iter().filter(|(_, answer)| answer.is_err());
    let shards: Vec<String> = failed.map(|(shard, _)| shard.to_string()).collect();
    (!shards.is_empty())
        .then(|| format!("the timestamps of {}, because no leader has answered.", named(shards)))
}
