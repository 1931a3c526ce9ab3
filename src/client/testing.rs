//! A cluster of real nodes for one test, which can kill and pause them. It runs `quorate dev --temporary`.

use std::ffi::{OsStr, OsString};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::task::spawn_blocking;

use quorate_base::env::sync::Locked;

use crate::kv::Kv;

const LOG_LINES_SHOWN: usize = 30;

/// A new cluster on free ports. Its processes and files are removed when it is dropped, and also if the test is killed.
///
/// Dropping it prints the end of each log, which `cargo test` shows only for a failed test.
pub struct Cluster {
    path: OsString,
    program: Arc<Mutex<Program>>,
    description: Description,
}

/// A node of a [`Cluster`]. It keeps its addresses when it restarts.
#[derive(Debug, Clone, Deserialize)]
#[non_exhaustive]
pub struct Node {
    /// `n1`, `n2` and so on.
    pub name: String,
    /// The address for gRPC.
    pub client: String,
    /// The address of the console and the metrics.
    pub http: String,
    /// The address of the HTTP API.
    pub api: String,
    /// The address of the etcd API.
    pub etcd: String,
    /// The file with its log.
    pub log: PathBuf,
}

#[derive(Deserialize)]
struct Description {
    endpoints: String,
    nodes: Vec<Node>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Answer {
    Failed { error: String },
    Done { node: String },
}

impl Cluster {
    /// Starts three nodes and waits until they are ready. The program is `QUORATE_BINARY`, or `quorate` in `PATH`.
    pub async fn start() -> io::Result<Cluster> {
        Cluster::start_nodes(3).await
    }

    /// Like [`Cluster::start`], with 1 to 9 nodes.
    pub async fn start_nodes(nodes: usize) -> io::Result<Cluster> {
        let program = std::env::var_os("QUORATE_BINARY").filter(|path| !path.is_empty());
        Cluster::start_program(program.unwrap_or("quorate".into()), nodes).await
    }

    /// Like [`Cluster::start_nodes`], with the path of the program.
    pub async fn start_program(program: impl AsRef<OsStr>, nodes: usize) -> io::Result<Cluster> {
        let path = program.as_ref().to_owned();
        let mut program = Program::spawn(&path, nodes)?;
        let start = move || {
            let description = program.read()?;
            Ok(Cluster { path, program: Arc::new(Mutex::new(program)), description })
        };
        spawn_blocking(start).await?
    }

    /// The addresses of all nodes, for [`Kv::connect_with`] or `QUORATE_ENDPOINTS`.
    pub fn endpoints(&self) -> &str {
        &self.description.endpoints
    }

    /// All nodes, including killed ones.
    pub fn nodes(&self) -> &[Node] {
        &self.description.nodes
    }

    /// A new client.
    pub fn connect(&self) -> Kv {
        Kv::connect(self.endpoints()).expect("the program prints valid addresses")
    }

    /// Makes a shard begin at a key, unless one does. Turns merging off, so that the shards stay apart.
    pub async fn split(&self, key: impl AsRef<[u8]>) -> io::Result<()> {
        let at: String = key.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
        self.run(&["placement", "set", "merge_bytes", "0"]).await?;
        self.run(&["shard", "split", "--hex", "--at", &at]).await
    }

    /// The name of the node that leads the shard of a key.
    pub async fn leader(&self, key: impl AsRef<[u8]>) -> io::Result<String> {
        self.ask(format!("leader {}", encode(key.as_ref()))).await
    }

    /// Like [`Cluster::leader`], for a key in a keyspace.
    pub async fn leader_within(&self, keyspace: &str, key: impl AsRef<[u8]>) -> io::Result<String> {
        self.ask(format!("leader {} {keyspace}", encode(key.as_ref()))).await
    }

    /// Kills the node that leads the shard of a key, and returns its name.
    pub async fn kill_leader(&self, key: impl AsRef<[u8]>) -> io::Result<String> {
        self.ask(format!("kill-leader {}", encode(key.as_ref()))).await
    }

    /// Ends a node with SIGKILL. It stays down until its restart.
    pub async fn kill(&self, node: &str) -> io::Result<()> {
        self.ask(format!("kill {node}")).await.map(drop)
    }

    /// Stops a node with SIGSTOP. Its connections stay open, but it does not answer.
    pub async fn pause(&self, node: &str) -> io::Result<()> {
        self.ask(format!("pause {node}")).await.map(drop)
    }

    /// Lets a paused node continue.
    pub async fn resume(&self, node: &str) -> io::Result<()> {
        self.ask(format!("resume {node}")).await.map(drop)
    }

    /// Starts a node again with its data. If a majority runs, waits until the node is ready.
    pub async fn restart(&self, node: &str) -> io::Result<()> {
        self.ask(format!("restart {node}")).await.map(drop)
    }

    /// Runs a command for this cluster. Variables for another one, such as its TLS directory, must not apply.
    async fn run(&self, arguments: &[&str]) -> io::Result<()> {
        let mut command = Command::new(&self.path);
        command.args(["--endpoints", self.endpoints()]).args(arguments);
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"QUORATE_"))
        {
            command.env_remove(name);
        }

        let output = spawn_blocking(move || command.output()).await??;
        if output.status.success() {
            return Ok(());
        }
        Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
    }

    /// Cancel-safe: the thread still reads the answer, so the next command does not get it.
    async fn ask(&self, command: String) -> io::Result<String> {
        let program = Arc::clone(&self.program);
        match spawn_blocking(move || program.locked().ask(&command)).await?? {
            Answer::Done { node } => Ok(node),
            Answer::Failed { error } => Err(io::Error::other(error)),
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in self.nodes() {
            let log = std::fs::read_to_string(&node.log).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let shown = &lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..];
            eprintln!("--- end of the log of {}\n{}", node.name, shown.join("\n"));
        }
    }
}

/// The running `quorate dev`, with pipes for its three streams. Its calls block.
struct Program(Child);

impl Program {
    fn spawn(path: &OsStr, nodes: usize) -> io::Result<Program> {
        let mut command = Command::new(path);
        command.args(["dev", "--temporary", "-o", "json", "--nodes", &nodes.to_string()]);
        // In its own group, the program survives a kill of the test's group, and can remove its files.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

        command.spawn().map(Program).map_err(|error| {
            let advice =
                "put the program from the archive of a release into PATH, or set QUORATE_BINARY to its path";
            io::Error::new(error.kind(), format!("start {}: {error}; {advice}", path.display()))
        })
    }

    fn ask(&mut self, command: &str) -> io::Result<Answer> {
        writeln!(self.0.stdin.as_mut().expect("it is a pipe"), "{}", command.replace('\n', " "))?;
        self.read()
    }

    fn read<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        // The buffer can be dropped, since the program prints nothing more before the next command.
        let mut output = BufReader::new(self.0.stdout.as_mut().expect("it is a pipe"));
        let mut line = String::new();
        if output.read_line(&mut line)? == 0 {
            let errors = io::read_to_string(self.0.stderr.as_mut().expect("it is a pipe"))?;
            return Err(io::Error::other(format!("quorate dev has ended: {}", errors.trim())));
        }
        Ok(serde_json::from_str(&line)?)
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // This closes the input first, which ends the cluster.
        let _ = self.0.wait();
    }
}

fn encode(key: &[u8]) -> String {
    key.iter().map(|byte| format!("%{byte:02x}")).collect()
}
