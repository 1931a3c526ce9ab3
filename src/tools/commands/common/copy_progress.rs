//! Asks how far the copy of a shard is, and says it. Without an answer, commands say less.

use std::time::Duration;

use indicatif::HumanBytes;
use serde_json::{Value as Json, json};

use quorate_base::types::inspection::CopyProgress;
use quorate_base::types::overview::OperatorOverview;
use quorate_base::types::{NodeId, ShardId};
use quorate_client::Admin;

use crate::commands::common::render;

const ANSWER_MAX: Duration = Duration::from_secs(1);

/// The copy of a shard to a node, if one is being sent.
pub(crate) async fn to_node(admin: &Admin, shard: ShardId, node: NodeId) -> Option<CopyProgress> {
    admin.copies(shard, Some(ANSWER_MAX)).await.ok()?.into_iter().find(|copy| copy.node == node)
}

pub(crate) async fn of_operator(admin: &Admin, operator: &OperatorOverview) -> Option<CopyProgress> {
    to_node(admin, operator.shard, operator.to_node.filter(|_| operator.bytes > 0)?).await
}

pub(crate) fn text(copy: CopyProgress) -> String {
    let bytes = format!("copied {} of {}", HumanBytes(copy.sent_bytes), HumanBytes(copy.total_bytes));
    match copy.time_left {
        Some(left) => format!("{bytes}, {} left", render::seconds(left)),
        None => bytes,
    }
}

pub(crate) fn json(copy: CopyProgress) -> Json {
    let time_left_ms = copy.time_left.map(|left| left.as_millis() as u64);
    json!({ "sent_bytes": copy.sent_bytes, "total_bytes": copy.total_bytes, "time_left_ms": time_left_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_from_the_speed_so_far() {
        let copy = CopyProgress::new(ShardId(1), NodeId(4), 5 << 30);
        let took = Duration::from_secs(10);
        assert_eq!(text(copy.after(0, took)), "copied 0 B of 5.00 GiB");
        assert_eq!(text(copy.after(1 << 30, took)), "copied 1.00 GiB of 5.00 GiB, 40s left");
        assert_eq!(text(copy.after(6 << 30, took)), "copied 6.00 GiB of 6.00 GiB");
    }
}
