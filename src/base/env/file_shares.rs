//! Divides the limit of open files among the parts of a node. Pure.
//!
//! A node ends if its log or its engine cannot open a file, so connections get only what these leave.

/// For what has no share of its own: the HTTP port (65), the tables that a compaction (50) and reads in progress (64) have
/// open, the rounding of lsm-tree's cache of open tables (32), and single files such as listeners and locks.
const OTHER_FILES: usize = 256;
/// The log, the tables and the kept files each get this part of the limit, and other nodes as many connections.
const PART: usize = 16;

/// The buffer's manifest has space for this many kept files.
pub const KEPT_FILES_MAX: usize = 1_000;
/// Each other node opens up to four connections. Those above this number share the files of the log, which needs far fewer.
const NODE_CONNECTIONS_USUAL: usize = 1_024;
const REJECTED_CONNECTIONS_MAX: usize = 64;

/// An accepted connection has a second handle, to close it.
const FILES_PER_CONNECTION: usize = 2;
/// This node opens one in return.
const FILES_PER_NODE_CONNECTION: usize = FILES_PER_CONNECTION + 1;
/// Those for nodes, clients, the HTTP API and the etcd API.
const REJECTING_PORTS: usize = 4;

/// How much each part of a node may have open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileShares {
    /// Not enforced: the log keeps all its segments open.
    pub log_segments: usize,
    /// Tables of fjall. Full: one is closed, and opened again for its next read.
    pub tables: usize,
    /// Files that the buffer keeps for ended versions. Full: the versions of the first one go into the engine.
    pub kept_files: usize,
    /// Connections from other nodes. The node opens as many to them.
    pub node_connections: usize,
    /// Connections of all ports for clients together.
    pub client_connections: usize,
    /// Connections over its limit that a port keeps, to reject their calls. As many again may be closing.
    pub rejected_connections: usize,
}

impl FileShares {
    /// The shares of a process that may have `limit` files open.
    pub fn of(limit: usize) -> FileShares {
        let part = (limit / PART).max(1);
        let kept_files = part.min(KEPT_FILES_MAX);
        let further_connections =
            part.saturating_sub(NODE_CONNECTIONS_USUAL) / (FILES_PER_NODE_CONNECTION + 1);
        let node_connections = part.min(NODE_CONNECTIONS_USUAL) + further_connections;
        let rejected_connections = (part / PART).clamp(1, REJECTED_CONNECTIONS_MAX);
        let log_segments = part - further_connections * FILES_PER_NODE_CONNECTION;
        let tables = part;
        let accepted = node_connections + REJECTING_PORTS * 2 * rejected_connections;
        let sockets = accepted * FILES_PER_CONNECTION + node_connections;
        let taken = OTHER_FILES.min(limit / 4) + log_segments + tables + kept_files + sockets;
        let client_connections = limit.saturating_sub(taken) / FILES_PER_CONNECTION;
        FileShares {
            log_segments,
            tables,
            kept_files,
            node_connections,
            client_connections,
            rejected_connections,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shares_fit_into_the_limit_and_a_high_limit_leaves_each_port_an_eighth() {
        for limit in (1_024..70_000).chain([524_288, 1 << 30, usize::MAX]) {
            let shares = FileShares::of(limit);
            let files = 256 + shares.log_segments + shares.tables + shares.kept_files;
            let accepted =
                shares.client_connections + shares.node_connections + 8 * shares.rejected_connections;
            assert!(files + 2 * accepted + shares.node_connections <= limit, "{limit}: {shares:?}");
            assert!(limit < 65_536 || shares.client_connections / 3 >= limit / 8, "{limit}: {shares:?}");
        }
        // The table in the manual.
        let rows = [1_024, 4_096, 65_536].map(FileShares::of);
        let rows =
            rows.map(|row| (row.client_connections, row.node_connections, row.tables, row.log_segments));
        assert_eq!(rows, [(160, 64, 64, 64), (1_024, 256, 256, 256), (25_996, 1_792, 4_096, 1_792)]);
    }
}
