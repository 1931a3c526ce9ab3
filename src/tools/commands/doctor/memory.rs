//! The rule for budgets of memory that are full. Pure.

use quorate_base::types::inspection::{Inspection, MemoryBudget};

use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::doctor::finding::{Finding, Kind, bytes};
use crate::commands::doctor::observations::{Observations, Span};

const NEXT_STEP: &str = "Look for clients that read slowly or send many large requests at once. Spread them over more nodes, or \
    raise the memory limit.";

pub(super) fn findings(seen: &Observations) -> Vec<Finding> {
    let full = seen.spans().into_iter().filter_map(|(node, span)| {
        let summary = format!(
            "A budget of memory on {} was full, so requests have waited or were refused.",
            seen.name(node)
        );
        let evidence = evidence(&span)?;
        Some(Finding {
            kind: Kind::FullBudget,
            nodes: vec![node],
            summary,
            evidence,
            next_step: NEXT_STEP.to_owned(),
        })
    });
    full.collect()
}

/// `None` if no budget has delayed a request during the observation.
fn evidence(span: &Span<'_>) -> Option<String> {
    let mut sentences: Vec<String> =
        span.last.budgets.iter().filter_map(|budget| describe(span, budget)).collect();
    if sentences.is_empty() {
        return None;
    }

    let closed = span.last.totals.closed_readers;
    if closed > 0 {
        let connections = counted(closed, "connection");
        sentences
            .push(format!("Since its start, the node has closed {connections} that had stopped reading."));
    }
    Some(sentences.join(" "))
}

fn describe(span: &Span<'_>, budget: &MemoryBudget) -> Option<String> {
    let rise = |count: fn(&MemoryBudget) -> u64| {
        span.rise(|it: &Inspection| it.budgets.iter().filter(|it| it.name == budget.name).map(count).sum())
    };
    let waited = rise(|budget| budget.waited);
    let refused = rise(|budget| budget.refused);
    if waited + refused == 0 {
        return None;
    }

    Some(format!(
        "The budget {} now holds {} of {}; {waited} requests have waited, and {refused} were refused.",
        text::shown(budget.name.as_bytes()),
        bytes(budget.used_bytes),
        bytes(budget.limit_bytes)
    ))
}
