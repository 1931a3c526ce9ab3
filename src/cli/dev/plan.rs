//! The names, ports, certificates and options of the nodes.

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use quorate_base::env::files::{DiskFiles, Files};
use quorate_base::types::command::command_with;
use quorate_tools::commands::common::failure::Failure;
use quorate_tools::commands::security::cert::authority::Holder;
use quorate_tools::commands::security::cert::now_s;
use quorate_tools::commands::security::cert::store::Store;

use super::Args;
use crate::cli::shared_memory;

/// Client port of the first node.
const BASE_PORT: u16 = 7_400;
/// The usual port of etcd.
const ETCD_PORT: u16 = 2_379;
pub(super) const NODES_DEFAULT: u16 = 3;
pub(super) const PORTS_PER_NODE: usize = 5;
/// With the defaults, a node would fill about 350 MiB of the disk at its start.
const TEMPORARY_FLAGS: [&str; 3] =
    ["--log-segment-bytes=8MiB", "--log-spare-segments=1", "--free-space-reserve-bytes=2MiB"];

/// The layout of the cluster. Stored with its data, because the data contains the addresses of the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Plan {
    #[serde(skip)]
    pub(super) dir: PathBuf,
    pub(super) nodes: u16,
    base_port: u16,
    #[serde(default)]
    pub(super) tls: bool,
    /// Nodes whose port for the etcd API is free.
    #[serde(skip)]
    pub(super) etcd: Vec<u16>,
    /// The same for the HTTP API.
    #[serde(skip)]
    pub(super) api: Vec<u16>,
    #[serde(skip)]
    etcd_domain: String,
    /// Not stored: without the option, a node keeps the engine of its directory.
    #[serde(skip)]
    engine: Option<String>,
    /// Only in a temporary cluster: the addresses of each node, in the order of [`Port`]. They replace `base_port`.
    #[serde(skip)]
    temporary_addresses: Option<Vec<SocketAddr>>,
}

/// The name of the certificate for commands.
const CLIENT: &str = "client";

/// The ports of a node.
#[derive(Debug, Clone, Copy)]
pub(super) enum Port {
    Client,
    Node,
    Http,
    Etcd,
    Api,
}

impl Plan {
    fn new(args: &Args) -> Plan {
        Plan {
            dir: args.dir.clone(),
            nodes: args.nodes.unwrap_or(NODES_DEFAULT),
            base_port: args.base_port.unwrap_or(BASE_PORT),
            tls: args.tls,
            etcd: Vec::new(),
            api: Vec::new(),
            etcd_domain: args.etcd_domain.clone(),
            engine: args.engine.clone(),
            temporary_addresses: None,
        }
    }

    /// Small nodes with all APIs. `addresses` has [`PORTS_PER_NODE`] entries for each of them.
    pub(super) fn temporary(args: &Args, dir: &Path, addresses: Vec<SocketAddr>) -> Plan {
        let plan = Plan::new(args);
        Plan {
            dir: dir.to_owned(),
            etcd: plan.node_indexes().collect(),
            api: plan.node_indexes().collect(),
            temporary_addresses: Some(addresses),
            ..plan
        }
    }

    /// The stored layout or, without one, the layout in the options. Also returns whether there was one.
    pub(super) fn resolve(args: &Args) -> Result<(Plan, bool), Failure> {
        let Some(found) = Plan::load(&args.dir)? else {
            return Ok((Plan::new(args), false));
        };
        let asked = [("--nodes", args.nodes, found.nodes), ("--base-port", args.base_port, found.base_port)];
        for (flag, asked, has) in asked {
            if asked.is_some_and(|asked| asked != has) {
                return Err(Failure::bad_input(format!(
                    "{flag}: the cluster in {} was created with {flag} {has}; omit the flag, or choose another --dir",
                    args.dir.display()
                )));
            }
        }
        let (tls, etcd_domain) = (found.tls || args.tls, args.etcd_domain.clone());
        Ok((Plan { tls, etcd_domain, engine: args.engine.clone(), ..found }, true))
    }

    /// Creates or renews the certificates if the cluster uses TLS.
    pub(super) fn create_certificates(&self) -> Result<(), Failure> {
        if !self.tls {
            return Ok(());
        }
        let store = Store::new(&self.certificates());
        let now_s = now_s();
        let authority = match store.authority()? {
            Some(authority) => authority,
            None => store.create_authority("", now_s)?,
        };
        let hosts = [format!("*.{}", self.etcd_domain)];
        for node_index in self.node_indexes() {
            store.issue(&authority, Holder::Node, &self.name(node_index), Some(&hosts), now_s)?;
        }
        store.issue(&authority, Holder::Client, CLIENT, None, now_s)?;
        Ok(())
    }

    fn certificates(&self) -> PathBuf {
        self.dir.join("certs")
    }

    /// The directory for commands; `None` without TLS.
    pub(super) fn client_tls_dir(&self) -> Option<PathBuf> {
        self.tls.then(|| self.certificates().join(CLIENT))
    }

    /// The directory of a node, whose certificate has all rights; `None` without TLS.
    pub(super) fn node_tls_dir(&self, node_index: u16) -> Option<PathBuf> {
        self.tls.then(|| self.certificates().join(self.name(node_index)))
    }

    /// The options of etcdctl and curl for TLS.
    pub(super) fn certificate_options(&self) -> String {
        let options = self.client_tls_dir().map(|dir| {
            let dir = dir.display();
            format!(" --cacert {dir}/ca.crt --cert {dir}/tls.crt --key {dir}/tls.key")
        });
        options.unwrap_or_default()
    }

    /// The address of the console.
    pub(super) fn console(&self, node_index: u16) -> String {
        let scheme = if self.tls { "https" } else { "http" };
        format!("{scheme}://{}", self.address(node_index, Port::Http))
    }

    fn file(dir: &Path) -> PathBuf {
        dir.join("dev.json")
    }

    fn load(dir: &Path) -> Result<Option<Plan>, Failure> {
        let path = Plan::file(dir);
        let Some(bytes) = DiskFiles.read(&path)? else {
            return Ok(None);
        };
        let plan: Plan = serde_json::from_slice(&bytes)
            .map_err(|error| Failure::bad_input(format!("{}: {error}", path.display())))?;
        Ok(Some(Plan { dir: dir.to_owned(), ..plan }))
    }

    pub(super) fn save(&self) -> Result<(), Failure> {
        let json = serde_json::to_vec_pretty(self).expect("two numbers are always JSON");
        Ok(DiskFiles.write_atomically(&Plan::file(&self.dir), &json)?)
    }

    pub(super) fn name(&self, node_index: u16) -> String {
        format!("n{}", node_index + 1)
    }

    pub(super) fn address(&self, node_index: u16, port: Port) -> SocketAddr {
        if let Some(addresses) = &self.temporary_addresses {
            return addresses[usize::from(node_index) * PORTS_PER_NODE + port as usize];
        }

        let offset = match port {
            Port::Client => 0,
            Port::Node => 1,
            Port::Http => 2,
            Port::Etcd if self.base_port == BASE_PORT => {
                return SocketAddr::from(([127, 0, 0, 1], ETCD_PORT + node_index * 10));
            }
            Port::Etcd => 3,
            Port::Api => 4,
        };
        SocketAddr::from(([127, 0, 0, 1], self.base_port + node_index * 10 + offset))
    }

    pub(super) fn data(&self, node_index: u16) -> PathBuf {
        self.dir.join(self.name(node_index))
    }

    pub(super) fn log(&self, node_index: u16) -> PathBuf {
        self.dir.join(format!("{}.log", self.name(node_index)))
    }

    pub(super) fn node_indexes(&self) -> impl Iterator<Item = u16> + use<> {
        0..self.nodes
    }

    /// Checks all ports before the first node starts, so that the error can say what to do.
    pub(super) fn check_ports(&self) -> Result<(), Failure> {
        for node_index in self.node_indexes() {
            for port in [Port::Client, Port::Node, Port::Http] {
                let address = self.address(node_index, port);
                TcpListener::bind(address).map_err(|error| {
                    Failure::bad_input(format!(
                        "{address}: {error}; stop the process that uses it, or choose another --base-port and --dir"
                    ))
                })?;
            }
        }
        Ok(())
    }

    /// Selects the nodes that offer the etcd API and the HTTP API: the ports of an earlier cluster may be in use.
    pub(super) fn find_optional_ports(&mut self) {
        let free = |port| {
            self.node_indexes()
                .filter(|node_index| TcpListener::bind(self.address(*node_index, port)).is_ok())
                .collect()
        };
        (self.etcd, self.api) = (free(Port::Etcd), free(Port::Api));
    }

    pub(super) fn arguments(&self, node_index: u16) -> Vec<String> {
        let listed = self
            .node_indexes()
            .map(|other| format!("{}={}", self.name(other), self.address(other, Port::Node)));
        let listed: Vec<String> = listed.collect();
        let options = [
            ("--name", self.name(node_index)),
            ("--data-dir", self.data(node_index).display().to_string()),
            ("--initial-cluster", listed.join(",")),
            ("--initial-cluster-token", "dev".into()),
            ("--listen-client", self.address(node_index, Port::Client).to_string()),
            ("--listen-node", self.address(node_index, Port::Node).to_string()),
            ("--listen-http", self.address(node_index, Port::Http).to_string()),
            ("--log-format", "text".into()),
        ];
        let tls = self.node_tls_dir(node_index).map(|dir| ("--tls-dir", dir.display().to_string()));
        let engine = self.engine.clone().map(|engine| ("--engine", engine));
        let mut arguments = vec!["serve".to_owned(), "--stop-on-stdin-close".to_owned()];
        for (flag, value) in options.into_iter().chain(tls).chain(engine) {
            arguments.extend([flag.to_owned(), value]);
        }
        match shared_memory::flags(self.nodes.into()) {
            Some(flags) => arguments.extend(flags),
            None => arguments.push(shared_memory::cache_flag(u64::MAX)),
        }
        if self.api.contains(&node_index) {
            arguments.extend(["--listen-api".to_owned(), self.address(node_index, Port::Api).to_string()]);
        }
        if self.etcd.contains(&node_index) {
            arguments.extend(["--listen-etcd".to_owned(), self.address(node_index, Port::Etcd).to_string()]);
            arguments.extend(["--etcd-domain".to_owned(), self.etcd_domain.clone()]);
        }
        if self.temporary_addresses.is_some() {
            arguments.extend(TEMPORARY_FLAGS.map(str::to_owned));
        }
        arguments
    }

    /// The program with the options that connect to a node, for the printed examples.
    pub(super) fn program(&self, node_index: u16) -> String {
        let called = std::env::args().next().unwrap_or_else(|| "quorate".to_owned());
        let called = match self.client_tls_dir() {
            None => called,
            Some(dir) => command_with(&called, &[("tls-dir", dir.display().to_string())]),
        };
        match self.address(node_index, Port::Client) {
            address if address.port() == BASE_PORT => called,
            address => format!("{called} --endpoints {address}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(dir: &Path, nodes: Option<u16>, base_port: Option<u16>) -> Args {
        Args {
            dir: dir.to_owned(),
            nodes,
            base_port,
            tls: false,
            etcd_domain: "etcd.test".to_owned(),
            temporary: false,
            engine: None,
        }
    }

    #[test]
    fn an_existing_cluster_keeps_its_nodes_and_ports() {
        let dir = tempfile::tempdir().unwrap();
        let (plan, found) = Plan::resolve(&args(dir.path(), Some(5), Some(9000))).unwrap();
        assert!(!found);
        plan.save().unwrap();
        let (again, found) = Plan::resolve(&args(dir.path(), None, None)).unwrap();
        assert_eq!((&again, found), (&plan, true));
        let refused = Plan::resolve(&args(dir.path(), Some(3), None)).unwrap_err();
        assert!(refused.to_string().contains("--nodes 5"), "{refused}");
        let refused = Plan::resolve(&args(dir.path(), None, Some(7400))).unwrap_err();
        assert!(refused.to_string().contains("--base-port 9000"), "{refused}");
    }

    #[test]
    fn serve_accepts_the_arguments_of_the_children() {
        let plan = Plan {
            dir: "d".into(),
            nodes: 3,
            base_port: 7400,
            tls: true,
            etcd: vec![1],
            api: vec![1],
            etcd_domain: "etcd.test".into(),
            engine: Some("fjall".into()),
            temporary_addresses: None,
        };
        let arguments = plan.arguments(1);
        let text = arguments.join(" ");
        for part in [
            "--name n2 --data-dir d/n2",
            "n1=127.0.0.1:7401,n2=127.0.0.1:7411,n3=127.0.0.1:7421",
            "--listen-client 127.0.0.1:7410 --listen-node 127.0.0.1:7411 --listen-http 127.0.0.1:7412",
            "--tls-dir d/certs/n2 --engine fjall",
            "--listen-api 127.0.0.1:7414",
            "--listen-etcd 127.0.0.1:2389 --etcd-domain etcd.test",
        ] {
            assert!(text.contains(part), "{part} is not in {text}");
        }
        #[derive(clap::Parser)]
        struct Serve {
            #[command(flatten)]
            _args: crate::cli::serve::Args,
        }
        <Serve as clap::Parser>::try_parse_from(arguments).unwrap();
    }

    #[test]
    fn the_error_for_a_used_port_suggests_another_one() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let plan = Plan {
            dir: "d".into(),
            nodes: 1,
            base_port: taken.local_addr().unwrap().port(),
            tls: false,
            etcd: Vec::new(),
            api: Vec::new(),
            etcd_domain: String::new(),
            engine: None,
            temporary_addresses: None,
        };
        let refused = plan.check_ports().unwrap_err();
        assert!(refused.to_string().contains("--base-port"), "{refused}");
    }
}
