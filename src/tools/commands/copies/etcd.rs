//! `quorate etcd copy`: moves the keys and leases of an etcd into a keyspace for etcd clients.

use std::io::{BufRead, BufReader, Read};
use std::path::PathBuf;

use clap::{Args, Subcommand};
use serde_json::json;
use tokio::sync::oneshot;

use quorate_api::error::Error;
use quorate_api::wire::etcd_source::{EtcdSource, SourceError};
use quorate_api::wire::tls::other_server::TlsPaths;
use quorate_base::types::keyspace::{ETCD_KEYSPACE, Keyspace, KeyspaceName};
use quorate_base::types::overview::Arrangement;
use quorate_client::Admin;

use crate::commands::common::context::{Context, until_interrupted};
use crate::commands::common::failure::Failure;
use crate::commands::common::progress::Progress;
use crate::commands::common::render::counted;
use crate::commands::copies::etcd_import::IN_USE;
use crate::etcd_copy::{CopyError, EtcdCopy, Finished, Source};

/// `quorate etcd`.
#[derive(Debug, Subcommand)]
pub enum EtcdCommand {
    /// Copy the keys and leases of an etcd, with their revisions, into a keyspace that no client has used
    Copy(CopyArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "\
Copies all keys and follows their changes. Stop the clients that write to the etcd, and press Enter. The
command then compares all keys, copies the leases, and opens the keyspace. Until then, the keyspace
answers UNAVAILABLE. After Ctrl-C or an error it stays closed, and the same command continues.

Keys keep their revisions, versions and leases. Leases keep their ids, and their time begins anew. The
revision of the keyspace jumps ahead and all earlier ones are compacted, so clients read all keys again.
The etcd is only read. --endpoints and --tls-dir are those of Quorate.

Example:
  quorate etcd copy --from http://127.0.0.1:2379
  quorate etcd copy --from https://old:2379 --cacert ca.crt --cert client.crt --key client.key
  quorate etcd copy --from http://old:2379 --prefix /acme/ --keyspace acme --finish")]
pub struct CopyArgs {
    /// A member of the etcd: http://HOST:PORT or https://HOST:PORT
    #[arg(long, value_name = "URL")]
    from: String,
    /// The CA of the etcd, for https
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// A client certificate for the etcd
    #[arg(long, value_name = "FILE", requires_all = ["key", "cacert"])]
    cert: Option<PathBuf>,
    /// The private key of this certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// The keyspace that gets the keys. That of a tenant must exist
    #[arg(long, value_name = "NAME", default_value = ETCD_KEYSPACE)]
    keyspace: KeyspaceName,
    /// Copy only the keys that begin with this prefix, and their leases
    #[arg(long, value_name = "KEY")]
    prefix: Option<String>,
    /// Do not wait for Enter, because the writers are stopped already
    #[arg(long)]
    finish: bool,
}

pub async fn run(command: EtcdCommand, context: &Context) -> Result<(), Failure> {
    let EtcdCommand::Copy(args) = command;
    let keyspace = Keyspace::for_etcd(args.keyspace.clone());
    let admin = context.admin()?;
    let exists = check_keyspace(&keyspace, &admin).await?;
    let source = args.source(context).await.map_err(|error| args.refusal(error.into()))?;
    let copy = EtcdCopy::begin(source, context.kv()?, keyspace.clone()).await;
    let copy = copy.map_err(|error| args.refusal(error))?;
    let finished = until_interrupted(async {
        if !exists {
            admin.arrange(Arrangement::CreateKeyspace(keyspace), None).await?;
        }
        args.copy(copy, context).await
    });
    let finished = finished.await.map_err(|failure| {
        let next = format!("keyspace {} stays closed; to continue, repeat the command", args.keyspace);
        let is_repeatable = failure.kind != IN_USE;
        let failure = failure.of_several_requests();
        let with_next = |message| if is_repeatable { format!("{message}; {next}") } else { message };
        Failure { message: failure.message.map(with_next), ..failure }
    })?;
    args.report(finished, context)
}

/// Whether the keyspace exists. Only the keyspace `etcd` need not.
async fn check_keyspace(keyspace: &Keyspace, admin: &Admin) -> Result<bool, Failure> {
    let name = &keyspace.name;
    let known = admin.keyspaces(None).await?;
    match known.iter().find(|known| known.keyspace.name == *name) {
        Some(known) if known.retired => {
            Err(Failure::not_found(format!("keyspace {name} was deleted; nothing was changed")))
        }
        Some(known) if known.keyspace != *keyspace => {
            Err(Failure::bad_input(format!("keyspace {name} is not for etcd clients; nothing was changed")))
        }
        None if keyspace.is_of_tenant() => Err(Failure::not_found(format!(
            "there is no keyspace {name}; nothing was changed; create it with `quorate keyspace create {name} --etcd`"
        ))),
        found => Ok(found.is_some()),
    }
}

impl CopyArgs {
    async fn source(&self, context: &Context) -> Result<Source, SourceError> {
        let own = self.cert.clone().zip(self.key.clone());
        let tls = self.cacert.clone().map(|authorities| TlsPaths { authorities, own });
        let client = EtcdSource::connect(&self.from, tls.as_ref(), context.timeout()).await?;
        Ok(Source::new(client, self.prefix.clone().unwrap_or_default().into()))
    }

    async fn copy(&self, mut copy: EtcdCopy, context: &Context) -> Result<Finished, Failure> {
        let mut progress = Progress::start(&context.environment, "copied", None);
        let first = copy.first_pass(&mut |keys, bytes| progress.advance(keys, bytes)).await;
        progress.clear();
        let first = first.map_err(|error| self.failure(error))?;
        if !self.finish {
            let (keys, revision) = (counted(first.keys, "key"), first.revision);
            context.environment.notify(format!(
                "copied {keys} at revision {revision}; following changes. Stop the writers, then press Enter"
            ));
            tokio::select! {
                biased;
                entered = enter(context.environment.take_stdin()?) => entered?,
                Err(error) = copy.follow(revision) => return Err(self.failure(error)),
            }
            copy.stop_following().await.map_err(|error| self.failure(error))?;
        }
        let mut progress = Progress::start(&context.environment, "compared", None);
        let last = copy.last_pass(&mut |keys, bytes| progress.advance(keys, bytes)).await;
        progress.clear();
        let last = last.map_err(|error| self.failure(error))?;
        copy.finish(last).await.map_err(|error| self.failure(error))
    }

    fn report(&self, finished: Finished, context: &Context) -> Result<(), Failure> {
        let Finished { source_revision, revision, keys, leases, is_outdated } = finished;
        if is_outdated {
            context.environment.notify(format!(
                "keys with a lease were deleted at {} after revision {source_revision}; the copy has them until their leases end",
                self.from
            ));
        }
        if keys == 0 {
            let further = match finished.is_unused() {
                true => "takes another copy until a client writes to it",
                false => "takes no further copy",
            };
            context.environment.notify(format!(
                "warning: {} has no keys; check the address. Keys that were written with the API v2 are not copied. \
                 Keyspace {} {further}",
                self.from, self.keyspace
            ));
        }
        let line = format!(
            "copied and compared {} and {} at revision {source_revision}; keyspace {} is open at revision {revision}",
            counted(keys, "key"),
            counted(leases, "lease"),
            self.keyspace
        );
        let object = json!({
            "keyspace": self.keyspace.as_str(), "keys": keys, "leases": leases, "source_revision": source_revision,
            "revision": revision, "source_changed": is_outdated,
        });
        context.print_result(object, &line)
    }

    /// The failure for an error before the keyspace is closed.
    fn refusal(&self, error: CopyError) -> Failure {
        // Errors of the cluster state their effect themselves.
        let effect = if matches!(error, CopyError::Target(_)) { "" } else { "; nothing was changed" };
        let failure = self.failure(error);
        Failure { message: failure.message.map(|message| message + effect), ..failure }
    }

    fn failure(&self, error: CopyError) -> Failure {
        let (of_source, of_target) =
            (format!("{}: {error}", self.from), format!("keyspace {}: {error}", self.keyspace));
        match error {
            CopyError::Source(SourceError::Invalid(_)) | CopyError::TooLarge(_) | CopyError::NoKeys => {
                Failure::bad_input(of_source)
            }
            CopyError::Source(SourceError::Unavailable(_)) => Failure::unreachable(of_source),
            CopyError::Source(SourceError::Refused(_) | SourceError::Compacted | SourceError::TooLong)
            | CopyError::StillWritten => Failure::error(of_source),
            // Earlier parts were stored, and no client can delete keys in a closed keyspace.
            CopyError::Target(Error::KeyspaceFull { name, limit_bytes }) => {
                let message =
                    format!("keyspace {name} has reached its limit of {limit_bytes} bytes; raise the limit");
                Failure { message: Some(message), ..Error::KeyspaceFull { name, limit_bytes }.into() }
            }
            CopyError::Target(error) => error.into(),
            CopyError::InUse => Failure::bad_input(of_target).with_kind(IN_USE),
            CopyError::Replaced => Failure::error(of_target).with_kind(IN_USE),
            CopyError::Different(_) => Failure::error(of_target),
        }
    }
}

/// Waits for a line. The end of the input is none: without a terminal, it would open the keyspace while clients write.
async fn enter(stdin: Box<dyn Read + Send>) -> Result<(), Failure> {
    let (sender, read) = oneshot::channel();
    // Not a task of the runtime, whose end would wait for it.
    std::thread::spawn(move || sender.send(BufReader::new(stdin).skip_until(b'\n')));
    match read.await {
        Ok(Ok(1..)) => Ok(()),
        Ok(Err(error)) => Err(Failure::error(format!("read standard input: {error}"))),
        Ok(Ok(0)) | Err(_) => {
            Err(Failure::error("standard input has ended without Enter; in a script, use --finish"))
        }
    }
}
