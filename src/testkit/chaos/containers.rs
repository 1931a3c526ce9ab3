//! The nodes as containers of a running compose project. Injects faults with the docker command.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use tokio::time::Instant;

/// The client port inside a container.
const CLIENT_PORT: &str = "7400";
/// The service of `deploy/compose.yaml` that is not a node. docker-compose 1 lists it even if its profile is off.
const BACKUP_SERVICE: &str = "backup";
/// How long a node may take to shut down, in seconds.
const STOP_WITHIN_S: &str = "30";
/// Interval between checks for restarted containers. Each check runs a command.
const LOOK_INTERVAL: Duration = Duration::from_secs(3);

/// The containers of a compose file, numbered from 0 and sorted by name. Dropping it does not change them.
#[derive(Debug)]
pub struct Containers {
    nodes: Vec<Container>,
    looked: Option<Instant>,
}

#[derive(Debug)]
struct Container {
    service: String,
    id: String,
    network: String,
    client_address: String,
    /// How often docker restarted the container after it had ended.
    restarts: u64,
}

impl Containers {
    /// Finds the running containers of all services of the file, except `backup`.
    ///
    /// # Errors
    /// If docker is missing, the file is invalid, or a service has no running container.
    pub fn find(file: &Path) -> io::Result<Containers> {
        let compose = Compose::find(file)?;
        let services = compose.run(&["config", "--services"])?;
        let mut services: Vec<&str> = services.split_whitespace().collect();
        services.retain(|service| *service != BACKUP_SERVICE);
        services.sort_unstable();
        let nodes = services.into_iter().map(|service| compose.container(service));
        Ok(Containers { nodes: nodes.collect::<io::Result<_>>()?, looked: None })
    }

    /// The number of containers.
    pub fn count(&self) -> usize {
        self.nodes.len()
    }

    /// The names of the services.
    pub fn names(&self) -> Vec<String> {
        let nodes = self.nodes.iter();
        nodes.map(|node| node.service.clone()).collect()
    }

    /// The client addresses of the containers.
    pub fn addresses(&self) -> Vec<String> {
        let nodes = self.nodes.iter();
        nodes.map(|node| node.client_address.clone()).collect()
    }

    /// Runs one docker command for all these containers.
    pub fn all(&self, command: &str, nodes: &[usize]) -> io::Result<()> {
        let ids = nodes.iter().map(|node| self.nodes[*node].id.as_str());
        let arguments: Vec<&str> = [command].into_iter().chain(ids).collect();
        docker(&arguments).map(|_| ())
    }

    /// Shuts a container down and starts it again.
    pub async fn restart(&self, node: usize) -> io::Result<()> {
        let id = &self.nodes[node].id;
        let mut restart = tokio::process::Command::new("docker");
        let restart = restart.args(["restart", "--time", STOP_WITHIN_S, id]);
        output_of("docker restart", restart.kill_on_drop(true).output().await?).map(|_| ())
    }

    /// Disconnects a container from its network, or reconnects it.
    pub fn set_isolated(&self, node: usize, isolated: bool) -> io::Result<()> {
        let Container { service, id, network, .. } = &self.nodes[node];
        let done = if isolated {
            docker(&["network", "disconnect", network, id])
        } else {
            docker(&["network", "connect", "--alias", service, network, id])
        };
        match done {
            // The container is already in the desired state.
            Err(error) if error.to_string().contains("already") => Ok(()),
            Err(error) if error.to_string().contains("is not connected") => Ok(()),
            done => done.map(|_| ()),
        }
    }

    /// Containers that ended and were restarted since the last call. Checks only every few seconds.
    pub fn ended(&mut self) -> Vec<(usize, String)> {
        if self.looked.is_some_and(|looked| looked.elapsed() < LOOK_INTERVAL) {
            return Vec::new();
        }
        self.looked = Some(Instant::now());
        let mut ended = Vec::new();
        for (index, node) in self.nodes.iter_mut().enumerate() {
            let inspected = docker(&["inspect", "--format", "{{.RestartCount}}", &node.id]);
            let count = inspected.ok().and_then(|count| count.trim().parse().ok());
            let count: u64 = count.unwrap_or(node.restarts);
            if count > node.restarts {
                ended.push((index, format!("restarted {count} times")));
            }
            node.restarts = count;
        }
        ended
    }

    /// The last log lines of each container.
    pub fn logs(&self) -> String {
        let logs = self.nodes.iter().map(|node| {
            let service = &node.service;
            let log = docker(&["logs", "--tail", "40", &node.id]);
            let log = log.unwrap_or_else(|error| error.to_string());
            format!("--- end of {service}'s log\n{log}")
        });
        logs.collect::<Vec<_>>().join("\n")
    }
}

/// The installed compose program with its file.
struct Compose {
    program: Vec<&'static str>,
    file: PathBuf,
}

impl Compose {
    fn find(file: &Path) -> io::Result<Compose> {
        let programs = [vec!["docker", "compose"], vec!["docker-compose"]];
        let works = |program: &Vec<&str>| {
            let mut version = Command::new(program[0]);
            let output = version.args(&program[1..]).arg("version").output();
            output.is_ok_and(|output| output.status.success())
        };
        let program = programs.into_iter().find(works);
        let program = program
            .ok_or_else(|| io::Error::other("neither docker compose nor docker-compose is installed"))?;
        let file = file.to_owned();
        Ok(Compose { program, file })
    }

    fn run(&self, arguments: &[&str]) -> io::Result<String> {
        let mut command = Command::new(self.program[0]);
        command.args(&self.program[1..]).arg("--file").arg(&self.file);
        let output = command.args(arguments).output()?;
        output_of(&format!("compose {}", arguments.join(" ")), output)
    }

    fn container(&self, service: &str) -> io::Result<Container> {
        let id = self.run(&["ps", "--quiet", service])?.trim().to_owned();
        if id.is_empty() {
            let file = self.file.display();
            let what =
                format!("service {service} of {file} is not running; start all services first (deploy/up)");
            return Err(io::Error::other(what));
        }
        let address = self.run(&["port", service, CLIENT_PORT])?;
        let networks = "{{range $name, $_ := .NetworkSettings.Networks}}{{$name}} {{end}}";
        let networks = docker(&["inspect", "--format", networks, &id])?;
        let network = networks.split_whitespace().next();
        let network =
            network.ok_or_else(|| io::Error::other(format!("the container of {service} has no network")))?;
        Ok(Container {
            service: service.to_owned(),
            network: network.to_owned(),
            client_address: address.trim().to_owned(),
            id,
            restarts: 0,
        })
    }
}

fn docker(arguments: &[&str]) -> io::Result<String> {
    let output = Command::new("docker").args(arguments).output()?;
    output_of(&format!("docker {}", arguments.join(" ")), output)
}

/// The output of a command, or its error output as an error if it failed.
fn output_of(what: &str, output: Output) -> io::Result<String> {
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    let message = message.trim();
    Err(io::Error::other(format!("{what}: {message}")))
}
