//! `quorate dev`: runs a local cluster, each node as a child process.
//!
//! A child stops when its standard input is closed, so it never outlives this process. Each child has its own
//! process group: Ctrl-C reaches only this process, which then stops the children.

use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{Child, ChildStdin, Command};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

use crate::commands::common::failure::Failure;
use crate::commands::common::render::counted;
use crate::commands::security::cert::authority::Holder;
use crate::commands::security::cert::now_s;
use crate::commands::security::cert::store::Store;
use crate::env::files::{DiskFiles, Files, keep_new_files_private};
use crate::types::command::command_with;
use crate::wire::tls::connect::open_http;
use crate::wire::tls::directory::ClientTls;

/// The end of the help text.
const HELP: &str = "\
Examples:
  Three nodes with their data in ./.quorate-dev:
    quorate dev

  Three nodes with TLS:
    quorate dev --tls

  Five nodes with another directory, on ports 9000, 9001, 9002, 9010, ...:
    quorate dev --dir /tmp/play --nodes 5 --base-port 9000

To start with an empty cluster, stop it and remove the directory.

Exit codes: 0 stopped by Ctrl-C, 1 or 2 the cluster could not start, 3 invalid input";

/// Options of `quorate dev`.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = HELP)]
pub struct Args {
    /// Directory for data and logs; an existing cluster in it is started again
    #[arg(long, value_name = "DIR", default_value = ".quorate-dev")]
    dir: PathBuf,

    /// Number of nodes [default: 3, or as in the existing cluster]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: Option<u16>,

    /// Client port of the first node. Its node port is 1 higher and its HTTP port 2 higher. The ports of each
    /// further node are 10 higher [default: 7400, or as in the existing cluster]. The etcd API is on port 2379
    /// with the default ports, otherwise 3 higher than the client port, and the HTTP API is 4 higher. Each of the two is left out if its
    /// port is in use
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=65_000))]
    base_port: Option<u16>,

    /// Use TLS, with certificates that are created in the directory `certs`. Also moves an existing cluster to
    /// TLS, which then keeps it
    #[arg(long)]
    tls: bool,

    /// Domain below which clients of etcd choose a keyspace by the name of the host, such as acme.etcd.localhost
    #[arg(long, value_name = "DOMAIN", default_value = "etcd.localhost")]
    etcd_domain: String,
}

/// Client port of the first node.
const BASE_PORT: u16 = 7_400;
/// The usual port of etcd.
const ETCD_PORT: u16 = 2_379;

/// Time limit until all nodes are ready.
const READY_WITHIN: Duration = Duration::from_secs(60);

/// Interval between two readiness checks of a node.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Time limit of one readiness check.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay before a node that ended is restarted. Long enough to see that the others continue.
const RESTART_AFTER: Duration = Duration::from_secs(3);

/// Time limit for stopping all nodes. Longer than their drain timeout.
const STOP_WITHIN: Duration = Duration::from_secs(20);

/// Number of log lines in the error of a failed node.
const LOG_LINES_SHOWN: usize = 15;

/// Runs the cluster until it is stopped.
pub async fn run(args: Args) -> Result<(), Failure> {
    keep_new_files_private();
    DiskFiles.create_dir_all(&args.dir)?;
    let _lock = DiskFiles.lock(&args.dir.join("lock")).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => Failure::bad_input(format!(
            "another `quorate dev` uses {}; stop it, or choose another --dir",
            args.dir.display()
        )),
        _ => Failure::from(error).with_context(format!("lock {}", args.dir.display())),
    })?;
    let (mut plan, found) = Plan::resolve(&args)?;
    plan.check_ports()?;
    plan.create_certificates()?;
    plan.find_optional_ports();
    plan.save()?;
    let mut cluster = Cluster::start(Arc::new(plan))?;
    let outcome = cluster.run_until_stopped(found).await;
    println!("stopping");
    cluster.stop().await?;
    outcome?;
    println!("stopped; the data is in {}", args.dir.display());
    Ok(())
}

/// The layout of the cluster. Stored with its data, because the data contains the addresses of the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Plan {
    #[serde(skip)]
    dir: PathBuf,
    nodes: u16,
    base_port: u16,
    /// Omitted if false, so that earlier versions can read the file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    tls: bool,
    /// Nodes whose port for the etcd API is free.
    #[serde(skip)]
    etcd: Vec<u16>,
    /// The same for the HTTP API.
    #[serde(skip)]
    api: Vec<u16>,
    #[serde(skip)]
    etcd_domain: String,
}

/// The name of the certificate for commands.
const CLIENT: &str = "client";

/// The ports of a node.
#[derive(Debug, Clone, Copy)]
enum Port {
    Client,
    Node,
    Http,
    Etcd,
    Api,
}

impl Plan {
    /// The stored layout or, without one, the layout in the options. Also returns whether there was one.
    fn resolve(args: &Args) -> Result<(Plan, bool), Failure> {
        let Some(found) = Plan::load(&args.dir)? else {
            let plan = Plan {
                dir: args.dir.clone(),
                nodes: args.nodes.unwrap_or(3),
                base_port: args.base_port.unwrap_or(BASE_PORT),
                tls: args.tls,
                etcd: Vec::new(),
                api: Vec::new(),
                etcd_domain: args.etcd_domain.clone(),
            };
            return Ok((plan, false));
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
        Ok((Plan { tls, etcd_domain, ..found }, true))
    }

    /// Creates or renews the certificates if the cluster uses TLS.
    fn create_certificates(&self) -> Result<(), Failure> {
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
        for place in self.places() {
            store.issue(&authority, Holder::Node, &self.name(place), Some(&hosts), now_s)?;
        }
        store.issue(&authority, Holder::Client, CLIENT, None, now_s)?;
        Ok(())
    }

    fn certificates(&self) -> PathBuf {
        self.dir.join("certs")
    }

    /// The directory for commands; `None` without TLS.
    fn client_tls_dir(&self) -> Option<PathBuf> {
        self.tls.then(|| self.certificates().join(CLIENT))
    }

    /// The options of etcdctl and curl for TLS.
    fn certificate_options(&self) -> String {
        let options = self.client_tls_dir().map(|dir| {
            let dir = dir.display();
            format!(" --cacert {dir}/ca.crt --cert {dir}/tls.crt --key {dir}/tls.key")
        });
        options.unwrap_or_default()
    }

    /// The address of the console.
    fn console(&self, place: u16) -> String {
        let scheme = if self.tls { "https" } else { "http" };
        format!("{scheme}://{}", self.address(place, Port::Http))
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

    fn save(&self) -> Result<(), Failure> {
        let json = serde_json::to_vec_pretty(self).expect("two numbers are always JSON");
        Ok(DiskFiles.write_atomically(&Plan::file(&self.dir), &json)?)
    }

    fn name(&self, place: u16) -> String {
        format!("n{}", place + 1)
    }

    fn address(&self, place: u16, port: Port) -> SocketAddr {
        let offset = match port {
            Port::Client => 0,
            Port::Node => 1,
            Port::Http => 2,
            Port::Etcd if self.base_port == BASE_PORT => {
                return SocketAddr::from(([127, 0, 0, 1], ETCD_PORT + place * 10));
            }
            Port::Etcd => 3,
            Port::Api => 4,
        };
        SocketAddr::from(([127, 0, 0, 1], self.base_port + place * 10 + offset))
    }

    fn log(&self, place: u16) -> PathBuf {
        self.dir.join(format!("{}.log", self.name(place)))
    }

    fn places(&self) -> impl Iterator<Item = u16> + use<> {
        0..self.nodes
    }

    /// Checks all ports before the first node starts, so that the error can say what to do.
    fn check_ports(&self) -> Result<(), Failure> {
        for place in self.places() {
            for port in [Port::Client, Port::Node, Port::Http] {
                let address = self.address(place, port);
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
    fn find_optional_ports(&mut self) {
        let free = |port| {
            self.places().filter(|place| TcpListener::bind(self.address(*place, port)).is_ok()).collect()
        };
        (self.etcd, self.api) = (free(Port::Etcd), free(Port::Api));
    }

    fn arguments(&self, place: u16) -> Vec<String> {
        let listed =
            self.places().map(|other| format!("{}={}", self.name(other), self.address(other, Port::Node)));
        let listed: Vec<String> = listed.collect();
        let data = self.dir.join(self.name(place));
        let options = [
            ("--name", self.name(place)),
            ("--data-dir", data.display().to_string()),
            ("--initial-cluster", listed.join(",")),
            ("--initial-cluster-token", "dev".into()),
            ("--listen-client", self.address(place, Port::Client).to_string()),
            ("--listen-node", self.address(place, Port::Node).to_string()),
            ("--listen-http", self.address(place, Port::Http).to_string()),
            ("--log-format", "text".into()),
        ];
        let tls_dir = self.certificates().join(self.name(place)).display().to_string();
        let tls = self.tls.then_some(("--tls-dir", tls_dir));
        let mut arguments = vec!["serve".to_owned(), "--stop-on-stdin-close".to_owned()];
        for (flag, value) in options.into_iter().chain(tls) {
            arguments.extend([flag.to_owned(), value]);
        }
        if self.api.contains(&place) {
            arguments.extend(["--listen-api".to_owned(), self.address(place, Port::Api).to_string()]);
        }
        if self.etcd.contains(&place) {
            arguments.extend(["--listen-etcd".to_owned(), self.address(place, Port::Etcd).to_string()]);
            arguments.extend(["--etcd-domain".to_owned(), self.etcd_domain.clone()]);
        }
        arguments
    }

    /// The program with the options that connect to a node, for the printed examples.
    fn program(&self, place: u16) -> String {
        let called = std::env::args().next().unwrap_or_else(|| "quorate".to_owned());
        let called = match self.client_tls_dir() {
            None => called,
            Some(dir) => command_with(&called, &[("tls-dir", dir.display().to_string())]),
        };
        match self.address(place, Port::Client) {
            address if address.port() == BASE_PORT => called,
            address => format!("{called} --endpoints {address}"),
        }
    }
}

/// A child process. It runs as long as its standard input is open.
struct Process {
    child: Child,
    _stdin: Option<ChildStdin>,
}

struct Node {
    place: u16,
    state: State,
}

enum State {
    Running(Box<Process>),
    Restarting { restart_at: Instant },
}

struct Cluster {
    plan: Arc<Plan>,
    nodes: Vec<Node>,
    terminate: Signal,
    interrupt: Signal,
}

/// An event of the running cluster.
enum Event {
    Stop,
    Exited(usize, ExitStatus),
    RestartDue(usize),
}

impl Cluster {
    fn start(plan: Arc<Plan>) -> Result<Cluster, Failure> {
        let mut cluster = Cluster {
            nodes: Vec::new(),
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            plan,
        };
        for place in cluster.plan.places() {
            let state = State::Running(Box::new(spawn(&cluster.plan, place)?));
            cluster.nodes.push(Node { place, state });
        }
        Ok(cluster)
    }

    /// Runs until the cluster is stopped or fails to start.
    async fn run_until_stopped(&mut self, found: bool) -> Result<(), Failure> {
        let starting = if found { "starting the existing cluster:" } else { "starting" };
        let (nodes, dir) = (counted(self.plan.nodes, "node"), self.plan.dir.display());
        println!("{starting} {nodes} in {dir}");
        let mut ready = Box::pin(all_ready(Arc::clone(&self.plan)));
        let by = Instant::now() + READY_WITHIN;
        loop {
            tokio::select! {
                biased;
                event = self.next() => match event {
                    Event::Stop => return Ok(()),
                    Event::Exited(index, status) => return Err(self.exited_early(index, status)),
                    Event::RestartDue(_) => {}
                },
                () = &mut ready => break,
                () = tokio::time::sleep_until(by) => return Err(self.never_ready().await),
            }
        }
        self.print_ready();
        loop {
            match self.next().await {
                Event::Stop => return Ok(()),
                Event::Exited(index, status) => self.schedule_restart(index, status),
                Event::RestartDue(index) => self.restart(index)?,
            }
        }
    }

    /// The next event. Cancel-safe: it changes nothing.
    async fn next(&mut self) -> Event {
        let events = self.nodes.iter_mut().enumerate().map(|(index, node)| {
            Box::pin(async move {
                match &mut node.state {
                    State::Running(process) => {
                        let status = process.child.wait().await;
                        Event::Exited(index, status.unwrap_or_default())
                    }
                    State::Restarting { restart_at } => {
                        tokio::time::sleep_until(*restart_at).await;
                        Event::RestartDue(index)
                    }
                }
            })
        });
        let first = futures::future::select_all(events);
        tokio::select! {
            biased;
            _ = self.interrupt.recv() => Event::Stop,
            _ = self.terminate.recv() => Event::Stop,
            (event, ..) = first => event,
        }
    }

    fn exited_early(&self, index: usize, status: ExitStatus) -> Failure {
        let place = self.nodes[index].place;
        Failure::error(format!(
            "{} ended before the cluster was ready ({status}); {}",
            self.plan.name(place),
            last_lines(&self.plan.log(place))
        ))
    }

    async fn never_ready(&self) -> Failure {
        let seconds = READY_WITHIN.as_secs();
        for place in self.plan.places() {
            if let Err(reason) = probe(&self.plan, place).await {
                return Failure::unreachable(format!(
                    "{} is not ready after {seconds} s: {reason}; {}",
                    self.plan.name(place),
                    last_lines(&self.plan.log(place))
                ));
            }
        }
        Failure::unreachable(format!("the cluster was not ready within {seconds} s"))
    }

    fn print_ready(&self) {
        let plan = &self.plan;
        match plan.nodes {
            1 => println!("\n1 node is ready:\n"),
            nodes => println!("\n{nodes} nodes are ready:\n"),
        }
        for node in &self.nodes {
            let place = node.place;
            println!(
                "  {}  clients {}  {}  pid {}  log {}",
                plan.name(place),
                plan.address(place, Port::Client),
                plan.console(place),
                pid(node),
                plan.log(place).display()
            );
        }
        let last = plan.nodes - 1;
        println!("\nTry:\n  {} put hello world", plan.program(0));
        println!("  {} get hello", plan.program(last));
        let scheme = if plan.tls { "https" } else { "http" };
        match plan.api.first().map(|place| plan.address(*place, Port::Api)) {
            Some(address) => {
                println!("  curl{} {scheme}://{address}/v1/keys/hello", plan.certificate_options())
            }
            None => println!("  (the HTTP API is off: {} is in use)", plan.address(0, Port::Api)),
        }
        match plan.etcd.first() {
            Some(place) => {
                let address = plan.address(*place, Port::Etcd);
                println!("  etcdctl --endpoints {address}{} put hello world", plan.certificate_options());
            }
            None => println!("\nThe etcd API is off: {} is in use.", plan.address(0, Port::Etcd)),
        }
        if let Some(victim) = self.nodes.get(1) {
            println!("\nStop a node and see that put and get continue:");
            println!("  kill -9 {}", pid(victim));
            println!("{} is restarted after {} s.", plan.name(victim.place), RESTART_AFTER.as_secs());
        }
        println!("\nCtrl-C stops the nodes and keeps their data.");
    }

    fn schedule_restart(&mut self, index: usize, status: ExitStatus) {
        let node = &mut self.nodes[index];
        println!(
            "{} ended ({status}); it is restarted in {} s; its log: {}",
            self.plan.name(node.place),
            RESTART_AFTER.as_secs(),
            self.plan.log(node.place).display()
        );
        node.state = State::Restarting { restart_at: Instant::now() + RESTART_AFTER };
    }

    fn restart(&mut self, index: usize) -> Result<(), Failure> {
        let node = &mut self.nodes[index];
        node.state = State::Running(Box::new(spawn(&self.plan, node.place)?));
        println!("{} is running again, pid {}", self.plan.name(node.place), pid(node));
        Ok(())
    }

    /// Closes the standard input of all children and waits for their end. After a time limit or a second
    /// Ctrl-C, kills those that still run, which is safe: acknowledged writes are on disk.
    async fn stop(mut self) -> Result<(), Failure> {
        let nodes = std::mem::take(&mut self.nodes);
        let children = nodes.into_iter().filter_map(|node| match node.state {
            // This drops the standard input.
            State::Running(process) => Some((node.place, process.child)),
            State::Restarting { .. } => None,
        });
        let mut children: Vec<(u16, Child)> = children.collect();
        let waits = children.iter_mut().map(|(_, child)| child.wait());
        let all = futures::future::join_all(waits);
        let late = tokio::select! {
            biased;
            _ = all => None,
            _ = self.interrupt.recv() => Some("killed after the second Ctrl-C"),
            _ = tokio::time::sleep(STOP_WITHIN) => Some("did not stop in time; killed"),
        };
        let Some(how) = late else {
            return Ok(());
        };
        for (place, child) in &mut children {
            if child.try_wait()?.is_none() {
                println!("{}: {how}", self.plan.name(*place));
                child.kill().await?;
            }
        }
        Ok(())
    }
}

fn pid(node: &Node) -> String {
    match &node.state {
        State::Running(process) => process.child.id().map_or_else(|| "?".to_owned(), |pid| pid.to_string()),
        State::Restarting { .. } => "-".to_owned(),
    }
}

fn spawn(plan: &Plan, place: u16) -> Result<Process, Failure> {
    let program = std::env::current_exe()?;
    let log = File::options().create(true).append(true).open(plan.log(place))?;
    let mut command = Command::new(&program);
    command
        .args(plan.arguments(place))
        .stdin(Stdio::piped())
        .stdout(log.try_clone()?)
        .stderr(log)
        .process_group(0)
        .kill_on_drop(true);
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        // Variables for a single node must not apply to all of them.
        if text.starts_with("QUORATE_") && text != "QUORATE_LOG" {
            command.env_remove(&name);
        }
    }
    let mut child = command
        .spawn()
        .map_err(|error| Failure::from(error).with_context(format!("start {}", program.display())))?;
    // `Child::wait` closes the standard input unless it was taken.
    let stdin = child.stdin.take();
    Ok(Process { child, _stdin: stdin })
}

async fn all_ready(plan: Arc<Plan>) {
    for place in plan.places() {
        let mut ticks = tokio::time::interval(PROBE_INTERVAL);
        loop {
            ticks.tick().await;
            if probe(&plan, place).await.is_ok() {
                break;
            }
        }
    }
}

/// Checks whether a node is ready. The error is the node's reason.
async fn probe(plan: &Plan, place: u16) -> Result<(), String> {
    let http = plan.address(place, Port::Http);
    let asked = async {
        match plan.client_tls_dir() {
            None => ask_readyz(TcpStream::connect(http).await?, http).await,
            Some(dir) => ask_readyz(open_http(&ClientTls::new(&dir), http).await?, http).await,
        }
    };
    match tokio::time::timeout(PROBE_TIMEOUT, asked).await {
        Ok(Ok(answer)) => ready_in(&answer),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("no answer".into()),
    }
}

async fn ask_readyz(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    http: SocketAddr,
) -> std::io::Result<String> {
    let request = format!("GET /readyz HTTP/1.1\r\nHost: {http}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.take(64 * 1024).read_to_string(&mut answer).await?;
    Ok(answer)
}

fn ready_in(answer: &str) -> Result<(), String> {
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((answer, ""));
    let status = head.split_whitespace().nth(1);
    if status == Some("200") {
        return Ok(());
    }
    Err(body.trim().replace('\n', "; "))
}

fn last_lines(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    let first = lines.len().saturating_sub(LOG_LINES_SHOWN);
    let shown = lines[first..].join("\n  ");
    format!("last lines of {}:\n  {shown}", log.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(dir: &Path, nodes: Option<u16>, base_port: Option<u16>) -> Args {
        Args { dir: dir.to_owned(), nodes, base_port, tls: false, etcd_domain: "etcd.test".to_owned() }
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
        };
        let arguments = plan.arguments(1);
        let text = arguments.join(" ");
        for part in [
            "--name n2 --data-dir d/n2",
            "n1=127.0.0.1:7401,n2=127.0.0.1:7411,n3=127.0.0.1:7421",
            "--listen-client 127.0.0.1:7410 --listen-node 127.0.0.1:7411 --listen-http 127.0.0.1:7412",
            "--tls-dir d/certs/n2",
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
        };
        let refused = plan.check_ports().unwrap_err();
        assert!(refused.to_string().contains("--base-port"), "{refused}");
    }

    #[test]
    fn readiness_is_parsed_from_the_http_response() {
        assert_eq!(ready_in("HTTP/1.1 200 OK\r\nx: y\r\n\r\nok\n"), Ok(()));
        let answer = "HTTP/1.1 503 Service Unavailable\r\n\r\n[-] placement failed: no leader\nnot ready\n";
        assert_eq!(ready_in(answer), Err("[-] placement failed: no leader; not ready".into()));
        assert_eq!(ready_in(""), Err(String::new()));
    }
}
