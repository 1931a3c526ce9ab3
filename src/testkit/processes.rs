//! Runs real nodes as child processes.
//!
//! The nodes listen on loopback with separate ports, or each in its own network [`Namespace`].
//! Each node writes its log to a file. A [`Relay`] can carry the traffic between nodes. Dropping
//! [`Processes`] kills all nodes.

use std::fs::{File, OpenOptions};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use std::{fs, io};

pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process};

use quorate_api::wire::request::{AdminRequest, Call, NodeStatus, Service, StatusQuery};

use crate::relay::Relay;

/// The nodes of a cluster, in order. Each of them accepts requests for every key.
pub type Nodes = Vec<Arc<dyn Service>>;

/// The program and its environment.
#[derive(Debug, Clone)]
pub struct Options {
    /// The path of `quorate`.
    pub binary: PathBuf,
    /// Number of nodes, from 1 to 9.
    pub nodes: usize,
    /// The directory for data (`<dir>/n1`, `<dir>/n2`, ...) and logs (`<dir>/n1.log`, ...). An existing
    /// `<dir>/n1`, such as a mount point, is used.
    pub dir: PathBuf,
    /// Additional arguments of `serve` for every node.
    pub arguments: Vec<String>,
}

/// The network namespace in which a node runs. The default is that of this process, with loopback.
#[derive(Debug, Clone)]
pub struct Namespace {
    /// The IP address of the node, which the other nodes and this process can reach.
    pub address: Ipv4Addr,
    /// The command before the program, such as `ip netns exec n1`. It must replace itself by the program
    /// instead of waiting for it.
    pub before: Vec<String>,
}

impl Default for Namespace {
    fn default() -> Namespace {
        Namespace { address: Ipv4Addr::LOCALHOST, before: Vec::new() }
    }
}

/// The nodes, numbered from 0. Node 0 is named `n1`.
#[derive(Debug)]
pub struct Processes {
    options: Options,
    nodes: Vec<Node>,
    relay: Option<Relay>,
    /// Whether the nodes read a file with faults.
    has_faults_files: bool,
    /// Whether each node chooses its cache as if it were alone on the machine.
    has_default_cache: bool,
}

#[derive(Debug)]
struct Node {
    name: String,
    data: PathBuf,
    log: PathBuf,
    namespace: Namespace,
    ports: Ports,
    /// The address for other nodes: the node's own port, or its endpoint in the relay.
    advertised: String,
    /// The token for joining an existing cluster. `None` for initial nodes.
    joins: Option<String>,
    child: Option<Child>,
    /// Additional arguments of this node.
    arguments: Vec<String>,
}

#[derive(Debug, Clone, Copy)]
struct Ports {
    client: u16,
    node: u16,
    http: u16,
    etcd: u16,
}

const PORTS: usize = 4;

impl Ports {
    fn of(ports: &[u16]) -> Ports {
        Ports { client: ports[0], node: ports[1], http: ports[2], etcd: ports[3] }
    }
}

impl Processes {
    /// Selects ports and creates directories. Starts nothing.
    pub fn new(options: Options) -> io::Result<Processes> {
        let namespaces = vec![Namespace::default(); options.nodes];
        Processes::with(options, namespaces, None)
    }

    /// Like [`Processes::new`], with a relay between the nodes. Needs a runtime.
    pub fn behind(relay: Relay, options: Options) -> io::Result<Processes> {
        let namespaces = vec![Namespace::default(); options.nodes];
        Processes::with(options, namespaces, Some(relay))
    }

    /// Like [`Processes::new`], with one node in each namespace. The arguments must include `--insecure`.
    pub fn at(namespaces: Vec<Namespace>, options: Options) -> io::Result<Processes> {
        Processes::with(options, namespaces, None)
    }

    fn with(options: Options, namespaces: Vec<Namespace>, relay: Option<Relay>) -> io::Result<Processes> {
        assert_eq!(namespaces.len(), options.nodes, "each node has one namespace");
        let ports = free_ports(PORTS * options.nodes)?;
        let mut processes = Processes {
            options,
            nodes: Vec::new(),
            relay,
            has_faults_files: false,
            has_default_cache: false,
        };
        for (namespace, ports) in namespaces.into_iter().zip(ports.as_chunks::<PORTS>().0) {
            processes.put(namespace, ports, None)?;
        }
        Ok(processes)
    }

    /// Sets additional arguments for the next start of a node.
    pub fn set_arguments(&mut self, node: usize, arguments: &[&str]) {
        let arguments = arguments.iter().map(ToString::to_string);
        self.nodes[node].arguments = arguments.collect();
    }

    /// Uses another program for all further starts.
    pub fn use_binary(&mut self, binary: &Path) {
        binary.clone_into(&mut self.options.binary);
    }

    /// Adds a node that will join the cluster with `token`. Returns its number. Starts nothing.
    pub fn add(&mut self, token: &str) -> io::Result<usize> {
        self.put(Namespace::default(), &free_ports(PORTS)?, Some(token.to_owned()))
    }

    fn put(&mut self, namespace: Namespace, ports: &[u16], joins: Option<String>) -> io::Result<usize> {
        let number = self.count();
        let mut node = Node::new(&self.options.dir, number, namespace, ports, joins)?;
        if let Some(relay) = &mut self.relay {
            let listens = SocketAddr::from((node.namespace.address, node.ports.node));
            node.advertised = relay.add(listens)?.to_string();
        }
        self.nodes.push(node);
        Ok(number)
    }

    /// The relay between the nodes, if there is one.
    pub fn relay(&self) -> Option<&Relay> {
        self.relay.as_ref()
    }

    /// From its next start, each node reads the faults of its disk and clock from a file (see
    /// [`Processes::faults_file`]).
    pub fn use_faults_files(&mut self) {
        self.has_faults_files = true;
    }

    /// The path of the file with a node's [`Faults`](quorate_base::env::faults::Faults).
    pub fn faults_file(&self, node: usize) -> PathBuf {
        self.nodes[node].log.with_extension("faults")
    }

    /// The number of nodes, including stopped ones.
    pub fn count(&self) -> usize {
        self.nodes.len()
    }

    /// The process id of a node, if it was started.
    pub fn pid(&self, node: usize) -> Option<u32> {
        self.nodes[node].child.as_ref().map(Child::id)
    }

    pub fn client_address(&self, node: usize) -> String {
        self.nodes[node].address(self.nodes[node].ports.client)
    }

    /// The node's own address for other nodes, not its endpoint in the relay.
    pub fn node_address(&self, node: usize) -> String {
        self.nodes[node].address(self.nodes[node].ports.node)
    }

    pub fn http_address(&self, node: usize) -> String {
        self.nodes[node].address(self.nodes[node].ports.http)
    }

    /// An address for the etcd API of a node. A test that needs the API passes it as `--listen-etcd`.
    pub fn etcd_address(&self, node: usize) -> String {
        self.nodes[node].address(self.nodes[node].ports.etcd)
    }

    /// The data directory of a node.
    pub fn data(&self, node: usize) -> &Path {
        &self.nodes[node].data
    }

    /// Lets the nodes choose their caches. Otherwise they get small ones, since they share the machine.
    pub fn use_default_cache(&mut self) {
        self.has_default_cache = true;
    }

    /// Starts a stopped node, always with the same flags.
    pub fn start(&mut self, node: usize) -> io::Result<()> {
        let membership = self.membership(node);
        let mut arguments = self.options.arguments.clone();
        if self.has_faults_files {
            let path = self.faults_file(node).display().to_string();
            arguments.extend(["--faults-file".to_owned(), path]);
        }
        // As a variable, so that a flag can replace it.
        let has_own_cache = self.has_default_cache || std::env::var_os(CACHE_VARIABLE).is_some();
        let cache = if has_own_cache { None } else { Some((CACHE_VARIABLE, "64MiB")) };
        let number = node;
        let node = &mut self.nodes[node];
        arguments.extend(node.arguments.iter().cloned());
        assert!(node.child.is_none(), "{} is already running", node.name);
        let log = node.open_log()?;
        let child = command(&node.namespace, &self.options.binary)
            .arg("serve")
            .args(["--name", &node.name])
            .arg("--data-dir")
            .arg(&node.data)
            .args(membership)
            .args(["--listen-client", &node.address(node.ports.client)])
            .args(["--listen-node", &node.address(node.ports.node)])
            .args(["--advertise-node", &node.advertised])
            .args(["--listen-http", &node.address(node.ports.http)])
            .args(arguments)
            // The pipe stays open as long as this process lives, so that a node ends when its test is killed.
            .arg("--stop-on-stdin-close")
            .stdin(Stdio::piped())
            // Ctrl-C must only reach this process, which then stops the nodes.
            .process_group(0)
            .env("RUST_BACKTRACE", "1")
            .envs(cache)
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        if let Some(relay) = &self.relay {
            relay.set_process(number, child.id());
        }
        node.child = Some(child);
        Ok(())
    }

    /// The flags that determine the cluster of a node.
    fn membership(&self, node: usize) -> [String; 4] {
        let token = "--initial-cluster-token".to_owned();
        match &self.nodes[node].joins {
            None => {
                let list: Vec<String> = self.nodes[..self.options.nodes].iter().map(Node::listed).collect();
                let flag = "--initial-cluster".to_owned();
                [flag, list.join(","), token, TOKEN.to_owned()]
            }
            Some(joins) => {
                let others =
                    self.nodes[..self.options.nodes].iter().enumerate().filter(|(other, _)| *other != node);
                let list: Vec<String> = others.map(|(_, other)| other.advertised.clone()).collect();
                ["--join".to_owned(), list.join(","), token, joins.clone()]
            }
        }
    }

    /// Starts all stopped nodes.
    pub fn start_all(&mut self) -> io::Result<()> {
        let stopped = (0..self.count()).filter(|node| self.nodes[*node].child.is_none());
        for node in stopped.collect::<Vec<_>>() {
            self.start(node)?;
        }
        Ok(())
    }

    /// Kills a node with SIGKILL and waits until it has ended. Does nothing if the node is stopped.
    pub fn kill(&mut self, node: usize) -> io::Result<()> {
        self.nodes[node].kill()
    }

    /// Kills all nodes at the same time.
    pub fn kill_all(&mut self) -> io::Result<()> {
        let all: Vec<usize> = (0..self.count()).collect();
        self.kill_these(&all)
    }

    /// Kills these nodes at the same time: sends all signals before waiting for the first node.
    pub fn kill_these(&mut self, nodes: &[usize]) -> io::Result<()> {
        for node in nodes {
            if let Some(child) = &mut self.nodes[*node].child {
                child.kill()?;
            }
        }
        nodes.iter().try_for_each(|node| self.kill(*node))
    }

    /// Nodes that ended unexpectedly, with their exit status. Each event is returned once.
    pub fn ended(&mut self) -> Vec<(usize, ExitStatus)> {
        let mut ended = Vec::new();
        for (number, node) in self.nodes.iter_mut().enumerate() {
            // If the status is not available, the caller notices the missing node by its missing answers.
            let status = node.child.as_mut().map(Child::try_wait);
            if let Some(Ok(Some(status))) = status {
                node.child = None;
                ended.push((number, status));
            }
        }
        ended
    }

    /// Pauses a node with SIGSTOP. Its sockets stay open, but it does not answer.
    pub fn pause(&self, node: usize) -> io::Result<()> {
        self.nodes[node].signal(Signal::STOP)
    }

    /// Resumes a node after [`Processes::pause`].
    pub fn resume(&self, node: usize) -> io::Result<()> {
        self.nodes[node].signal(Signal::CONT)
    }

    /// Sends SIGTERM and waits until the node has ended. Fails after `limit`.
    pub async fn terminate(&mut self, node: usize, limit: Duration) -> io::Result<ExitStatus> {
        self.nodes[node].signal(Signal::TERM)?;
        self.wait_exit(node, limit).await
    }

    /// Waits until a node has ended without a signal. Fails after `limit`.
    pub async fn wait_exit(&mut self, node: usize, limit: Duration) -> io::Result<ExitStatus> {
        let deadline = tokio::time::Instant::now() + limit;
        let node = &mut self.nodes[node];
        loop {
            let child = node.child.as_mut().ok_or_else(|| not_running(&node.name))?;
            if let Some(status) = child.try_wait()? {
                node.child = None;
                return Ok(status);
            }
            if tokio::time::Instant::now() > deadline {
                let what = format!("{} is still running after {limit:?}", node.name);
                return Err(io::Error::new(ErrorKind::TimedOut, what));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Gives a stopped node new ports.
    pub fn change_ports(&mut self, node: usize) -> io::Result<()> {
        let ports = free_ports(PORTS)?;
        let node = &mut self.nodes[node];
        assert!(node.child.is_none(), "{} is running", node.name);
        node.ports = Ports::of(&ports);
        node.advertised = node.address(ports[1]);
        Ok(())
    }

    /// Makes a stopped node listen for other nodes at another port than it advertises. It reaches them, but they cannot
    /// reach it.
    pub fn make_unreachable(&mut self, node: usize) -> io::Result<()> {
        self.nodes[node].ports.node = free_ports(1)?[0];
        Ok(())
    }

    /// Adds a node with a copy of another node's data directory and name, but new ports. It joins the
    /// existing nodes. Returns its number. Starts nothing.
    pub fn copy(&mut self, node: usize) -> io::Result<usize> {
        let copy = self.add(TOKEN)?;
        copy_directory(&self.nodes[node].data, &self.nodes[copy].data)?;
        self.nodes[copy].name = self.nodes[node].name.clone();
        Ok(copy)
    }

    /// Deletes all data of a stopped node.
    pub fn wipe(&mut self, node: usize) -> io::Result<()> {
        let node = &self.nodes[node];
        assert!(node.child.is_none(), "{} is running", node.name);
        for entry in fs::read_dir(&node.data)? {
            let path = entry?.path();
            if path.is_dir() {
                fs::remove_dir_all(path)?;
            } else {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// Deletes all data of a stopped node. It then joins the cluster as a new node with the same name and addresses.
    pub fn replace_disk(&mut self, node: usize) -> io::Result<()> {
        self.nodes[node].joins = Some(TOKEN.to_owned());
        self.wipe(node)
    }

    /// Waits until each of `nodes` is ready and has a leader for every group. `all` contains the cluster's
    /// nodes in order. An error contains the reason and the last lines of the logs.
    pub async fn wait_ready(
        &mut self,
        nodes: &[usize],
        all: &Nodes,
        limit: Duration,
    ) -> io::Result<Vec<NodeStatus>> {
        let deadline = tokio::time::Instant::now() + limit;
        loop {
            for node in nodes {
                self.nodes[*node].must_run()?;
            }
            let mut ready = Vec::new();
            let mut missing = Vec::new();
            for node in nodes {
                match ready_status(&all[*node]).await {
                    Ok(status) => ready.push(status),
                    Err(why) => missing.push(format!("{}: {why}", self.nodes[*node].name)),
                }
            }
            if missing.is_empty() {
                return Ok(ready);
            }
            if tokio::time::Instant::now() > deadline {
                let missing = missing.join("; ");
                let what = format!("not ready after {limit:?}: {missing}\n{}", self.logs());
                return Err(io::Error::new(ErrorKind::TimedOut, what));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// The whole log of a node since its first start.
    pub fn log(&self, node: usize) -> String {
        fs::read_to_string(&self.nodes[node].log).unwrap_or_default()
    }

    /// The last lines of all logs.
    pub fn logs(&self) -> String {
        let logs = (0..self.count()).map(|node| {
            let name = &self.nodes[node].name;
            format!("--- end of {name}'s log\n{}", last_lines(&self.log(node)))
        });
        logs.collect::<Vec<_>>().join("\n")
    }
}

/// The status of a node if it is ready and has a leader for every group; otherwise the reason.
pub async fn ready_status(node: &Arc<dyn Service>) -> Result<NodeStatus, String> {
    let request = AdminRequest::status(StatusQuery::default());
    let call = Call { request, deadline: STATUS_DEADLINE, forwarded: false, cluster: None };
    let answer = tokio::time::timeout(STATUS_DEADLINE, node.ask(call)).await;
    let status = match answer {
        Ok(Ok(status)) => status,
        Ok(Err(error)) => return Err(error.to_string()),
        Err(_) => return Err("no response to a status request".to_owned()),
    };
    let leaderless = status.groups.iter().find(|group| group.leader.is_none());
    match leaderless {
        _ if !status.ready => Err("not ready".to_owned()),
        Some(group) => Err(format!("{} has no leader", group.group)),
        None => Ok(*status),
    }
}

/// The token of the initial nodes.
pub const TOKEN: &str = "processes";

/// Interval between checks of a condition.
const POLL: Duration = Duration::from_millis(30);
/// Timeout of one status request.
const STATUS_DEADLINE: Duration = Duration::from_secs(1);
/// Number of log lines in an error message.
const LINES_SHOWN: usize = 40;
const CACHE_VARIABLE: &str = "QUORATE_CACHE_BYTES";
/// Number of errors that are shown before them.
const ERRORS_SHOWN: usize = 5;

impl Node {
    fn new(
        dir: &Path,
        number: usize,
        namespace: Namespace,
        ports: &[u16],
        joins: Option<String>,
    ) -> io::Result<Node> {
        let name = format!("n{}", number + 1);
        let data = dir.join(&name);
        fs::create_dir_all(&data)?;
        Ok(Node {
            log: dir.join(format!("{name}.log")),
            name,
            data,
            ports: Ports::of(ports),
            advertised: format!("{}:{}", namespace.address, ports[1]),
            namespace,
            joins,
            child: None,
            arguments: Vec::new(),
        })
    }

    fn address(&self, port: u16) -> String {
        format!("{}:{port}", self.namespace.address)
    }

    /// The entry of the node in `--initial-cluster`.
    fn listed(&self) -> String {
        format!("{}={}", self.name, self.advertised)
    }

    fn open_log(&self) -> io::Result<File> {
        OpenOptions::new().create(true).append(true).open(&self.log)
    }

    fn kill(&mut self) -> io::Result<()> {
        if let Some(mut child) = self.child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    fn signal(&self, signal: Signal) -> io::Result<()> {
        let child = self.child.as_ref().ok_or_else(|| not_running(&self.name))?;
        send_signal(child.id(), signal)
    }

    fn must_run(&mut self) -> io::Result<()> {
        let Some(child) = self.child.as_mut() else {
            return Err(not_running(&self.name));
        };
        let Some(status) = child.try_wait()? else {
            return Ok(());
        };
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let what = format!("{} ended ({status}):\n{}\n{}", self.name, errors(&log), last_lines(&log));
        Err(io::Error::other(what))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // The node may have ended already.
        let _ = self.kill();
    }
}

/// Sends a signal to a child process.
pub fn send_signal(pid: u32, signal: Signal) -> io::Result<()> {
    let pid = Pid::from_raw(pid.cast_signed()).expect("the id of a child is not 0");
    Ok(kill_process(pid, signal)?)
}

fn not_running(name: &str) -> io::Error {
    io::Error::new(ErrorKind::NotFound, format!("{name} is not running"))
}

fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let (path, copy) = (entry?.path(), to);
        let copy = copy.join(path.file_name().unwrap_or_default());
        match path.is_dir() {
            true => copy_directory(&path, &copy)?,
            false => drop(fs::copy(&path, &copy)?),
        }
    }
    Ok(())
}

/// The command that runs the program in its namespace.
fn command(namespace: &Namespace, binary: &Path) -> Command {
    match namespace.before.as_slice() {
        [] => Command::new(binary),
        [first, rest @ ..] => {
            let mut command = Command::new(first);
            command.args(rest).arg(binary);
            command
        }
    }
}

fn last_lines(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LINES_SHOWN)..].join("\n")
}

/// The last errors in a log, without their backtraces.
fn errors(log: &str) -> String {
    let errors: Vec<&str> = log.lines().filter(|line| line.contains(r#""level":"ERROR""#)).collect();
    let last = &errors[errors.len().saturating_sub(ERRORS_SHOWN)..];
    let short = |line: &&str| line.split(r#","backtrace""#).next().unwrap_or_default().to_owned();
    last.iter().map(short).collect::<Vec<_>>().join("\n")
}

/// Finds free ports. They are below the range for outgoing connections, so that a port stays free while its
/// node is down. Each process starts its search in a different block, so that concurrent tests do not
/// conflict.
pub fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    static BLOCK: AtomicU32 = AtomicU32::new(0);
    const BLOCK_PORTS: u32 = 40;
    const BLOCKS: u32 = 525;
    const FIRST: u32 = 11_000;
    assert!(count <= BLOCK_PORTS as usize, "more ports than in a block");
    for _ in 0..BLOCKS {
        let block = (std::process::id() * 7 + BLOCK.fetch_add(1, Ordering::Relaxed)) % BLOCKS;
        let first = FIRST + block * BLOCK_PORTS;
        let ports = (first..).take(count).map(|port| port as u16);
        let free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).is_ok();
        if ports.clone().all(|port| free(&port)) {
            return Ok(ports.collect());
        }
    }
    let what = "no block of free ports on 127.0.0.1";
    Err(io::Error::new(ErrorKind::AddrInUse, what))
}

#[cfg(test)]
mod tests;
