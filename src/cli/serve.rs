//! `quorate serve`: runs one node.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::Permissions;
use std::io::Read;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::{fs, io};

use clap::CommandFactory as _;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tracing::{error, info, warn};

use quorate_base::env::faults::{Faults, FaultsFile, POLL_INTERVAL};
use quorate_base::env::files::keep_new_files_private;
use quorate_base::env::tasks::offload;
use quorate_base::telemetry::log;
use quorate_base::telemetry::resources::{Resources, refuse_huge_pages};
use quorate_server as server;
use quorate_server::start::config;
use quorate_server::start::config::flags::ServeFlags;
use quorate_server::start::config::variables::unknown_variables;
use quorate_server::start::config::{ConfigError, Loaded};
use quorate_server::start::options::LogFormat;
use quorate_server::{Machine, Running, StartError};
use quorate_tools::commands::common::failure::{EXIT_ERROR, Failure};
use quorate_tools::commands::copies::backup_run::node::remove_folder;

use crate::cli::{Cli, allocator};

/// The node failed while running (`EX_SOFTWARE`). The log contains the reason.
pub const EXIT_FATAL: u8 = 70;

const HELP: &str = "\
Every option can be given as a flag, as an environment variable, or as a key in the file of
--config. A flag has precedence over the variable, the variable over the file.

Examples:
  A single node with its data in ./quorate-data:
    quorate serve

  The first of three nodes; all of them get the same list and token:
    quorate serve --name n1 --data-dir /var/lib/quorate \\
      --initial-cluster n1=10.0.0.1:7401,n2=10.0.0.2:7401,n3=10.0.0.3:7401 \\
      --initial-cluster-token blue --listen-client 10.0.0.1:7400 \\
      --listen-node 10.0.0.1:7401 --insecure

  The same with a configuration file:
    quorate serve --config /etc/quorate.toml

Exit codes: 0 stopped by a signal, 1 error at the start, 3 invalid input, 70 failed while running";

/// Options of `quorate serve`.
#[derive(Debug, Clone, clap::Args)]
#[command(after_help = HELP)]
pub struct Args {
    #[command(flatten)]
    flags: ServeFlags,

    /// Only check the options and the files of certificates. Opens no port and does not touch the data directory
    #[arg(long)]
    check: bool,

    /// Stop when standard input is closed, so that the node does not outlive its parent process
    #[arg(long, hide = true)]
    stop_on_stdin_close: bool,

    /// Remove this folder after the stop, which no second signal shortens. For a node whose parent process may be killed
    #[arg(long, value_name = "DIR", hide = true, requires = "stop_on_stdin_close")]
    remove_after_stop: Option<PathBuf>,

    /// Inject the faults that this file describes, for tests. The file is read ten times a second
    #[arg(long, value_name = "FILE", hide = true)]
    faults_file: Option<PathBuf>,
}

/// Creates the data directory of a container image. New volumes copy its mode, so that the node can run as
/// any user.
pub fn make_data_directory(path: &Path) -> Result<(), Failure> {
    let made = fs::create_dir(path).and_then(|()| fs::set_permissions(path, Permissions::from_mode(0o1777)));
    made.map_err(|error| Failure::bad_input(format!("create {}: {error}", path.display())))
}

/// Runs a node until it is stopped or fails.
pub async fn run(args: Args) -> Result<(), Failure> {
    let folder = args.remove_after_stop.clone();
    Box::pin(serve(args)).await?;

    let Some(folder) = folder else {
        return Ok(());
    };
    remove_folder(&folder).map_err(|error| Failure::error(format!("remove {}: {error}", folder.display())))
}

async fn serve(args: Args) -> Result<(), Failure> {
    keep_new_files_private();
    let huge_pages = refuse_huge_pages();
    let unknown = unknown_variables(std::env::vars_os(), &known_variables()).map_err(invalid_options)?;
    let Loaded { options, warnings } = config::load_with_warnings(&args.flags).map_err(invalid_options)?;
    let format = match options.log_format {
        LogFormat::Auto => log::Format::Auto,
        LogFormat::Text => log::Format::Text,
        LogFormat::Json => log::Format::Json,
    };
    log::install(&options.log, format).map_err(|error| Failure::bad_input(error.to_string()))?;
    if let Err(error) = huge_pages {
        info!(%error, "transparent huge pages not turned off; they can multiply the memory of the node");
    }
    for variable in unknown {
        warn!(variable, "unknown environment variable ignored");
    }
    for (option, reason) in warnings {
        warn!(option, reason, "value of an option may be a mistake");
    }
    if args.check {
        server::start::check(&options).await.map_err(not_started)?;
        println!("the configuration is valid");
        return Ok(());
    }
    let mut stops = Stops::listen(args.stop_on_stdin_close)?;
    info!(name = %options.name, data_dir = %options.data_dir.display(), version = env!("CARGO_PKG_VERSION"), "starting");
    if let Some(limit_bytes) =
        Resources::find().within(options.memory_bytes.map(|given| given.0)).memory_limit_bytes
    {
        allocator::keep_within(limit_bytes)?;
    }
    let (machine, _failing) = machine(args.faults_file);
    let auto_join = options.auto_join;
    let mut running = tokio::select! {
        biased;
        // An abandoned start could still create files in a folder that is being removed.
        why = stops.next(), if args.remove_after_stop.is_none() => {
            info!(why, "stopped before the node was up");
            return Ok(());
        }
        started = server::start(options, machine) => match started {
            Err(StartError::SetAside(folder)) => {
                warn!(former_data = %folder.display(), "node was removed from the cluster; joining as a new node");
                return Err(start_again());
            }
            started => started.map_err(not_started)?,
        },
    };
    info!(client = %running.client_address, node = %running.node_address, http = %running.http_address, "running");
    let (ready, was_ready) = (running.ready(), Cell::new(false));
    tokio::select! {
        biased;
        reason = running.failed() => {
            // Placement has removed the node during its start. The next start sets its data aside.
            if auto_join && running.was_removed() && !was_ready.get() {
                return Err(start_again());
            }
            error!(reason, "node failed");
            Err(Failure::new(EXIT_FATAL, reason))
        }
        why = stops.next() => match args.remove_after_stop {
            // A service manager sends SIGTERM as soon as the parent process has ended.
            Some(_) => running.stop().await.map_err(not_started),
            None => stop(running, stops, why).await,
        },
        never = announce_readiness(ready, &was_ready) => match never {},
    }
}

/// Replaces the process by a new one with the same arguments, since a process has only one identity. Returns only if that
/// fails.
fn start_again() -> Failure {
    log::flush();
    let error = match std::env::current_exe() {
        Ok(program) => Command::new(program).args(std::env::args_os().skip(1)).exec(),
        Err(error) => error,
    };
    Failure::error(format!("restart as a new node: {error}; start the node again"))
}

/// The environment variables that any command reads.
fn known_variables() -> BTreeSet<String> {
    // No option shows these.
    let mut known = BTreeSet::from(["QUORATE_ACCESS_TOKEN", "QUORATE_FENCE"].map(str::to_owned));
    let mut commands = vec![Cli::command()];
    while let Some(command) = commands.pop() {
        let variables = command.get_arguments().filter_map(clap::Arg::get_env);
        known.extend(variables.map(|name| name.to_string_lossy().into_owned()));
        commands.extend(command.get_subcommands().cloned());
    }
    known
}

/// Tells the service manager once that the node is ready.
async fn announce_readiness(mut ready: watch::Receiver<bool>, was_ready: &Cell<bool>) -> ! {
    was_ready.set(ready.wait_for(|ready| *ready).await.is_ok());
    if was_ready.get()
        && let Err(error) = notify_service_manager()
    {
        warn!(%error, "cannot tell the service manager that the node is ready");
    }
    std::future::pending().await
}

/// Sends the message that systemd expects from a service with `Type=notify`. It never waits: the socket is local.
fn notify_service_manager() -> io::Result<()> {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else {
        return Ok(());
    };
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(&socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address).map(drop)
}

/// The clock and files of the node. With a faults file, they fail as it says while the returned task runs.
fn machine(faults_file: Option<PathBuf>) -> (Machine, JoinSet<()>) {
    let mut failing = JoinSet::new();
    let mut machine = Machine::default();
    if let Some(path) = faults_file {
        warn!(path = %path.display(), "fault injection is enabled");
        let (file, files) = FaultsFile::new(path, machine.clock.clone(), machine.files);
        machine.files = files;
        machine.read_delay = Some(file.read_delay());
        failing.spawn(fail(Arc::new(file)));
    }
    (machine, failing)
}

async fn fail(file: Arc<FaultsFile>) {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    let mut before = Ok(Faults::default());
    loop {
        ticks.tick().await;
        let file = Arc::clone(&file);
        let looked = offload(move || file.reload()).await;
        let now = looked.map_err(|error| error.to_string());
        if now != before {
            info!(?now, "injected faults changed");
            before = now;
        }
    }
}

async fn stop(running: Running, mut stops: Stops, why: &'static str) -> Result<(), Failure> {
    info!(why, "stopping; another signal ends the process immediately");
    tokio::select! {
        biased;
        stopped = running.stop() => {
            stopped.map_err(not_started)?;
            info!("stopped");
            Ok(())
        }
        why = stops.next_signal() => {
            warn!(why, "ended before the stop was complete; acknowledged writes are on disk");
            log::flush();
            // Returning would wait for blocked threads.
            std::process::exit(EXIT_ERROR.into());
        }
    }
}

/// The signals that stop the process, and the end of standard input. SIGHUP does not stop it: hooks send it after the
/// renewal of a certificate, and a terminal when it is closed.
struct Stops {
    hangup: Signal,
    terminate: Signal,
    interrupt: Signal,
    stdin: Option<oneshot::Receiver<()>>,
}

impl Stops {
    fn listen(stdin: bool) -> Result<Stops, Failure> {
        Ok(Stops {
            hangup: signal(SignalKind::hangup())?,
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            stdin: stdin.then(watch_stdin).transpose()?,
        })
    }

    /// The next reason to stop. Cancel-safe.
    async fn next(&mut self) -> &'static str {
        let ended = async {
            match &mut self.stdin {
                // An error means that the thread ended, which happens only at the end of standard input.
                Some(ended) => ended.await.unwrap_or_default(),
                None => std::future::pending().await,
            }
        };
        let (terminate, interrupt) = (&mut self.terminate, &mut self.interrupt);
        let ignored = async {
            while self.hangup.recv().await.is_some() {
                info!("SIGHUP ignored; changed certificates are used without it");
            }
            std::future::pending::<!>().await
        };
        tokio::select! {
            biased;
            never = ignored => match never {},
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "SIGINT",
            () = ended => {
                self.stdin = None;
                "the end of standard input"
            }
        }
    }

    /// The next signal. The end of standard input does not count. Cancel-safe.
    async fn next_signal(&mut self) -> &'static str {
        self.stdin = None;
        self.next().await
    }
}

/// Watches standard input on its own thread: the tokio runtime would wait for a pending read at its end.
fn watch_stdin() -> Result<oneshot::Receiver<()>, Failure> {
    let (ended, receiver) = oneshot::channel();
    let watch = move || {
        let mut bytes = [0; 256];
        let mut stdin = io::stdin().lock();
        while stdin.read(&mut bytes).is_ok_and(|count| count > 0) {}
        // Fails if the node is stopping already.
        let _ = ended.send(());
    };
    std::thread::Builder::new().name("stdin".into()).spawn(watch)?;
    Ok(receiver)
}

fn invalid_options(error: ConfigError) -> Failure {
    Failure::bad_input(error.to_string())
}

fn not_started(error: StartError) -> Failure {
    match error.is_bad_input() {
        true => Failure::bad_input(error.to_string()),
        false => Failure::error(error.to_string()),
    }
}
