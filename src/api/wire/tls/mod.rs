//! TLS for all connections, with the certificates of a `--tls-dir`.
//!
//! All certificates come from the cluster's certificate authority (CA). Those with the DNS name
//! [`NODE_NAME`](certificate::NODE_NAME) are *node certificates*. Clients and nodes ask for that name whatever
//! address they connect to, so port forwarding and changed addresses work. Only holders of node certificates can
//! connect to the port for nodes. On the other ports, certificates of clients are optional, and each call is
//! checked.
//!
//! A certificate is *external* if its CA also serves other programs. It has only the rights of the user that lists it. A node
//! can have a second directory for these, and shows its certificate to clients that do not ask for the name of nodes. Or it is given
//! another name for nodes: then all certificates without that name are external.
//!
//! Sessions are never resumed, because rustls would accept the earlier certificate without checking it again.

pub mod pem;
pub mod certificate;
mod chain;
mod separation;
pub mod name;
pub mod files;
mod failure;
mod refusals;
pub(super) mod configs;
mod node_configs;
pub mod stream;
pub mod clients;
pub mod directory;
pub mod accept;
pub mod connect;
pub mod other_server;
