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
//! # Requests
//!
//! `docs/internals.md` follows a put and a get through the code, and explains timestamps, floors and holds. The main stations are
//! [`client::Sender`], [`server::handler`], `cluster/node/replicas/proposer.rs`, [`raft`], [`wal`], [`shard::apply`] and [`engine`].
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
//! | `cluster/node/replicas/proposer.rs` | proposes one log entry with the expected epoch |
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
//! it. A file whose documentation contains the word *Pure* has no tasks, clocks, random numbers, files or sockets. The
//! main libraries are each used in one place: openraft in [`raft`], sled in `engine/sled.rs`, tonic in [`wire`]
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
