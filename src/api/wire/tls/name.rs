//! The DNS name for which the certificates of nodes are verified. Pure.

use std::fmt;
use std::str::FromStr;

use rustls::pki_types::{DnsName, ServerName};

use crate::wire::tls::certificate::NODE_NAME;

/// A DNS name in lower case. The default is [`NODE_NAME`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsName(DnsName<'static>);

impl TlsName {
    pub fn as_str(&self) -> &str {
        self.0.as_ref()
    }

    pub(super) fn server_name(&self) -> ServerName<'static> {
        ServerName::DnsName(self.0.clone())
    }
}

impl Default for TlsName {
    fn default() -> TlsName {
        NODE_NAME.parse().expect("it is a valid DNS name")
    }
}

impl FromStr for TlsName {
    type Err = String;

    fn from_str(text: &str) -> Result<TlsName, String> {
        // Neither certificates nor handshakes have the final dot.
        let name = DnsName::try_from(text.trim_end_matches('.').to_ascii_lowercase());
        name.map(TlsName).map_err(|_| "must be a DNS name such as kv.example.com, without a wildcard or a port, and not an IP address".to_owned())
    }
}

impl fmt::Display for TlsName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dns_names_are_accepted() {
        assert_eq!("KV.example.com.".parse::<TlsName>().unwrap().as_str(), "kv.example.com");
        for text in ["", "*.example.com", "kv.example.com:7400", "10.0.0.1", "::1", "https://kv"] {
            assert!(text.parse::<TlsName>().is_err(), "{text}");
        }
    }
}
