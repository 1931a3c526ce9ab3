//! How a caller identifies itself. Pure.

use std::fmt;
use std::net::SocketAddr;

use crate::types::access::TokenHash;

/// Keeps the names of external certificates apart from those that the cluster's CA has issued.
pub const EXTERNAL_PREFIX: &str = "external:";
/// After [`EXTERNAL_PREFIX`], marks a name that matches only a DNS name of a certificate.
pub const DNS_PREFIX: &str = "DNS:";

/// What a call proves about its caller. The users and roles say what the caller may do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Credentials {
    /// The listener has no TLS, so every caller may do everything.
    Plaintext,
    /// A node, for a request of its own or one whose caller it has checked.
    Node,
    /// The certificate of a node. Its holder may do everything.
    NodeCertificate {
        /// As for other certificates.
        names: Vec<String>,
        /// The serial number, for the log.
        serial: String,
    },
    /// Any other certificate of the cluster's CA.
    Certificate {
        /// All names of the certificate; the first one is its name in the log.
        names: Vec<String>,
        /// The serial number, for the log.
        serial: String,
    },
    /// A certificate of a CA that also serves other programs. It has only the rights of the user that lists it.
    ExternalCertificate {
        /// The names that users can list after [`EXTERNAL_PREFIX`]. DNS names occur with and without [`DNS_PREFIX`].
        names: Vec<String>,
        /// The serial number, for the log.
        serial: String,
    },
    /// A token. It takes precedence over a certificate.
    Token(TokenHash),
    /// Nothing.
    Missing,
}

/// The caller of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// What it has proven.
    pub credentials: Credentials,
    /// Its address, for the log.
    pub address: Option<SocketAddr>,
}

impl Caller {
    /// A node, for a request of its own or one whose caller it has checked.
    pub const NODE: Caller = Caller { credentials: Credentials::Node, address: None };
}

impl fmt::Display for Credentials {
    /// For the log. Never contains a secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Credentials::Plaintext => f.write_str("plaintext"),
            Credentials::Node => f.write_str("node"),
            Credentials::NodeCertificate { names, serial } => {
                write!(f, "node certificate {} with serial number {serial}", first(names))
            }
            Credentials::Certificate { names, serial } => {
                write!(f, "certificate {} with serial number {serial}", first(names))
            }
            Credentials::ExternalCertificate { names, serial } => {
                write!(f, "external certificate {} with serial number {serial}", first(names))
            }
            Credentials::Token(hash) => write!(f, "token {hash}"),
            Credentials::Missing => f.write_str("none"),
        }
    }
}

fn first(names: &[String]) -> &str {
    names.first().map(String::as_str).unwrap_or_default()
}
