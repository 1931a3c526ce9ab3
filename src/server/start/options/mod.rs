//! The options of a node, with their defaults. Pure.
//!
//! Each option is a flag (`--data-dir`), an environment variable (`QUORATE_DATA_DIR`) and a key in the
//! configuration file (`data_dir`). Durations are written as `300ms`, `5s` or `10min`, sizes as `64MiB` or as
//! a number of bytes.

mod values;
mod checks;

use core::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use quorate_base::types::command::command_with;
use quorate_base::types::node::Role;
use quorate_base::types::size::Bytes;
use quorate_cluster::node::members::formation_driver::DEFAULT_TOKEN;
use quorate_storage::engine::disk::EngineKind;

use crate::access::writes::AuditedPrefixes;
use crate::ports::CLIENT_CONNECTIONS_MAX;
use crate::start::options::values::{as_role, human_duration};

pub use checks::OptionError;
pub use values::{Addresses, HostNames, InitialCluster, LabelList, LogFormat};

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
        initial_cluster_token: String = DEFAULT_TOKEN.into(), "TOKEN";

        /// Join an existing cluster through these node addresses: host:7401,host:7401. Without --auto-join,
        /// --initial-cluster is then only used to find nodes
        join: Addresses = Addresses::default(), "ADDRESSES";

        /// Let a node without data join the cluster with its token, if a node of --initial-cluster or --join has one.
        /// Otherwise the listed nodes form it, once every address of --join answers. A removed node moves its data to a
        /// subdirectory and joins as a new node. Needs --join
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

        /// Address and port for keys over HTTP and the page /browse/, usually with port 7404 [default: the API is off]
        listen_api: Option<SocketAddr> = None, "IP:PORT";

        /// Wait without a time limit until the machine has each listen address and its port is free [default: wait up to
        /// a minute for an address, and not for a port]
        wait_for_addresses: bool = false, "BOOL";

        /// Host names that requests to the console and to --listen-api may use without TLS, besides localhost, IP
        /// addresses and the names that the node advertises: kv.example.com,n1. Other names are refused, so that no
        /// website can read data through its own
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

        /// DNS name of node certificates, if the CA of --tls-dir also serves other programs. Every certificate with this name
        /// may do everything; all others are external, and need a user
        tls_name: Option<String> = None, "NAME";

        /// Show tls.crt of this directory to clients that do not ask for the name of nodes. With ca.crt, also accept its
        /// client certificates, as external ones, which need a user
        external_tls_dir: Option<PathBuf> = None, "DIR";

        /// Let a new cluster refuse certificates without a user from its first request on, instead of from its first
        /// user on. Give it to all initial nodes. It does not change a cluster that exists
        require_users: bool = false, "BOOL";

        /// Keep accepting certificates without a user, with all keys, although the cluster has users. It holds while any
        /// node has this option, and does not open a cluster that refuses them already
        accept_certified: bool = false, "BOOL";

        /// Allow listen addresses other than loopback without TLS, although everyone can then read and write
        insecure: bool = false, "BOOL";
    }

    "Storage" {
        /// Storage engine: sled, or fjall for nodes with much data. The start converts a data directory that has the
        /// other one, and needs disk space for both [default: the one that the directory has; sled for a new one]
        engine: Option<EngineKind> = None, "ENGINE";

        /// Copy the storage engine at the start, to return unused disk space. With fjall, this also compresses the data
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

        /// Memory into which the node fits its caches and its budgets for requests and answers. For a limit that the node cannot
        /// see, or a machine that it shares. A lower limit of its container still applies [default: that limit, if any]
        memory_bytes: Option<Bytes> = None, "SIZE";

        /// Cache of the storage engine. sled uses about 2.6 times as much memory, and twice that during a rewrite. Raise it
        /// if frequently used data does not fit [default: 1/16 of the memory limit; without a limit, 1/32 of the
        /// machine's memory, from 64MiB to 1GiB]
        cache_bytes: Option<Bytes> = None, "SIZE";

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

        /// Maximum rate at which a node reads stored data to compare replicas; 0 turns this comparison off [default:
        /// 4MiB for every two cores, at most 32MiB]
        scrub_bytes_per_second: Option<Bytes> = None, "SIZE";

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
        /// snapshot. A shard above 64 MiB keeps more while a replica is behind
        log_entries_kept: u64 = 10_000, "COUNT";
    }
}

fn loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

impl Options {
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

    /// The host names that requests to the console and the HTTP API may use without TLS.
    pub fn host_names(&self) -> Vec<String> {
        let advertised = [Some(self.client_address()), Some(self.node_address()), self.etcd_address()];
        let hosts = advertised.iter().flatten().filter_map(|address| address.rsplit_once(':'));
        hosts.map(|(host, _port)| host.to_owned()).chain(self.allowed_hosts.0.clone()).collect()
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
}
