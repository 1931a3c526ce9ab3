//! Labels of metrics and their values. Pure.

macro_rules! label {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)+
        }

        impl $name {
            pub(super) const ALL: &'static [$name] = &[$($name::$variant,)+];

            /// The value of the label.
            pub fn as_str(self) -> &'static str {
                match self {
                    $($name::$variant => $text,)+
                }
            }
        }
    };
}

label!(
    /// Kind of request.
    RequestKind {
        /// Read one key.
        Get = "get",
        /// Read several keys.
        BatchGet = "batch_get",
        /// Read a page of a range.
        Scan = "scan",
        /// Write a few small keys.
        Write = "write",
        /// Write many keys or a large value. Such a write waits while small ones pass.
        LargeWrite = "large_write",
        /// Delete a range.
        DeleteRange = "delete_range",
        /// Read keys through the etcd API.
        EtcdRange = "etcd_range",
        /// Store a key through the etcd API.
        EtcdPut = "etcd_put",
        /// Delete keys through the etcd API.
        EtcdDeleteRange = "etcd_delete_range",
        /// A transaction of the etcd API.
        EtcdTxn = "etcd_txn",
        /// A compaction of the etcd API.
        EtcdCompact = "etcd_compact",
        /// Grant, renew, revoke or read a lease of the etcd API.
        EtcdLease = "etcd_lease",
        /// Status and administrative requests, and calls that were refused before their request was read.
        Control = "control",
        /// Raft messages outside of streams.
        Raft = "raft",
    }
);

label!(
    /// Result of a request.
    Outcome {
        /// Successful.
        Done = "done",
        /// Rejected: invalid, or a limit was exceeded.
        Invalid = "invalid",
        /// Rejected: another node or shard is responsible.
        Elsewhere = "elsewhere",
        /// Rejected: the caller is not known, or has no right.
        Denied = "denied",
        /// No leader, no quorum, or the node is starting.
        Unavailable = "unavailable",
        /// Rejected: a queue is full.
        Overloaded = "overloaded",
        /// Rejected: the disk is full.
        NoSpace = "no_space",
        /// The deadline passed. Nothing was changed.
        Timeout = "timeout",
        /// The write may have been applied.
        Unknown = "unknown",
        /// An internal error.
        Internal = "internal",
    }
);

label!(
    /// Result of a proposal.
    ProposalOutcome {
        /// Committed and applied.
        Applied = "applied",
        /// Rejected before it was added to the log.
        Refused = "refused",
        /// The deadline passed, or the leader lost its leadership.
        Unknown = "unknown",
    }
);

label!(
    /// Direction of a snapshot.
    SnapshotWay {
        /// Sent to another replica.
        Sent = "sent",
        /// Installed in a replica of this node.
        Installed = "installed",
    }
);

label!(
    /// The queues with limited length.
    Queue {
        /// Appends that wait for the writer of the log.
        LogAppends = "log_appends",
        /// Writes that wait to be proposed, of all groups.
        Writes = "writes",
        /// Entries that were proposed and not applied yet, of all groups.
        Proposals = "proposals",
        /// Client requests in progress.
        Requests = "requests",
        /// Messages to other nodes, on all connections.
        Messages = "messages",
    }
);

label!(
    /// The ports of a node.
    Port {
        /// The port for clients.
        Clients = "clients",
        /// The port for other nodes.
        Nodes = "nodes",
        /// The HTTP port.
        Http = "http",
        /// The port of the etcd API.
        Etcd = "etcd",
        /// The port of the HTTP API.
        Api = "api",
    }
);
