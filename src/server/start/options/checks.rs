//! The limits of the options, alone and together. Pure.

use core::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use quorate_api::wire::tls::directory::NodeTlsOptions;
use quorate_base::types::size::Bytes;

use crate::start::options::Options;
use crate::start::options::values::{check_address, human};

/// An invalid option, or a combination of options that is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key} = {value}: {reason}")]
pub struct OptionError {
    /// The option's key in the configuration file. The flag has dashes instead of underscores.
    pub key: &'static str,
    /// The rejected value.
    pub value: String,
    /// Why the value was rejected, and what to do.
    pub reason: String,
}

fn rejected<T>(key: &'static str, value: impl ToString, reason: impl Into<String>) -> Result<T, OptionError> {
    Err(OptionError { key, value: value.to_string(), reason: reason.into() })
}

impl Options {
    /// Checks all options.
    pub fn validate(&self) -> Result<(), OptionError> {
        check_name("name", &self.name)?;
        self.tls()?;
        for listed in &self.initial_cluster.0 {
            check_name("initial_cluster", &listed.name)?;
        }
        self.check_membership()?;
        self.check_addresses()?;
        self.check_times()?;
        self.check_sizes()
    }

    fn check_membership(&self) -> Result<(), OptionError> {
        let token = &self.initial_cluster_token;
        if token.is_empty() || token.len() > 255 {
            return rejected("initial_cluster_token", token, "must have 1 to 255 characters");
        }
        if self.auto_join && self.initial_cluster.0.is_empty() {
            return rejected("auto_join", true, "needs --initial-cluster, the nodes that form the cluster");
        }
        Ok(())
    }

    /// Checks what matters only to a node that belongs to no cluster yet.
    pub(crate) fn check_first_start(&self) -> Result<(), OptionError> {
        if self.auto_join && self.join.0.is_empty() {
            let reason = "a node without data also needs --join with the addresses of all nodes, or it could form a second \
                          cluster while they are down; if this node had data, check that the disk of --data-dir is mounted";
            return rejected("auto_join", true, reason);
        }
        Ok(())
    }

    /// Whether nodes on other machines can call this one.
    pub(crate) fn listens_beyond_loopback(&self) -> bool {
        !is_loopback(self.listen_node.ip())
    }

    /// `None`: the node has no TLS.
    pub(crate) fn tls(&self) -> Result<Option<NodeTlsOptions>, OptionError> {
        let needs_dir = "needs --tls-dir, which has the certificate of the node";
        let dir = match (&self.tls_dir, &self.tls_name, &self.external_tls_dir) {
            (Some(dir), ..) => dir.clone(),
            (None, Some(name), _) => return rejected("tls_name", name, needs_dir),
            (None, _, Some(dir)) => return rejected("external_tls_dir", dir.display(), needs_dir),
            (None, None, None) if self.require_users => return rejected("require_users", true, needs_dir),
            (None, None, None) if self.accept_certified => {
                return rejected("accept_certified", true, needs_dir);
            }
            (None, None, None) => return Ok(None),
        };
        if self.accept_certified && self.require_users {
            let reason = "--accept-certified and --require-users contradict each other; remove one of them";
            return rejected("accept_certified", true, reason);
        }

        let name = self
            .tls_name
            .as_ref()
            .map(|name| name.parse().or_else(|reason: String| rejected("tls_name", name, reason)));
        Ok(Some(NodeTlsOptions { dir, external_dir: self.external_tls_dir.clone(), name: name.transpose()? }))
    }

    fn check_addresses(&self) -> Result<(), OptionError> {
        if self.insecure && self.tls_dir.is_some() {
            return rejected(
                "insecure",
                true,
                "--insecure and --tls-dir contradict each other; remove one of them",
            );
        }
        let listens = [
            ("listen_client", Some(self.listen_client)),
            ("listen_node", Some(self.listen_node)),
            ("listen_http", Some(self.listen_http)),
            ("listen_api", self.listen_api),
            ("listen_etcd", self.listen_etcd),
        ];
        let listens = listens.into_iter().filter_map(|(key, address)| Some((key, address?)));
        let listens: Vec<_> = listens.collect();
        for (index, (key, address)) in listens.iter().copied().enumerate() {
            if !is_loopback(address.ip()) && !self.insecure && self.tls_dir.is_none() {
                return rejected(
                    key,
                    address,
                    "addresses other than loopback require --tls-dir, or --insecure in a trusted network: without TLS, everyone who can reach the port can read and write all data",
                );
            }
            let mut others = listens[..index].iter();
            let same = |(_, other): &&(_, SocketAddr)| address.port() != 0 && *other == address;
            if let Some((other, _)) = others.find(same) {
                return rejected(key, address, format!("{other} has the same address; choose another port"));
            }
        }
        if let Some(domain) = self.etcd_domain.as_ref().filter(|domain| !is_domain(domain)) {
            return rejected("etcd_domain", domain, "must be a domain name such as etcd.example.com");
        }
        if !is_etcd_version(&self.etcd_version) {
            return rejected(
                "etcd_version",
                &self.etcd_version,
                "must be a release of etcd 3, such as 3.6.5",
            );
        }
        let advertised = [
            ("advertise_client", "listen_client", &self.advertise_client, Some(self.client_address())),
            ("advertise_node", "listen_node", &self.advertise_node, Some(self.node_address())),
            ("advertise_etcd", "listen_etcd", &self.advertise_etcd, self.etcd_address()),
        ];
        for (key, listen, given, address) in advertised {
            let Some(address) = address else { continue };
            if let Err(reason) = check_address(&address) {
                return rejected(key, address, reason);
            }
            let unspecified = SocketAddr::from_str(&address);
            if given.is_none() && unspecified.is_ok_and(|address| address.ip().is_unspecified()) {
                return rejected(
                    listen,
                    address,
                    format!(
                        "this address is not reachable from other machines; set {key} to a reachable host:port"
                    ),
                );
            }
        }
        Ok(())
    }

    fn check_times(&self) -> Result<(), OptionError> {
        let millisecond = Duration::from_millis(1);
        let positive = [
            ("heartbeat_interval", self.heartbeat_interval),
            ("checkpoint_interval", self.checkpoint_interval),
            ("self_check_interval", self.self_check_interval),
            ("scrub_interval", self.scrub_interval),
        ];
        for (key, value) in positive {
            if value < millisecond {
                return rejected(key, human(value), "must be at least 1ms");
            }
        }
        let minimum = self.heartbeat_interval * 3;
        if self.election_timeout_min < minimum {
            return rejected(
                "election_timeout_min",
                human(self.election_timeout_min),
                format!(
                    "must be at least three heartbeats ({}), so that one late heartbeat does not start an election",
                    human(minimum)
                ),
            );
        }
        if self.election_timeout_max <= self.election_timeout_min {
            return rejected(
                "election_timeout_max",
                human(self.election_timeout_max),
                format!(
                    "must be greater than election_timeout_min ({}), so that followers do not start elections at the same time",
                    human(self.election_timeout_min)
                ),
            );
        }
        Ok(())
    }

    fn check_sizes(&self) -> Result<(), OptionError> {
        let minimums = [
            ("memory_bytes", self.memory_bytes, Bytes::mebi(1)),
            ("cache_bytes", self.cache_bytes, Bytes::mebi(1)),
            // The largest log entry is a request of 4 MiB with its header.
            ("log_segment_bytes", Some(self.log_segment_bytes), Bytes::mebi(8)),
            ("log_cache_bytes", Some(self.log_cache_bytes), Bytes::mebi(1)),
        ];
        for (key, value, minimum) in minimums {
            if let Some(value) = value.filter(|value| *value < minimum) {
                return rejected(key, value, format!("must be at least {minimum}"));
            }
        }
        if self.client_connections_max == 0 {
            return rejected("client_connections_max", 0, "must be at least 1");
        }
        if self.log_segment_bytes > Bytes::mebi(1024) {
            return rejected("log_segment_bytes", self.log_segment_bytes, "must be at most 1GiB");
        }
        Ok(())
    }
}

fn is_loopback(address: IpAddr) -> bool {
    address.to_canonical().is_loopback()
}

fn check_name(key: &'static str, name: &str) -> Result<(), OptionError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if name.is_empty() || name.len() > 63 || !name.chars().all(is_allowed) {
        return rejected(key, name, "must have 1 to 63 letters, digits, dots, underscores or dashes");
    }
    Ok(())
}

fn is_domain(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-';
    text.len() <= 253 && text.split('.').all(|part| !part.is_empty() && part.chars().all(is_allowed))
}

fn is_etcd_version(text: &str) -> bool {
    let is_number = |part: &str| part.parse::<u16>().is_ok_and(|number| number.to_string() == part);
    let numbers = text.strip_prefix("3.").and_then(|rest| rest.split_once('.'));
    numbers.is_some_and(|(minor, patch)| is_number(minor) && is_number(patch))
}
