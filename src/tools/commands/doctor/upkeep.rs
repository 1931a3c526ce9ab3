//! The rules for what an administrator should mend soon: clocks, certificates, tokens, a pause, versions, copies, engines, shards and
//! expired keys. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_base::types::outliers::CLOCKS_APART_MS_MAX;
use quorate_base::types::password::LONG_CHARS_MIN;
use quorate_base::types::{NodeId, engine_advice};
use quorate_client::snapshot_time::{common_timestamp, is_ahead};

use crate::backup::unfinished::UnfinishedRestore;
use crate::commands::admin::cluster::groups::named;
use crate::commands::common::text;
use crate::commands::doctor::finding::{Finding, Kind, bytes, rough};
use crate::commands::doctor::observations::Observations;
use crate::standby::closing;

/// Two intervals of daily backups.
const BACKUP_AGE_MAX: Duration = Duration::from_secs(2 * 86_400);
const STANDBY_BEHIND_MAX: Duration = Duration::from_secs(60);
/// A burst of expiring keys is deleted sooner.
const EXPIRY_OVERDUE_MAX: Duration = Duration::from_secs(10);
/// Timestamps that are ahead advance a tenth more slowly than the clock.
const CATCH_UP_FACTOR: u32 = 10;
/// With fewer replicas on each node, further shards cost little.
const REPLICAS_MIN: u32 = 128;
/// Shards are too many at this multiple of what is needed.
const SHARDS_FACTOR: u64 = 10;

pub(super) fn findings(seen: &Observations) -> Vec<Finding> {
    let of_nodes =
        seen.nodes().into_iter().flat_map(|node| [wrong_clock(seen, node), certificate(seen, node)]);
    let of_cluster = [
        expiry_backlog(seen),
        shards_ahead(seen),
        tokens(seen),
        short_passwords(seen),
        pause(seen),
        closure(seen),
        standby(seen),
        backup(seen),
        versions(seen),
        large_sled(seen),
        shards(seen),
    ];
    let restores =
        seen.placement().map(|it| UnfinishedRestore::all(&it.overview.settings)).unwrap_or_default();
    of_nodes.chain(of_cluster).flatten().chain(restores.iter().map(unfinished_restore)).collect()
}

fn wrong_clock(seen: &Observations, node: NodeId) -> Option<Finding> {
    let evidence = match seen.inspections().get(&node) {
        Some(inspection) => {
            let ahead_ms = inspection.clock_ahead_ms.filter(|ms| ms.unsigned_abs() > CLOCKS_APART_MS_MAX)?;
            let way = if ahead_ms > 0 { "ahead of" } else { "behind" };
            format!(
                "It is {} {way} the clocks of most nodes.",
                rough(Duration::from_millis(ahead_ms.unsigned_abs()))
            )
        }
        None if seen.last().reporting(node)?.health == "wrong-clock" => {
            "Placement has found that it differs from the clocks of most nodes, now or a moment ago."
                .to_owned()
        }
        None => return None,
    };
    Some(Finding {
        kind: Kind::WrongClock,
        nodes: vec![node],
        summary: format!("The clock of {} is wrong.", seen.name(node)),
        evidence,
        next_step:
            "Synchronize it with NTP. Until then, the node uses the time of the others, and gets no leaders."
                .to_owned(),
    })
}

fn expiry_backlog(seen: &Observations) -> Option<Finding> {
    let of_nodes = seen.inspections().into_iter().filter_map(|(node, it)| Some((node, it.expiry_overdue?)));
    let (node, (shard, overdue)) = of_nodes.max_by_key(|(_, (_, overdue))| *overdue)?;
    if overdue <= EXPIRY_OVERDUE_MAX {
        return None;
    }

    Some(Finding {
        kind: Kind::ExpiryBacklog,
        nodes: vec![node],
        summary: format!("Expired keys of {shard} are deleted up to {} late.", rough(overdue)),
        evidence: format!(
            "Its leader {} has not caught up, and reads still return these keys.",
            seen.name(node)
        ),
        next_step: "If this time grows, write keys with a time to live more slowly.".to_owned(),
    })
}

/// The shards that a backup would not read at the same moment as the others.
fn shards_ahead(seen: &Observations) -> Option<Finding> {
    let mut shards: Vec<_> = seen.timestamps.values().flatten().cloned().collect();
    let at = common_timestamp(&shards);
    shards.retain(|shard| is_ahead(shard, at));
    let ahead = Duration::from_millis(shards.iter().map(|shard| shard.last.wall_ms() - at.wall_ms()).max()?);

    let ids = named(shards.iter().map(|it| it.shard.id.to_string()).collect());
    Some(Finding {
        kind: Kind::ShardAhead,
        nodes: Vec::new(),
        summary: format!("The timestamps of {ids} are up to {} ahead of the clocks.", rough(ahead)),
        evidence: "Clocks were fast, or are slow now. Backups are not complete, and writes to several shards can fail.".to_owned(),
        next_step: format!(
            "Check the clocks. If they are right, this ends within about {}; make a backup then.",
            rough(ahead * CATCH_UP_FACTOR)
        ),
    })
}

fn pause(seen: &Observations) -> Option<Finding> {
    seen.placement()?.overview.paused.then(|| Finding {
        kind: Kind::PlacementPaused,
        nodes: Vec::new(),
        summary: "Placement is paused.".to_owned(),
        evidence: "It replaces no replicas, moves no leaders, and splits and merges no shards.".to_owned(),
        next_step: "Continue with `quorate placement resume`.".to_owned(),
    })
}

fn certificate(seen: &Observations, node: NodeId) -> Option<Finding> {
    let left_s = seen.inspections().get(&node)?.certificate_left_s?;
    let when = expiry(left_s);
    Some(Finding {
        kind: Kind::CertificateExpires,
        nodes: vec![node],
        summary: format!("The certificate of {} or its CA {when}.", seen.name(node)),
        evidence: "With an expired one, no new connection succeeds. The log of the node names the file."
            .to_owned(),
        next_step: "Renew it; see \"Renew certificates\" in docs/security.md.".to_owned(),
    })
}

fn tokens(seen: &Observations) -> Option<Finding> {
    let tokens: Vec<_> = seen.inspections().into_values().flat_map(|it| &it.expiring_tokens).collect();
    let first = tokens.iter().min()?;
    let user = &first.user;
    let users: BTreeSet<String> = tokens.iter().map(|token| token.user.clone()).collect();
    Some(Finding {
        kind: Kind::TokenExpires,
        nodes: Vec::new(),
        summary: format!("The last token of user {user} {}.", expiry(first.left_s)),
        evidence: format!(
            "Calls with an expired token are refused. Users that need a new one: {}.",
            named(users.into_iter().collect())
        ),
        next_step: format!(
            "Create one with `quorate user token {user}`, or revoke a token that is not needed."
        ),
    })
}

fn short_passwords(seen: &Observations) -> Option<Finding> {
    let users: BTreeSet<String> =
        seen.inspections().into_values().flat_map(|it| it.short_passwords.clone()).collect();
    let user = users.first()?.clone();
    Some(Finding {
        kind: Kind::ShortPassword,
        nodes: Vec::new(),
        summary: format!("User {user} has a level and a short password."),
        evidence: format!(
            "A reader of a backup could guess it. Users that need a longer one: {}.",
            named(users.into_iter().collect())
        ),
        next_step: format!(
            "Set one of at least {LONG_CHARS_MIN} characters with `quorate user password {user}`."
        ),
    })
}

fn expiry(left_s: i64) -> String {
    let time = rough(Duration::from_secs(left_s.unsigned_abs()));
    if left_s < 0 { format!("expired {time} ago") } else { format!("expires in {time}") }
}

fn closure(seen: &Observations) -> Option<Finding> {
    let closure = closing::closure_in(seen.inspections().into_values())?;
    Some(Finding {
        kind: Kind::ClusterClosed,
        nodes: Vec::new(),
        summary: format!("This cluster is {}.", closing::state_of(&closure)),
        evidence: "It refuses writes, watches, and all reads except follower reads.".to_owned(),
        next_step: closing::advice_for(&closure).to_owned(),
    })
}

fn standby(seen: &Observations) -> Option<Finding> {
    let behind = seen.inspections().values().filter_map(|it| it.standby_behind).min()?;
    (behind > STANDBY_BEHIND_MAX).then(|| Finding {
        kind: Kind::StandbyLags,
        nodes: Vec::new(),
        summary: format!("This standby is {} behind its source.", rough(behind)),
        evidence: "A promotion would lose the writes of that time.".to_owned(),
        next_step: "Check that `quorate standby run` runs, and read its log.".to_owned(),
    })
}

fn unfinished_restore(restore: &UnfinishedRestore) -> Finding {
    Finding {
        kind: Kind::UnfinishedRestore,
        nodes: Vec::new(),
        summary: format!("A restore as of {} is unfinished.", restore.state.at.date()),
        evidence: "It still runs or was interrupted, so keys can be missing.".to_owned(),
        next_step: format!(
            "Unless it runs, repeat its command, or run `quorate restore PLACE {}`. To give it up, run `quorate placement reset {}`.",
            restore.finishing_options(),
            restore.name()
        ),
    }
}

fn backup(seen: &Observations) -> Option<Finding> {
    let age = seen.inspections().values().filter_map(|it| it.backup_age).min()?;
    (age > BACKUP_AGE_MAX).then(|| Finding {
        kind: Kind::OldBackup,
        nodes: Vec::new(),
        summary: format!("The last complete backup of all keys is {} old.", rough(age)),
        evidence: "A restore would lose the writes of that time.".to_owned(),
        next_step: "Check that `quorate backup run` runs, or make one with `quorate backup create`."
            .to_owned(),
    })
}

fn versions(seen: &Observations) -> Option<Finding> {
    let mut versions: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    for (node, status) in &seen.last().cluster.nodes {
        versions.entry(&status.version).or_default().push(*node);
    }

    // As text, 0.10.0 would come before 0.9.0.
    let mut versions = Vec::from_iter(versions);
    versions.sort_by_cached_key(|(version, _)| {
        Vec::from_iter(version.split('.').map(|part| part.parse::<u64>().ok()))
    });
    let listed = versions
        .iter()
        .map(|(version, nodes)| format!("{} on {}", text::shown(version.as_bytes()), seen.names(nodes)));
    (versions.len() > 1).then(|| Finding {
        kind: Kind::MixedVersions,
        nodes: Vec::new(),
        summary: "The nodes run different releases.".to_owned(),
        evidence: format!("{}.", listed.collect::<Vec<_>>().join("; ")),
        next_step: "Finish the upgrade as docs/upgrading.md says.".to_owned(),
    })
}

fn large_sled(seen: &Observations) -> Option<Finding> {
    let placement = seen.placement()?;
    let advice = engine_advice::for_cluster(&placement.overview, &placement.engines)?;
    let (evidence, next_step) = advice.rsplit_once(". ")?;
    Some(Finding {
        kind: Kind::LargeSled,
        nodes: Vec::new(),
        summary: "Another storage engine suits this much data better.".to_owned(),
        evidence: format!("{evidence}."),
        next_step: format!("{next_step}."),
    })
}

fn shards(seen: &Observations) -> Option<Finding> {
    let (placement, policy) = (seen.placement()?, &seen.policy);
    let overview = &placement.overview;
    let reports = || overview.shards.iter().filter_map(|shard| shard.report.as_ref());
    let (data, keys): (u64, u64) =
        (reports().map(|it| it.size.bytes).sum(), reports().map(|it| it.size.keys).sum());
    let load: u64 = reports().map(|report| report.load.cost(policy)).sum();
    // After a split, each half has half of the limit.
    let limits = [(data, policy.split_bytes), (keys, policy.split_keys), (load, policy.split_operations)];
    let for_limits: u64 = limits.into_iter().map(|(sum, limit)| sum / (limit / 2).max(1)).sum();
    let keyspaces = placement.keyspaces.iter().filter(|known| !known.retired);
    let for_bounds =
        keyspaces.map(|known| known.keyspace.bounds().len()).sum::<usize>() + 2 * overview.rules.len();
    let (count, needed) = (overview.shards.len() as u64, 1 + for_limits + for_bounds as u64);
    let replicas = overview.nodes.iter().map(|node| node.replicas).max()?;
    let is_known = reports().count() * 10 >= overview.shards.len() * 9;
    (is_known && replicas >= REPLICAS_MIN && count >= SHARDS_FACTOR * needed).then(|| Finding {
        kind: Kind::TooManyShards,
        nodes: Vec::new(),
        summary: format!("The cluster has {count} shards, and needs about {needed}."),
        evidence: format!(
            "They have {} and a load of {load} operations per second, with up to {replicas} replicas on a node. Writes to more \
             shards take more processor time.",
            bytes(data)
        ),
        next_step: "Placement merges small and quiet neighbors. `quorate shard explain` says what prevents that.".to_owned(),
    })
}
