//! The options of a node, with their limits and defaults. Pure.
//!
//! Each option is a flag (`--data-dir`), an environment variable (`QUORATE_DATA_DIR`) and a key in the
//! configuration file (`data_dir`). Durations are written as `300ms`, `5s` or `10min`, sizes as `64MiB` or as
//! a number of bytes.

use core::net::{IpAddr, SocketAddr};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use quorate_base::types::command::command_with;
use quorate_base::types::node::Role;
use quorate_base::types::rule::{Label, Labels};
use quorate_base::types::size::Bytes;
use quorate_cluster::node::members::initial_nodes::ListedNode;
use quorate_storage::engine::disk::EngineKind;

use crate::access::writes::AuditedPrefixes;
use crate::ports::CLIENT_CONNECTIONS_MAX;

/// The declaration of an option, for its flag.
#[derive(Debug, Clone, Copy)]
pub struct Declaration {
    /// The key in the configuration file. The flag has dashes instead of underscores.
    pub key: &'static str,
    /// The lines of its description. A default that is described in words comes last.
    pub description: &'static [&'static str],
    /// What its value is called in the help text.
    pub value: &'static str,
    /// The part of the help text.
    pub heading: &'static str,
}

/// Declares each option once: description, key, type, default, and the name of its value in the help text.
macro_rules! options {
    ($($heading:literal {
        $(
            $(#[doc = $line:literal])+
            $(#[serde($($serde:tt)+)])?
            $key:ident: $type:ty = $default:expr, $value:literal;
        )+
    })+) => {
        /// The options of a node. The defaults start a single node that is reachable only from its own machine.
        #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct Options {
            $($(
                $(#[doc = $line])+
                $(#[serde($($serde)+)])?
                pub $key: $type,
            )+)+
        }

        impl Default for Options {
            fn default() -> Options {
                Options { $($($key: $default,)+)+ }
            }
        }

        /// All options.
        pub const DECLARATIONS: &[Declaration] = &[
            $($(Declaration {
                key: stringify!($key),
                description: &[$($line),+],
                value: $value,
                heading: $heading,
            },)+)+
        ];
    };
}

options! {
    "General" {
        /// Name of this node in the cluster: 1 to 63 letters, digits, dots, underscores and dashes. Cannot change
        /// after the first start
        name: String = "n1".into(), "NAME";

        /// Directory for the node's data
        data_dir: PathBuf = "quorate-data".into(), "DIR";

        /// Log filter: error, warn, info, debug or trace, also per module as in info,quorate::raft=debug. openraft
        /// logs warnings and errors for attempts to reach a node that is down or paused
        log: String = "info,openraft=off".into(), "FILTER";

        /// Log format: text, json, or auto for text on a terminal and JSON otherwise
        log_format: LogFormat = LogFormat::Auto, "FORMAT";

        /// Log requests for keys that take at least this long, without the keys; 0s: none
        #[serde(with = "human_duration")]
        log_slow_requests: Duration = Duration::ZERO, "DURATION";

        /// Log the writes of this node's clients to keys with these prefixes, with user and version but without values:
        /// orders/,config/, or * for all keys [default: none]
        audit_writes: AuditedPrefixes = AuditedPrefixes::default(), "PREFIXES";

        /// Send traces of requests to this collector, with OTLP over HTTP, such as `http://collector:4318` [default:
        /// the collector in `OTEL_EXPORTER_OTLP_ENDPOINT`, or none]
        traces: Option<String> = None, "URL";

        /// Trace one in this many requests whose clients have no trace of their own; 0: none
        traces_one_in: usize = 1_000, "COUNT";
    }

    "Cluster" {
        /// The nodes that form a new cluster, this one included, with their node addresses, the same list on each:
        /// n1=host:7401,n2=host:7401. Later starts use the list only to find the other nodes [default: only this node]
        initial_cluster: InitialCluster = InitialCluster::default(), "LIST";

        /// Distinguishes clusters with the same --initial-cluster; the same on each node
        initial_cluster_token: String = "quorate".into(), "TOKEN";

        /// Join an existing cluster through these node addresses: host:7401,host:7401. Without --auto-join,
        /// --initial-cluster is then only used to find nodes
        join: Addresses = Addresses::default(), "ADDRESSES";

        /// Let a node without data join the cluster with its token, if a node of --initial-cluster or --join has one.
        /// Otherwise the listed nodes form it, once every address of --join answers. A removed node moves its data to a
        /// subdirectory and joins as a new node
        auto_join: bool = false, "BOOL";

        /// Labels of the node for placement rules, such as its zone: zone=a,disk=ssd. A label without a value is ignored.
        /// May change at each start
        labels: LabelList = LabelList::default(), "NAME=VALUE,..";

        /// Role of the node: data (holds shards), placement (only decides where shards are) or both. May change at
        /// each start; replicas move accordingly
        #[serde(with = "as_role")]
        role: Role = Role::Both, "ROLE";
    }

    "Network" {
        /// Address and port for clients
        listen_client: SocketAddr = loopback(7400), "IP:PORT";

        /// Address and port for other nodes
        listen_node: SocketAddr = loopback(7401), "IP:PORT";

        /// Address and port for HTTP: /console/, /livez, /readyz and /metrics
        listen_http: SocketAddr = loopback(7402), "IP:PORT";

        /// Address and port for keys over HTTP with JSON, usually with port 7404 [default: the API is off]
        listen_api: Option<SocketAddr> = None, "IP:PORT";

        /// Wait without a time limit until the machine has each listen address and its port is free [default: wait up to
        /// a minute for an address, and not for a port]
        wait_for_addresses: bool = false, "BOOL";

        /// Host names that requests to the console and to --listen-api may use without TLS, besides localhost and IP
        /// addresses: kv.example.com,n1. Other names are refused, so that no website can read data through its own
        /// [default: none on loopback, all on other addresses]
        allowed_hosts: HostNames = HostNames::default(), "NAMES";

        /// Address that clients use, if it differs from --listen-client, for example behind NAT or in a container.
        /// It may change at each start [default: --listen-client]
        advertise_client: Option<String> = None, "HOST:PORT";

        /// Address that other nodes use, if it differs from --listen-node. It may change at each start [default: its
        /// entry in --initial-cluster, else --listen-node]
        advertise_node: Option<String> = None, "HOST:PORT";

        /// Address and port for the etcd v3 API, usually with port 2379 [default: the API is off]
        listen_etcd: Option<SocketAddr> = None, "IP:PORT";

        /// Address at which clients reach the etcd API of this node [default: --listen-etcd]
        advertise_etcd: Option<String> = None, "HOST:PORT";

        /// Domain below which etcd clients choose their keyspace by host name: with etcd.example.com, clients of
        /// acme.etcd.example.com use the keyspace acme [default: all use the keyspace etcd]
        etcd_domain: Option<String> = None, "DOMAIN";

        /// Release of etcd that the etcd API reports, for clients such as kubeadm that require a newer one. It changes
        /// nothing else
        etcd_version: String = "3.5.24".into(), "VERSION";

        /// Use TLS on all ports, with tls.crt, tls.key and ca.crt in this directory; see `quorate cert`. The files are
        /// read again when they change
        tls_dir: Option<PathBuf> = None, "DIR";

        /// Allow listen addresses other than loopback without TLS, although everyone can then read and write
        insecure: bool = false, "BOOL";
    }

    "Storage" {
        /// Storage engine: sled, or fjall for nodes with much data. The start converts a data directory that has the
        /// other one, and needs disk space for both [default: the one that the directory has; sled for a new one]
        engine: Option<EngineKind> = None, "ENGINE";

        /// Copy the storage engine at the start, to return the disk space of deleted keys. Only sled needs this
        rewrite_engine: bool = false, "BOOL";
    }

    "Tuning" {
        /// Time limit for finishing requests when the node stops
        #[serde(with = "human_duration")]
        drain_timeout: Duration = Duration::from_secs(10), "DURATION";

        /// Before it stops, the node reports that it is not ready and continues to serve for this time, so that load
        /// balancers notice
        #[serde(with = "human_duration")]
        shutdown_delay: Duration = Duration::ZERO, "DURATION";

        /// Maximum number of client connections; further ones are refused
        client_connections_max: usize = CLIENT_CONNECTIONS_MAX, "COUNT";

        /// Cache of the storage engine. sled uses about 2.6 times as much memory, and keys that change often use three
        /// quarters as much. Raise it if frequently used data does not fit. The default shrinks with a memory limit
        /// below 1 GiB
        cache_bytes: Bytes = Bytes::mebi(64), "SIZE";

        /// Refuse puts when less disk space than this is free. Half of it is reserved in a file, so that deletes still
        /// work when other programs fill the disk
        free_space_reserve_bytes: Bytes = Bytes::mebi(256), "SIZE";

        /// Interval between heartbeats of a leader; at least twice the round-trip time between nodes. A node with the label
        /// `region` adapts this and the election timeouts to its round trips, unless one of them is changed
        #[serde(with = "human_duration")]
        heartbeat_interval: Duration = Duration::from_millis(100), "DURATION";

        /// Minimum time without a heartbeat before an election; at least 3 heartbeat intervals
        #[serde(with = "human_duration")]
        election_timeout_min: Duration = Duration::from_millis(300), "DURATION";

        /// Maximum time without a heartbeat before an election
        #[serde(with = "human_duration")]
        election_timeout_max: Duration = Duration::from_millis(450), "DURATION";

        /// Maximum time between two checkpoints of the storage engine. A longer interval writes less and makes
        /// restarts slower
        #[serde(with = "human_duration")]
        checkpoint_interval: Duration = Duration::from_secs(5), "DURATION";

        /// Interval at which the replicas of a shard compare their applied log entries
        #[serde(with = "human_duration")]
        self_check_interval: Duration = Duration::from_secs(10), "DURATION";

        /// Maximum rate at which a node reads stored data to compare replicas; 0 turns this comparison off
        scrub_bytes_per_second: Bytes = Bytes::mebi(4), "SIZE";

        /// Minimum interval between two comparisons of all stored data
        #[serde(with = "human_duration")]
        scrub_interval: Duration = Duration::from_secs(3_600), "DURATION";

        /// Size of a log segment, 8MiB to 1GiB
        log_segment_bytes: Bytes = Bytes::mebi(32), "SIZE";

        /// Number of preallocated log segments
        log_spare_segments: u32 = 2, "COUNT";

        /// Memory for recent log entries of all groups together. The default shrinks with a memory limit below 1 GiB
        log_cache_bytes: Bytes = Bytes::mebi(64), "SIZE";

        /// Log entries that each group keeps behind a checkpoint, so that followers that were briefly down need no
        /// snapshot
        log_entries_kept: u64 = 10_000, "COUNT";
    }
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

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
        for listed in &self.initial_cluster.0 {
            check_name("initial_cluster", &listed.name)?;
        }
        self.check_membership()?;
        self.check_addresses()?;
        self.check_times()?;
        self.check_sizes()
    }

    /// The `host:port` at which clients reach this node.
    pub fn client_address(&self) -> String {
        let given = self.advertise_client.clone();
        given.unwrap_or_else(|| self.listen_client.to_string())
    }

    /// The `host:port` at which other nodes reach this node.
    pub fn node_address(&self) -> String {
        let listed = self.initial_cluster.address_of(&self.name);
        let given = self.advertise_node.as_deref().or(listed);
        given.map_or_else(|| self.listen_node.to_string(), str::to_owned)
    }

    /// The `host:port` at which clients reach the etcd API of this node; `None` if it is off.
    pub fn etcd_address(&self) -> Option<String> {
        let listen = self.listen_etcd?.to_string();
        Some(self.advertise_etcd.clone().unwrap_or(listen))
    }

    /// The URL at which clients reach the etcd API of this node; `None` if it is off.
    pub fn etcd_url(&self) -> Option<String> {
        let scheme = if self.tls_dir.is_some() { "https" } else { "http" };
        Some(format!("{scheme}://{}", self.etcd_address()?))
    }

    /// The command that starts this node with these options, without the options that select the cluster.
    pub fn command(&self) -> String {
        let tree = |options: &Options| {
            let tree = serde_json::to_value(options).expect("options are a table of plain values");
            tree.as_object().cloned().unwrap_or_default()
        };
        let defaults = tree(&Options::default());
        let given = tree(self).into_iter().filter(|(key, value)| {
            let is_default = defaults.get(key) == Some(value);
            !is_default
                && !["initial_cluster", "initial_cluster_token", "join", "auto_join"].contains(&key.as_str())
        });
        given.fold("quorate serve".to_owned(), |command, (key, value)| {
            let flag = key.replace('_', "-");
            match value {
                // The options of this kind are off by default.
                serde_json::Value::Bool(_) => format!("{command} --{flag}"),
                serde_json::Value::String(text) => command_with(&command, &[(&flag, text)]),
                number => command_with(&command, &[(&flag, number.to_string())]),
            }
        })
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
            ("cache_bytes", self.cache_bytes, Bytes::mebi(1)),
            // The largest log entry is a request of 4 MiB with its header.
            ("log_segment_bytes", self.log_segment_bytes, Bytes::mebi(8)),
            ("log_cache_bytes", self.log_cache_bytes, Bytes::mebi(1)),
        ];
        for (key, value, minimum) in minimums {
            if value < minimum {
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

/// Checks the form `host:port`. Port 0 means that the operating system chooses a port.
fn check_address(address: &str) -> Result<(), String> {
    let Some((host, port)) = address.rsplit_once(':') else {
        return Err(format!("{address:?} is not host:port"));
    };
    if host.is_empty() || host.contains(['/', '=', ',', ' ']) {
        return Err(format!("{address:?} has no valid host"));
    }
    match port.parse::<u16>() {
        Ok(_) => Ok(()),
        Err(_) => Err(format!("{port:?} is not a port number")),
    }
}

/// The value of `initial_cluster`: `n1=host:7401,n2=host:7401`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InitialCluster(pub Vec<ListedNode>);

impl InitialCluster {
    /// The address listed for a name.
    pub fn address_of(&self, name: &str) -> Option<&str> {
        let mut entries = self.0.iter();
        let entry = entries.find(|entry| entry.name == name)?;
        Some(&entry.address)
    }
}

impl FromStr for InitialCluster {
    type Err = String;

    fn from_str(text: &str) -> Result<InitialCluster, String> {
        let entries = non_empty_parts(text).map(|part| {
            let (name, address) =
                part.split_once('=').ok_or_else(|| format!("{part:?} is not name=host:port"))?;
            check_address(address)?;
            Ok(ListedNode { name: name.to_owned(), address: address.to_owned() })
        });
        let listed: Vec<ListedNode> = entries.collect::<Result<_, String>>()?;
        for (index, entry) in listed.iter().enumerate() {
            let duplicate = listed[..index]
                .iter()
                .find(|other| other.name == entry.name || other.address == entry.address);
            if let Some(other) = duplicate {
                return Err(format!("{entry} repeats a name or address of {other}"));
            }
        }
        Ok(InitialCluster(listed))
    }
}

impl fmt::Display for InitialCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        f.write_str(&entries.join(","))
    }
}

/// Addresses, separated by commas: `host:7401,host:7401`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Addresses(pub Vec<String>);

impl FromStr for Addresses {
    type Err = String;

    fn from_str(text: &str) -> Result<Addresses, String> {
        let addresses = non_empty_parts(text).map(|part| {
            check_address(part)?;
            Ok(part.to_owned())
        });
        Ok(Addresses(addresses.collect::<Result<_, String>>()?))
    }
}

impl fmt::Display for Addresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(","))
    }
}

/// Host names, separated by commas: `kv.example.com,n1`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostNames(pub Vec<String>);

impl FromStr for HostNames {
    type Err = String;

    fn from_str(text: &str) -> Result<HostNames, String> {
        // The names of containers and of nginx's upstreams can have underscores.
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        match non_empty_parts(text).find(|name| !name.chars().all(is_allowed)) {
            Some(name) => {
                Err(format!("{name:?} is not a host name such as kv.example.com, without a port or wildcard"))
            }
            None => Ok(HostNames(non_empty_parts(text).map(str::to_owned).collect())),
        }
    }
}

impl fmt::Display for HostNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(","))
    }
}

/// The labels of a node: `zone=a,disk=ssd`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LabelList(pub Labels);

impl FromStr for LabelList {
    type Err = String;

    fn from_str(text: &str) -> Result<LabelList, String> {
        let mut labels = Labels::new();
        // A value can come from a variable that is empty on some machines.
        let has_no_value = |part: &str| part.split_once('=').is_some_and(|(_, value)| value.is_empty());
        for part in non_empty_parts(text).filter(|part| !has_no_value(part)) {
            let label: Label = part.parse()?;
            if labels.insert(label.name.clone(), label.value).is_some() {
                return Err(format!("{} is given twice", label.name));
            }
        }
        Ok(LabelList(labels))
    }
}

impl fmt::Display for LabelList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels = self.0.iter().map(|(name, value)| format!("{name}={value}"));
        f.write_str(&labels.collect::<Vec<_>>().join(","))
    }
}

fn non_empty_parts(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty())
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Text on a terminal, JSON otherwise.
    #[default]
    Auto,
    /// Text for people.
    Text,
    /// One JSON object per line.
    Json,
}

impl FromStr for LogFormat {
    type Err = String;

    fn from_str(text: &str) -> Result<LogFormat, String> {
        match text {
            "auto" => Ok(LogFormat::Auto),
            "text" => Ok(LogFormat::Text),
            "json" => Ok(LogFormat::Json),
            other => Err(format!("{other:?} is not auto, text or json")),
        }
    }
}

macro_rules! as_text {
    ($name:ident) => {
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<$name, D::Error> {
                let text = String::deserialize(deserializer)?;
                text.parse().map_err(D::Error::custom)
            }
        }
    };
}

as_text!(InitialCluster);
as_text!(Addresses);
as_text!(AuditedPrefixes);
as_text!(HostNames);
as_text!(LabelList);

fn human(duration: Duration) -> String {
    humantime::format_duration(duration).to_string()
}

/// Writes the role as text. Elsewhere it is stored as a number.
mod as_role {
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};

    use quorate_base::types::node::Role;

    pub(crate) fn serialize<S: Serializer>(role: &Role, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(role)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Role, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(D::Error::custom)
    }
}

mod human_duration {
    //! Durations as text: `300ms`, `5s`, `10min`.

    use super::*;

    pub(crate) fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&human(*duration))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        let text = String::deserialize(deserializer)?;
        humantime::parse_duration(&text).map_err(|error| {
            D::Error::custom(format!("{text:?} is not a duration such as 300ms, 5s or 10min: {error}"))
        })
    }
}
