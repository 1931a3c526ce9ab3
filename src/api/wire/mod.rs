//! Requests between nodes and clients, and their transport over gRPC.
//!
//! [`request`] defines the requests that a node answers. Clients, Raft and nodes send them only through the
//! trait [`Channel`](request::Channel), which the simulation replaces. [`channel`] implements it for gRPC.
//!
//! A node has three connections to each other node, so that no kind of traffic delays another:
//! - `bulk` for log entries of all groups ([`node_streams::appends`]) and forwarded requests ([`node_streams::forwards`]),
//! - `urgent` for votes, heartbeats and other short requests,
//! - `snapshot` for snapshots.
//!
//! A client sends its small requests through one stream to each node (`client_streams`).
//!
//! A write has an unknown outcome unless the receiver reports it or the request was never sent ([`status`]).
//! Messages between nodes carry a checksum ([`checked`]). Connections can use TLS ([`tls`]).

pub mod merge;
pub mod retry_hint;
pub mod request;
pub mod proto;
pub mod batch;
#[doc(hidden)]
pub mod etcd_json;
pub mod identity;
#[doc(hidden)]
pub mod convert;
#[doc(hidden)]
pub mod cursor;
pub mod status;
pub mod output;
pub mod codec;
pub mod checked;
mod sockets;
pub mod tls;
pub mod token;
pub mod http_client;
pub mod trace;
pub mod origin;
pub mod allowance;
pub mod connector;
mod client_connectors;
pub mod streams;
pub mod node_streams;
mod client_streams;
mod calls;
pub mod channel;
pub mod etcd_source;
#[doc(hidden)]
pub mod decode_any;
