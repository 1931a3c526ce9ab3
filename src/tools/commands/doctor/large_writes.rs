//! The rule for large writes, such as those of an import. Pure.
//!
//! They take the time that small requests leave, so they wait and keep processors busy in a healthy cluster too. They are a problem
//! only if small requests are slow.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_base::types::NodeId;
use quorate_base::types::inspection::{Inspection, SLOW_REQUEST_TIME, SlowedCaller};

use crate::commands::common::text;
use crate::commands::doctor::finding::{Finding, Kind, millis, percent};
use crate::commands::doctor::observations::{Observations, Span};

/// A small request is about as much work as this cost in a large write.
const SMALL_REQUEST_COST: f64 = 2_048.0;
/// A lower cost per second keeps no node busy.
const COST_PER_SECOND_MIN: f64 = 512.0 * 1_024.0;
const SLOW_PERCENT_MIN: u64 = 25;
/// Fewer slow requests can have any cause.
const SLOW_REQUESTS_MIN: u64 = 5;
const NAMED_CALLERS_MAX: usize = 3;

/// The large writes of one caller.
#[derive(Default)]
struct Writer {
    writes_per_second: f64,
    cost_per_second: f64,
}

/// Whether large writes are most of the work that clients cause.
pub(super) fn are_most_work(seen: &Observations) -> bool {
    let large: f64 = writers(seen).iter().map(|(_, writer)| writer.cost_per_second).sum();
    let small: f64 = seen.spans().values().map(|span| span.per_second(|it| it.totals.small_requests)).sum();
    large >= COST_PER_SECOND_MIN.max(small * SMALL_REQUEST_COST)
}

pub(super) fn findings(seen: &Observations) -> Vec<Finding> {
    let spans = seen.spans();
    let slow_at = |span: &Span<'_>| span.rise(|it| it.totals.slow_small_requests);
    let slow: u64 = spans.values().map(slow_at).sum();
    let share = percent(slow, spans.values().map(|span| span.rise(|it| it.totals.small_requests)).sum());
    if slow < SLOW_REQUESTS_MIN || share < SLOW_PERCENT_MIN || !are_most_work(seen) {
        return Vec::new();
    }

    let mut writers = writers(seen);
    writers.truncate(NAMED_CALLERS_MAX);
    let rates = writers.iter().map(|(name, it)| format!("{:.0} from {name}", it.writes_per_second.ceil()));
    let nodes: Vec<NodeId> =
        spans.iter().filter(|(_, span)| slow_at(span) > 0).map(|(node, _)| *node).collect();
    vec![Finding {
        kind: Kind::LargeWrites,
        summary: format!("Small requests are slow while large writes of {} run.", writers[0].0),
        evidence: format!(
            "{share} % of the gets and small writes take at least {}. Most work is large writes, as from an import or a range \
             deletion. Per second: {}.",
            millis(SLOW_REQUEST_TIME),
            Vec::from_iter(rates).join(", ")
        ),
        next_step: "Run that job at a quieter time, or give its user a limit with `quorate user limit`."
            .to_owned(),
        nodes,
    }]
}

/// The callers with large writes, the one with the most work first.
fn writers(seen: &Observations) -> Vec<(String, Writer)> {
    let mut writers: BTreeMap<String, Writer> = BTreeMap::new();
    for span in seen.spans().values() {
        for caller in span.last.slowed_callers.iter().filter(|it| it.large_writes > 0) {
            let rate = |count: fn(&SlowedCaller) -> u64| {
                span.per_second(|it: &Inspection| {
                    it.slowed_callers.iter().find(|it| it.name == caller.name).map_or(0, count)
                })
            };
            let writer = writers.entry(text::shown(caller.name.as_bytes())).or_default();
            writer.writes_per_second += rate(|it| it.large_writes);
            writer.cost_per_second += rate(|it| it.large_cost);
        }
    }

    let mut writers = Vec::from_iter(writers.into_iter().filter(|(_, it)| it.cost_per_second > 0.0));
    writers.sort_by_key(|(_, writer)| Reverse(writer.cost_per_second as u64));
    writers
}
