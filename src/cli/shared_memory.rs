//! Divides the memory limit of this process among the nodes that it starts.

use quorate_base::telemetry::resources::Resources;

const MIB: u64 = 1024 * 1024;
/// A node with all APIs needs this much for its smallest budgets.
const NODE_BYTES_MIN: u64 = 432 * MIB;
/// The nodes share the machine with each other and with other programs.
const CACHE_BYTES_MAX: u64 = 64 * MIB;
/// As the default of a node.
const CACHE_DIVISOR: u64 = 16;

/// The options of each node. `None` without a limit.
pub(super) fn flags(nodes: usize) -> Option<[String; 2]> {
    bytes_of_each(nodes).map(|bytes| [cache_flag(bytes), flag("memory-bytes", bytes)])
}

/// The cache of a node with so much memory.
pub(super) fn cache_flag(node_bytes: u64) -> String {
    flag("cache-bytes", CACHE_BYTES_MAX.min(node_bytes / CACHE_DIVISOR))
}

/// Prints a warning if the limit is too low for so many nodes.
pub(super) fn maybe_warn(nodes: usize) {
    if let Some(bytes) = bytes_of_each(nodes).filter(|bytes| *bytes < NODE_BYTES_MIN) {
        eprintln!(
            "warning: the memory limit leaves {} MiB for each node, which can need {} MiB under load; raise the limit, or \
             lower --nodes",
            bytes / MIB,
            NODE_BYTES_MIN / MIB
        );
    }
}

fn bytes_of_each(nodes: usize) -> Option<u64> {
    Resources::find().memory_limit_bytes.map(|limit| limit / nodes.max(1) as u64)
}

fn flag(name: &str, bytes: u64) -> String {
    format!("--{name}={}MiB", (bytes / MIB).max(1))
}
