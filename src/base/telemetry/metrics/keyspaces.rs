//! The sizes and limits of keyspaces. The recorder cannot remove a series, so these are rendered here: an alert must end
//! when its keyspace or its limit is gone.

use std::sync::{Mutex, PoisonError};

use crate::types::limits::KeyspaceUsage;

static LIMITED: Mutex<Vec<KeyspaceUsage>> = Mutex::new(Vec::new());

/// Replaces the keyspaces that have a limit.
pub fn limited_keyspaces(usage: &[KeyspaceUsage]) {
    *LIMITED.lock().unwrap_or_else(PoisonError::into_inner) = usage.to_vec();
}

pub(super) fn render() -> String {
    let limited = LIMITED.lock().unwrap_or_else(PoisonError::into_inner);
    let gauge = |name: &str, help: &str, value: fn(&KeyspaceUsage) -> u64| {
        let series = limited.iter().map(|it| format!("{name}{{keyspace={:?}}} {}\n", it.name, value(it)));
        format!("# HELP {name} {help}\n# TYPE {name} gauge\n{}", series.collect::<String>())
    };
    let help = "Current keys and values of each keyspace with a limit. The same on all nodes.";
    let sizes = gauge("quorate_keyspace_size_bytes", help, |usage| usage.bytes);
    let help = "The limit of each keyspace that has one. The same on all nodes.";
    let limits = gauge("quorate_keyspace_limit_bytes", help, |usage| usage.limit_bytes.unwrap_or(0));
    [sizes, limits].concat()
}
