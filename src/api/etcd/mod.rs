//! The etcd v3 API as a layer over conditional writes in one shard. This module has the decisions; `server/etcd`
//! acts on them. Pure.
//!
//! Every change of the keyspace has a **revision**: a number that rises by one. One revision is one native write. It
//! contains the new records and a list of the changed keys under the revision's number, so the history of the
//! keyspace is complete: a revision that was acknowledged exists, and there are no gaps.
//!
//! A cluster can have many such keyspaces, which have nothing in common: no keys, revisions, leases or watches.
//!
//! | file | content |
//! |---|---|
//! | [`names`] | stored keys and records |
//! | [`check`] | requests that are refused before they are evaluated |
//! | [`overlay`] | writes in flight on top of the applied state |
//! | [`txn`] | evaluates a request on a view of the state |
//! | [`range`] | filters, order and limit of a read |
//! | [`leases`] | grants and revokes, and when a lease ends |
//! | [`command`] | evaluates any request that is ordered by the writer |
//! | [`rights`] | the rights that a request needs |
//! | [`watch`] | one watch and its responses |
//! | [`election`] | locks and elections |
//! | [`native`] | keeps native writes out of the keyspaces |
//!
//! One task, the writer on the node that leads the shard, evaluates all changes of a keyspace one after the other. Each
//! write has two conditions: the writer is still the one that last took the **token** (`f`), and the revision before
//! exists. So a write is applied only to the very state on which it was evaluated, whatever happens to nodes and leaders.

pub mod names;
pub mod check;
pub mod overlay;
pub mod range;
pub mod txn;
pub mod leases;
pub mod command;
pub mod rights;
pub mod watch;
pub mod election;
pub mod native;
