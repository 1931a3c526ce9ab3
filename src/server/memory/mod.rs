//! Keeps a node within its memory, whatever its clients do.
//!
//! What a client can make a node hold is taken from a budget. `start/sizes.rs` fits the budgets and the caches into the limit.
//!
//! - A **request** takes its length before it is read from the socket, or is refused (`ports/request_budget.rs`). A write counts
//!   until it has left its queue, also if its caller is gone (`abandoned.rs`).
//! - A **read** takes the length of its answer before it returns. Without room, it drops the answer, waits, and reads again
//!   (`room.rs`).
//! - An **answer** that exists counts until the socket has taken it, even if that exceeds the budget. Each holder counts it in
//!   the same step in which it receives it: a watch, a stream of requests, and at last the body of the response ([`readers`]).
//!
//! No reader starves the others. Small answers have their own part of the budget. So have the answers to other nodes, which
//! therefore never wait for a request that this node has forwarded. While reads wait, the connections that take nothing are closed.

pub mod budget;
pub(crate) mod abandoned;
pub mod readers;
pub mod budgets;
pub(crate) mod answer_sizes;
pub(crate) mod room;
