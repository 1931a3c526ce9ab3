//! Clusters of one node with TLS, which a test uses through a shell.

use std::process::Stdio;

use quorate::testkit::processes::{Options, Processes, free_ports};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::machine::{Permits, take_permit};
use super::manual::root;

/// A working directory. In commands, `NAME:7400` and the other usual ports stand for those of the node with that name.
pub struct Site {
    nodes: Vec<Processes>,
    addresses: Vec<(String, String)>,
    pub directory: TempDir,
    _permit: Permits,
}

impl Site {
    pub fn create() -> Site {
        Site {
            nodes: Vec::new(),
            addresses: Vec::new(),
            directory: tempfile::tempdir().unwrap(),
            _permit: take_permit(),
        }
    }

    /// In the options, `./` is the working directory.
    pub async fn start(&mut self, name: &str, options: &str) {
        let dir = self.directory.path().join(format!("node-{name}"));
        std::fs::create_dir(&dir).unwrap();
        let here = format!("{}/", self.directory.path().display());
        let arguments = options.split(' ').map(|word| word.replace("./", &here)).collect();
        let mut node =
            Processes::new(Options { binary: crate::program(), nodes: 1, dir, arguments }).unwrap();
        let api = format!("127.0.0.1:{}", free_ports(1).unwrap()[0]);
        node.set_arguments(0, &["--listen-etcd", &node.etcd_address(0), "--listen-api", &api]);
        node.start(0).unwrap();

        let ports = [
            (7400, node.client_address(0)),
            (7401, node.node_address(0)),
            (7402, node.http_address(0)),
            (7404, api),
            (2379, node.etcd_address(0)),
        ];
        self.addresses.extend(ports.map(|(port, real)| (format!("{name}:{port}"), real)));
        self.nodes.push(node);
        self.until(&format!("curl --silent --fail --insecure https://{name}:7402/readyz")).await;
    }

    pub fn kill_first(&mut self) {
        self.nodes[0].kill(0).unwrap();
    }

    pub fn with_real_addresses(&self, text: &str) -> String {
        self.addresses.iter().fold(text.to_owned(), |text, (name, real)| text.replace(name, real))
    }

    /// Starts one command, which ends with the returned value.
    pub fn spawn(&self, command: &str) -> Child {
        self.shell(&format!("exec {command}")).stdout(Stdio::null()).spawn().unwrap()
    }

    /// The exit code, and both outputs.
    pub async fn try_run(&self, commands: &str) -> (i32, String) {
        let output = self.shell(&format!("exec 2>&1\n{commands}")).output().await.unwrap();
        (output.status.code().unwrap(), String::from_utf8_lossy(&output.stdout).into_owned())
    }

    pub async fn run(&self, commands: &str) -> String {
        self.expect(commands, 0, "").await
    }

    pub async fn expect(&self, commands: &str, code: i32, text: &str) -> String {
        let (actual, output) = self.try_run(commands).await;
        assert!(
            actual == code && output.contains(text),
            "{commands}\nexpected {code} and {text:?}, but got {actual}:\n{output}"
        );
        output
    }

    /// Repeats commands until they succeed.
    pub async fn until(&self, commands: &str) {
        super::until(commands, async || self.try_run(commands).await.0 == 0).await;
    }

    /// Its commands use the newest node by default.
    fn shell(&self, commands: &str) -> Command {
        let program = crate::program();
        let programs = program.parent().unwrap();
        let path = format!(
            "{}:{}:{}",
            programs.display(),
            root().join("tests/support").display(),
            std::env::var("PATH").unwrap()
        );

        let mut shell = Command::new("sh");
        shell.args(["-ec", &self.with_real_addresses(commands)]).current_dir(self.directory.path());
        shell.env("PATH", path).env("no_proxy", "*").stdin(Stdio::null()).kill_on_drop(true);
        shell.envs(self.nodes.last().map(|node| ("QUORATE_ENDPOINTS", node.client_address(0))));
        shell.env("PYTHONPATH", root().join("clients/python/src")).env("PYTHONDONTWRITEBYTECODE", "1");
        shell
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.nodes.iter().for_each(|node| eprintln!("{}", node.logs()));
        }
    }
}
