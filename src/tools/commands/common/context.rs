//! The context of a command: common options, input and output, and clients created from both.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use serde_json::Value as Json;
use tokio::signal::unix::{SignalKind, signal};

use quorate_api::error::Error;
use quorate_base::types::ClusterId;
use quorate_base::types::command::command_with;
use quorate_client::sender::{Options, Polls};
use quorate_client::{Admin, Kv, Sender, Snapshots};

use crate::commands::common::environment::Environment;
use crate::commands::common::failure::Failure;
use crate::commands::common::global::Global;
use crate::commands::common::text::Format;

/// Time limit of each request including retries, unless `--timeout` is given.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Does a part of a command until Ctrl-C, so that the command can report how much is done.
pub async fn until_interrupted<T>(part: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => Err(Failure::error("interrupted")),
        done = part => done,
    }
}

/// The same, but also until SIGTERM, with which schedulers stop a job. It is for the last part of a command that prints an undo,
/// since that signal no longer ends the process afterward.
pub async fn until_stopped<T>(part: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    tokio::select! {
        biased;
        Ok(()) = stop_signal() => Err(Failure::error("interrupted")),
        done = part => done,
    }
}

/// Waits for Ctrl-C or SIGTERM.
pub async fn stop_signal() -> std::io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        biased;
        result = tokio::signal::ctrl_c() => result,
        _ = terminate.recv() => Ok(()),
    }
}

/// The context in which every command runs.
pub struct Context {
    /// The common options.
    pub global: Global,
    /// Input, output and network.
    pub environment: Environment,
    /// All clients of the command's endpoints choose their cluster from the same answers.
    polls: Arc<Polls>,
    /// See [`Context::lasting_admin`].
    lasting_sender: OnceLock<Arc<Sender>>,
    /// See [`Context::pin_cluster`].
    pinned_cluster: OnceLock<ClusterId>,
}

impl Context {
    pub fn new(global: Global, environment: Environment) -> Context {
        Context {
            global,
            environment,
            polls: Arc::default(),
            lasting_sender: OnceLock::new(),
            pinned_cluster: OnceLock::new(),
        }
    }

    /// Asks for the id of the cluster. Later clients accept only that cluster, and suggested commands name it.
    ///
    /// Call it before any work that can print a position: a version, a line of an import, or the rest of an export. After a
    /// restore, another cluster answers at the same addresses. It would accept the position, and lack what came before.
    pub async fn pin_cluster(&self, deadline: Duration) -> Result<(), Failure> {
        let status = self.lasting_admin()?.status(Some(deadline)).await.map_err(failure_of_pinning)?;
        self.pinned_cluster.get_or_init(|| status.cluster);
        Ok(())
    }

    /// Refuses endpoints of several clusters, unless `--cluster` selects one. Otherwise their order would decide which one
    /// a command changes. Call it before the change of many keys; [`Context::admin`] checks its changes itself.
    pub async fn check_endpoints(&self) -> Result<(), Failure> {
        if self.cluster().is_none() {
            self.admin()?.check_endpoints().await?;
        }
        Ok(())
    }

    /// Formats a command that a message suggests. It works when pasted into a shell: values are quoted, and
    /// the options of the connection are repeated if they were given. It names the cluster if that is pinned.
    pub fn command(&self, words: &str, flags: &[(&str, String)]) -> String {
        self.command_for(self.cluster(), words, flags)
    }

    /// Like [`Context::command`], with a position of this cluster.
    pub fn command_for(&self, cluster: Option<ClusterId>, words: &str, flags: &[(&str, String)]) -> String {
        let mut command = "quorate".to_owned();
        if self.global.has_endpoints {
            command = command_with(&command, &[("endpoints", self.endpoints().join(","))]);
        }
        if let Some(dir) = self.global.tls_dir.as_ref().filter(|_| self.global.has_tls_dir) {
            command = command_with(&command, &[("tls-dir", dir.display().to_string())]);
        }
        if let Some(name) = self.global.tls_name.clone().filter(|_| self.global.has_tls_name) {
            command = command_with(&command, &[("tls-name", name)]);
        }
        if let Some(path) = self.global.access_token_file.as_ref().and_then(|token| token.path.clone()) {
            command = command_with(&command, &[("access-token-file", path)]);
        }
        if let Some(cluster) = cluster {
            command = command_with(&command, &[("cluster", cluster.to_string())]);
        }
        command_with(&format!("{command} {words}"), flags)
    }

    /// A client for keys and values.
    pub fn kv(&self) -> Result<Kv, Failure> {
        Ok(Kv::new(self.sender(0, self.timeout())?))
    }

    /// A client for administration.
    pub fn admin(&self) -> Result<Admin, Failure> {
        let admin = Admin::new(self.sender(0, self.timeout())?);
        Ok(if self.cluster().is_none() { admin.checking_endpoints() } else { admin })
    }

    /// The same client at each call, for a command that runs long and creates other clients again and again. Those begin with the
    /// members that this one has learned, so they work after the endpoints were replaced.
    pub fn lasting_admin(&self) -> Result<Admin, Failure> {
        let sender = match self.lasting_sender.get() {
            Some(sender) => Arc::clone(sender),
            None => self.sender(0, self.timeout())?,
        };
        Ok(Admin::new(Arc::clone(self.lasting_sender.get_or_init(|| sender))))
    }

    /// A client that reads all shards at one timestamp.
    pub fn snapshots(&self) -> Result<Snapshots, Failure> {
        let sender = self.sender(0, self.timeout())?;
        Ok(Snapshots::new(Kv::new(Arc::clone(&sender)), Admin::new(sender)))
    }

    /// Clients of one cluster that use the first of these nodes as long as it answers.
    pub fn clients_of(&self, cluster: ClusterId, nodes: Vec<String>) -> Result<(Kv, Admin), Failure> {
        let sender = self.sender_of(cluster, nodes)?;
        Ok((Kv::new(Arc::clone(&sender)), Admin::new(sender)))
    }

    /// The sender of such clients.
    pub fn sender_of(&self, cluster: ClusterId, nodes: Vec<String>) -> Result<Arc<Sender>, Failure> {
        self.global.tls().map_err(Failure::bad_input)?;
        let options = Options { deadline: self.timeout(), cluster: Some(cluster), ..Options::default() };
        self.new_sender(nodes, options)
    }

    /// A client for keys and values with its own connections and time limit. It connects to the endpoint with
    /// the index `first` first.
    pub fn separate_kv(&self, first: usize, deadline: Duration) -> Result<Kv, Failure> {
        Ok(Kv::new(self.sender(first, deadline)?))
    }

    /// The endpoints in the given order.
    pub fn endpoints(&self) -> Vec<String> {
        let endpoints = self.global.endpoints.iter();
        endpoints.flat_map(|some| some.addresses()).collect()
    }

    /// Time limit of each request including retries.
    pub fn timeout(&self) -> Duration {
        self.global.timeout.unwrap_or(TIMEOUT)
    }

    /// Whether results are printed as JSON.
    pub fn is_json(&self) -> bool {
        self.global.format == Format::Json
    }

    /// Prints one JSON object on its own line.
    pub fn print_json(&self, value: impl Into<Json>) -> Result<(), Failure> {
        self.environment.print(format!("{}\n", value.into()))
    }

    /// Prints a result: `json` with `-o json`, otherwise `line`.
    pub fn print_result(&self, json: impl Into<Json>, line: &str) -> Result<(), Failure> {
        match self.global.format {
            Format::Json => self.print_json(json),
            Format::Table => self.environment.print(format!("{line}\n")),
        }
    }

    /// Writes a remark to standard error. With `-o json` it is left out, because standard error is for the error object.
    pub fn note(&self, text: &str) {
        if !self.is_json() {
            self.environment.notify(text);
        }
    }

    /// Prints the error of a command.
    pub fn print_failure(&self, failure: &Failure) {
        if failure.message.is_none() {
            return;
        }
        match self.global.format {
            Format::Json => self.environment.notify(failure.to_json().to_string()),
            Format::Table => self.environment.notify(format!("error: {failure}")),
        }
    }

    /// The only cluster that may answer.
    fn cluster(&self) -> Option<ClusterId> {
        self.global.cluster.or(self.pinned_cluster.get().copied())
    }

    fn sender(&self, first: usize, deadline: Duration) -> Result<Arc<Sender>, Failure> {
        if self.global.access_token_file.is_some() && self.global.tls_dir.is_none() {
            let reason = "a token is sent only with TLS; add --tls-dir with a directory that has the ca.crt of the cluster";
            return Err(Failure::bad_input(reason));
        }
        self.global.tls().map_err(Failure::bad_input)?;
        self.global.access_token().map_err(Failure::bad_input)?;
        let options = Options { deadline, cluster: self.cluster(), first, ..Options::default() };
        self.new_sender(self.endpoints(), options)
    }

    fn new_sender(&self, endpoints: Vec<String>, options: Options) -> Result<Arc<Sender>, Failure> {
        let ids = Arc::new(self.environment.ids());
        let polls = if endpoints == self.endpoints() { Arc::clone(&self.polls) } else { Arc::default() };
        let sender = Sender::new(self.environment.channel(), endpoints, ids, options)?.with_polls(polls);
        if let Some(lasting) = self.lasting_sender.get() {
            sender.adopt_members(lasting);
        }
        Ok(Arc::new(sender))
    }
}

fn failure_of_pinning(error: Error) -> Failure {
    let is_other_cluster = matches!(error, Error::WrongCluster { .. });
    let mut failure = Failure::from(error);
    if is_other_cluster && let Some(message) = &mut failure.message {
        message.push_str(
            "; check --endpoints; after a restore or a promotion, the new cluster cannot continue or undo a command of \
             the former one, so begin again",
        );
    }
    failure
}
