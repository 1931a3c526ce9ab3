//! Quorate: a sharded key-value store with linearizable reads and writes, replicated with Raft.
//!
//! This page describes the architecture. Start here, then read the documentation of [`raft`], [`wal`] and
//! [`shard`].
//!
//! A *shard* is a range of keys. Each shard is replicated by its own Raft *group*, and a *replica* is one
//! node's copy of it. The *placement* group stores the members of the cluster, the shards, and where their
//! replicas are. A *node* is one process with one data directory. It has one write-ahead log and one storage
//! engine for all of its replicas. A new cluster has the placement group and one shard with all keys. Further
//! shards are created by splits.
//!
//! Node and replica ids are never reused, so a node with a wiped disk cannot vote under its former id. The README of the
//! repository has the guarantees for clients.
//!
//! # One put
//!
//! | component | action |
//! |---|---|
//! | [`client::Kv::put`] | creates the request id |
//! | [`client::Sender`] | selects a node and retries with the same id |
//! | [`wire::channel`] | sends it as a gRPC `Write`, in the stream `Kv.Requests` or as a separate call; other clients may call `Put` |
//! | [`server::ports`] | checks limits and converts the request, in `grpc/key_calls.rs` |
//! | [`server::handler`] | sets the time limit, and checks the caller's rights on the key |
//! | `server/keys/key_requests.rs` | finds the shard, forwards the request to its leader, and retries until the deadline; the receiver does not forward it again |
//! | [`node::replicas::proposer`] | assigns timestamps; combines waiting writes into one log entry |
//! | [`raft`] | replicates the entry to the followers |
//! | [`wal`] | syncs the entry, together with those of other groups; a majority commits it |
//! | [`shard::apply`], [`mvcc`] | compute the result and add the new version of the key |
//! | [`engine`] | adds the version and the applied position to [`engine::buffer`] in one atomic batch; the buffer later writes them to its files, and to sled or fjall when it needs the memory |
//!
//! The put is durable when its entry is committed. The leader answers after it has synced and applied the entry. A retry is
//! appended to the log again; `shard/apply_write.rs` finds its request id and returns the first result.
//!
//! All replicas apply the entry, and the result depends only on their state and the entry.
//!
//! Routes in clients and nodes are hints. The replica checks the key range, and after an error for an outdated route, the
//! node looks up the key again. For a linearizable read, [`node::replicas::barrier`] gets a position
//! from the leader, and the local replica responds when it has applied that position.
//!
//! The engine is flushed in the background ([`node::replicas::checkpoint`]). After a crash, the log restores
//! what was not flushed. Log entries are removed only after a flush that covers them.
//!
//! Clients of etcd are served by [`etcd`] and `server/etcd`, a layer over conditional writes in one shard.
//!
//! # One split
//!
//! | component | action |
//! |---|---|
//! | `cluster/placement/plan` | decides to split for size, load, or the boundary of a rule or keyspace |
//! | [`node::agent::stepper`] | starts the split on the leader of the shard; [`server::host`] does so for an administrator |
//! | [`node::changes::split`] | gets ids for the new shard and its replicas from placement |
//! | [`node::replicas::proposer`] | proposes one log entry with the expected epoch |
//! | [`shard::split`] | on every replica, rejects an outdated epoch or computes both parts |
//! | [`engine`] | stores both shards in one atomic batch; moves no keys |
//! | [`node::replicas::manager`], [`node::replicas::opener`] | start the new replica and an election |
//! | [`node::agent::reporter`] | reports each half from the node that leads it; placement's answers update the routes of all nodes |
//! | `client/sender/routing.rs` | sees a response from an unexpected shard and requests new routes; until then, nodes forward the requests |
//!
//! [`placement::operator`] describes how a replica is moved, and [`testkit::chaos`] how a chaos run gets its verdict.
//!
//! # Packages
//!
//! | package | modules | uses |
//! |---|---|---|
//! | `quorate-base` | [`types`], [`codec`], [`hlc`], [`telemetry`], [`mod@env`] | |
//! | `quorate-storage` | [`engine`], [`machine`], [`wal`], [`mvcc`], [`shard`] | base |
//! | `quorate-api` | [`error`], [`wire`], [`etcd`], [`standby_record`] | base |
//! | `quorate-client` | [`client`] | api |
//! | `quorate-cluster` | [`placement`], [`raft`], [`node`] | storage, api |
//! | `quorate-server` | [`server`] | cluster, client |
//! | `quorate-tools` | [`user_copy`], [`backup`], [`revert`], [`standby`], [`etcd_copy`], [`commands`] | client |
//! | `quorate-testkit` | [`testkit`] | client |
//! | `quorate` | [`cli`] | all |
//!
//! This is also the reading order. Inside a package, each module uses only the modules that `lib.rs` declares above
//! it. A file whose documentation contains the word *Pure* has no tasks, clocks, random numbers, files or sockets. Each
//! external library is used in one place: openraft in [`raft`], sled in `engine/sled.rs`, tonic in [`wire`]
//! and `server/ports`. `tests/quick/tidy.rs` checks these rules.

pub use quorate_api::{error, etcd, standby_record, wire};
pub use quorate_base::{codec, env, hlc, telemetry, types};
pub use quorate_client as client;
pub use quorate_cluster::{node, placement, raft};
pub use quorate_server as server;
pub use quorate_server::start::config;
pub use quorate_storage::{engine, machine, mvcc, shard, wal};
pub use quorate_testkit as testkit;
pub use quorate_tools::{backup, commands, etcd_copy, revert, standby, user_copy};

pub mod cli;
