//! Converts the keyspaces to the JSON that the web console reads. Pure.

use serde_json::{Value as Json, json};

use quorate_base::types::keyspace::{Definition, Keyspace, Layout};
use quorate_base::types::limits::KeyspaceUsage;
use quorate_base::types::overview::ShardOverview;

/// The keyspaces that exist. `shards` are in the order of their keys.
pub(super) fn keyspaces_json(
    known: &[Definition],
    usage: &[KeyspaceUsage],
    shards: &[ShardOverview],
) -> Json {
    let existing = known.iter().filter(|known| !known.retired).map(|known| &known.keyspace);
    let usage_of = |keyspace: &Keyspace| usage.iter().find(|usage| usage.name == keyspace.name.as_str());
    existing.map(|it| keyspace(it, usage_of(it), shards)).collect()
}

fn keyspace(keyspace: &Keyspace, usage: Option<&KeyspaceUsage>, shards: &[ShardOverview]) -> Json {
    let range = keyspace.range();
    // Until placement has split at the bounds of a new keyspace, its shard has other keys too, and is not listed.
    let own = shards.iter().map(|it| &it.shard).filter(|shard| range.covers(&shard.range));
    json!({
        "name": keyspace.name.as_str(),
        "prefix": keyspace.prefix.escape_ascii().to_string(),
        "kind": match keyspace.layout {
            Layout::Hash(_) => "hash",
            Layout::Ordered if keyspace.is_for_etcd() => "etcd",
            Layout::Ordered => "ordered",
        },
        "bytes": usage.map(|usage| usage.bytes),
        "limit_bytes": usage.and_then(|usage| usage.limit_bytes),
        "shards": own.map(|shard| shard.id.0).collect::<Json>(),
    })
}
