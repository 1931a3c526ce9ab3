//! The temporary node of a proof: a child process with its own CA, in a folder of its own.
//!
//! ```text
//! PROVE-DIR/quorate-proof-1597676574/    log, node/certs, node/data
//! ```
//!
//! When its standard input is closed, the child ends and removes the folder, so neither outlives this process. If both are killed,
//! the next run removes it. Both have the log open, and share a lock on it. So a folder whose log is not locked is used by no process, and only such folders are removed.

use std::fs::File;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io};

use tokio::time::{Instant, sleep};

use quorate_api::wire::channel::GrpcChannel;
use quorate_api::wire::tls::directory::ClientTls;
use quorate_base::env::clock::Clock;
use quorate_base::env::rng::Randomness;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::offload;
use quorate_client::RequestIds;
use quorate_client::endpoints::Endpoints;

use crate::commands::common::context::Context;
use crate::commands::common::environment::Environment;
use crate::commands::common::failure::Failure;
use crate::commands::common::global::Global;
use crate::commands::security::cert::authority::Holder;
use crate::commands::security::cert::now_s;
use crate::commands::security::cert::store::Store;

const FOLDER_PREFIX: &str = "quorate-proof-";
const LOG: &str = "log";
/// Has everything but the log, which must be removed last.
const CONTENT: &str = "node";
const NODE_NAME: &str = "proof";
const CLIENT_NAME: &str = "client";
/// Time limit for the start of the node, and for its requests.
const WAIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A running node. Dropping it kills the process and removes its data.
pub(super) struct TemporaryNode {
    child: Child,
    /// `host:port` for clients.
    address: String,
    folder: LockedFolder,
}

impl TemporaryNode {
    /// Starts an empty node in a new folder of `dir`.
    pub(super) fn spawn(dir: &Path, engine: Option<&str>) -> Result<TemporaryNode, Failure> {
        let folder = LockedFolder::create(dir)
            .map_err(|error| Failure::error(format!("{}: {error}", dir.display())))?;
        // Other users of the machine can reach the ports.
        let certificates = Store::new(&folder.certificates());
        let authority = certificates.create_authority("", now_s())?;
        certificates.issue(&authority, Holder::Node, NODE_NAME, None, now_s())?;
        certificates.issue(&authority, Holder::Client, CLIENT_NAME, None, now_s())?;
        let [address, node, http] = free_addresses()?;
        let mut command = Command::new(program());
        command.args([
            "serve",
            "--stop-on-stdin-close",
            "--name",
            NODE_NAME,
            "--log",
            "warn",
            "--log-format",
            "text",
        ]);
        command.args(["--listen-client", &address, "--listen-node", &node, "--listen-http", &http]);
        // The node shares the memory of this command.
        command.args(["--cache-bytes", "64MiB"]);
        command.arg("--data-dir").arg(folder.path.join(CONTENT).join("data"));
        command.arg("--remove-after-stop").arg(&folder.path);
        command.arg("--tls-dir").arg(certificates.directory(NODE_NAME));
        command.args(engine.into_iter().flat_map(|engine| ["--engine", engine]));
        // The variables are meant for the real cluster and its storage. Ctrl-C must reach only this process.
        command.env_clear().process_group(0);
        command.stdin(Stdio::piped()).stdout(folder.log.try_clone()?).stderr(folder.log.try_clone()?);
        Ok(TemporaryNode { child: command.spawn()?, address, folder })
    }

    /// Waits until the node is ready. Returns a context for commands against it, which prints nothing.
    pub(super) async fn ready(&mut self, parent: &Context) -> Result<Context, Failure> {
        let context = self.context(parent.global.clone());
        let (admin, until) = (context.admin()?, Instant::now() + WAIT);
        while !admin.is_ready(&self.address, 10 * POLL_INTERVAL).await.unwrap_or(false) {
            if self.end().is_some() || Instant::now() >= until {
                return Err(Failure::error("the node did not become ready"));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(context)
    }

    /// How the process has ended, with the last line of its log; `None` while it runs.
    pub(super) fn end(&mut self) -> Option<String> {
        let status = self.child.try_wait().ok()??;
        let log = fs::read_to_string(self.folder.path.join(LOG)).unwrap_or_default();
        Some(format!(
            "the node has ended ({status}); its last line: {}",
            log.lines().last().unwrap_or("none")
        ))
    }

    /// Whether a signal has ended the process, as it does when memory runs out.
    pub(super) fn was_killed(&mut self) -> bool {
        self.child.try_wait().is_ok_and(|status| status.is_some_and(|status| status.signal().is_some()))
    }

    /// Like dropping it, but on another thread: large files take long to delete. If the call is dropped, that waits for the
    /// deletion, since the process may be about to end.
    pub(super) async fn remove(self) {
        let removal = Removal(Arc::new(Mutex::new(Some(self))));
        let _at_the_latest = removal.clone();
        offload(move || drop(removal)).await;
    }

    fn context(&self, global: Global) -> Context {
        let tls_dir = self.folder.certificates().join(CLIENT_NAME);
        let tls = ClientTls::new(&tls_dir);
        let global = Global {
            endpoints: vec![Endpoints(vec![self.address.clone()])],
            tls_dir: Some(tls_dir),
            tls_name: None,
            access_token_file: None,
            timeout: Some(WAIT),
            cluster: None,
            ..global
        };
        let channel = move || Arc::new(GrpcChannel::of_client_with_tls(tls.clone())) as _;
        let ids = || RequestIds::new(|| Clock::system().wall_ms(), || Randomness.bytes());
        Context::new(global, Environment::new(channel, ids, io::empty(), io::sink(), io::sink()))
    }
}

impl Drop for TemporaryNode {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The first clone that is dropped drops the node, and the others wait for that.
#[derive(Clone)]
struct Removal(Arc<Mutex<Option<TemporaryNode>>>);

impl Drop for Removal {
    fn drop(&mut self) {
        *self.0.locked() = None;
    }
}

/// A folder that is removed when this is dropped, or by [`remove_abandoned`] after a crash.
struct LockedFolder {
    path: PathBuf,
    log: File,
}

impl LockedFolder {
    fn create(dir: &Path) -> io::Result<LockedFolder> {
        if dir.is_file() {
            return Err(io::ErrorKind::NotADirectory.into());
        }
        fs::create_dir_all(dir)?;
        let path = dir.join(format!("{FOLDER_PREFIX}{:020}", Randomness.number()));
        fs::create_dir(&path)?;
        // The log gets its name after its lock, or another run could take the folder for an abandoned one.
        let draft = path.join("draft");
        let log = File::create_new(&draft).and_then(|log| {
            log.lock()?;
            fs::rename(&draft, path.join(LOG)).map(|()| log)
        });
        let log = log.inspect_err(|_| drop(remove_folder(&path)))?;
        Ok(LockedFolder { path, log })
    }

    fn certificates(&self) -> PathBuf {
        self.path.join(CONTENT).join("certs")
    }
}

impl Drop for LockedFolder {
    fn drop(&mut self) {
        // What remains is removed, or reported, before the next proof.
        let _ = remove_folder(&self.path);
    }
}

/// Fails unless a proof can create its folder in `dir`.
pub(super) fn check_dir(dir: &Path) -> Result<(), Failure> {
    LockedFolder::create(dir).map(drop).map_err(|error| {
        Failure::bad_input(format!(
            "{}: {error}; choose another --prove-dir, or use --prove never",
            dir.display()
        ))
    })
}

/// Removes the folders that killed runs of this user have left in `dir`. Returns whether other folders are still in use. The
/// error names the folder.
pub(super) fn remove_abandoned(dir: &Path) -> Result<bool, String> {
    let is_own = |entry: &fs::DirEntry| {
        let user = rustix::process::geteuid().as_raw();
        let name = entry.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(FOLDER_PREFIX));
        number.is_some_and(|number| number.len() == 20 && number.parse::<u64>().is_ok())
            && entry.metadata().is_ok_and(|found| found.is_dir() && found.uid() == user)
    };
    let mut is_any_used = false;
    for path in fs::read_dir(dir).into_iter().flatten().flatten().filter(is_own).map(|entry| entry.path()) {
        match File::options().append(true).open(path.join(LOG)) {
            Ok(log) if log.try_lock().is_ok() => {
                remove_folder(&path).map_err(|error| format!("remove {}: {error}", path.display()))?;
            }
            Ok(_) => is_any_used = true,
            Err(_) => {}
        }
    }
    Ok(is_any_used)
}

/// Removes the folder of a temporary node, its data first.
pub fn remove_folder(folder: &Path) -> io::Result<()> {
    [&folder.join(CONTENT), folder].into_iter().try_for_each(|path| match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    })
}

/// Another program can take a port before the node does. Then the proof fails, and is repeated.
fn free_addresses() -> io::Result<[String; 3]> {
    let bind = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
    let [client, node, http] = [bind()?, bind()?, bind()?].map(|listener| listener.local_addr());
    Ok([client?, node?, http?].map(|address| address.to_string()))
}

/// The program of this process, also after an upgrade has replaced its file.
fn program() -> PathBuf {
    std::env::current_exe().ok().filter(|path| path.exists()).unwrap_or_else(|| "/proc/self/exe".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_folders_of_proofs_without_a_lock_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let used = LockedFolder::create(dir.path()).unwrap();
        let [abandoned, other] = [format!("{:020}", 7), "notes".to_owned()].map(|end| {
            let folder = dir.path().join(format!("{FOLDER_PREFIX}{end}"));
            fs::create_dir_all(folder.join(CONTENT)).unwrap();
            fs::write(folder.join(LOG), "").unwrap();
            folder
        });
        assert_eq!(remove_abandoned(dir.path()), Ok(true));
        assert_eq!([&used.path, &abandoned, &other].map(|path| path.exists()), [true, false, true]);
        drop(used);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
