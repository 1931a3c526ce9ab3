//! `quorate lock`: runs a command while it holds a lock. `lock_guard.rs` ends the command.

use std::ffi::OsString;
use std::os::fd::RawFd;
use std::os::unix::process::CommandExt;
use std::time::Duration;

use clap::Args;

use quorate_base::types::{Ttl, duration};
use quorate_client::Lock;

use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::text;
use crate::commands::data::keys::{EncodingArgs, KeyspaceArgs};
use crate::commands::data::lock_guard;
use crate::commands::data::lock_guard::{EXIT_LOST, Guard};
use crate::commands::data::lock_signals::{Signals, is_from_terminal};

/// The lock did not become free in time (`EX_TEMPFAIL`).
const EXIT_NOT_FREE: u8 = 75;
/// The command has died of SIGINT.
const EXIT_INTERRUPTED: u8 = 130;

#[derive(Debug, Args)]
#[command(after_help = "\
Waits for the lock, runs the command, and releases the lock. The command gets the variable QUORATE_FENCE: a
number that is higher for each holder, with which other systems can refuse late requests of an earlier one.

If the lock cannot be renewed, the command gets SIGTERM when a fifth of --ttl is left, and SIGKILL before the
time is over. It is also killed when `quorate lock` is. The same holds for all processes that it has started.
Those that are left at its end get SIGTERM, and SIGKILL after --ttl; the lock is held until they have ended.

Signals are passed on to the command, SIGHUP as SIGTERM. Those that are ignored at the start, as under nohup,
stay ignored.

Exits with the code of the command; with 75 if the lock did not become free in time, with 76 if it was lost,
and with 126 or 127 if the command could not be started.

Example:
  quorate lock lock/report -- ./report.sh
  quorate lock lock/report --wait 0s --ttl 30s -- sh -c 'echo $QUORATE_FENCE'")]
pub struct LockArgs {
    /// Key of the lock
    key: String,
    /// Time after which the lock is free if this machine fails; at most 10m. A longer one outlasts longer outages
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = text::decode_ttl)]
    ttl: Ttl,
    /// How long to wait for the lock; 0s tries once. The last attempt can take --timeout longer [default: no limit]
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    wait: Option<Duration>,
    #[command(flatten)]
    keyspace: KeyspaceArgs,
    #[command(flatten)]
    encoding: EncodingArgs,
    /// Be the guard, and read the end of the lock from this descriptor
    #[arg(long, hide = true)]
    as_guard: Option<RawFd>,
    /// Become the command, as a child of the guard with this process id
    #[arg(long, hide = true)]
    as_child_of: Option<i32>,
    /// The command and its arguments, after --
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

pub async fn run(args: LockArgs, context: &Context) -> Result<(), Failure> {
    match (args.as_guard, args.as_child_of) {
        (Some(descriptor), _) => {
            return exit_with(lock_guard::guard(descriptor, args.ttl, &args.command).await?);
        }
        (None, Some(guard)) => return Err(lock_guard::become_command(guard, &args.command)),
        (None, None) => {}
    }
    let (key, kv) = (args.encoding.decode("KEY", &args.key)?, args.keyspace.kv(context)?);
    let name = text::shown(&key);
    let Some(mut lock) = kv.lock(key, args.ttl, args.wait).await? else {
        let reason = format!("lock {name} is held by another client; the command was not started");
        return Err(Failure::new(EXIT_NOT_FREE, reason).with_kind("LOCK_TIMEOUT"));
    };
    let ended = hold(&mut lock, &args).await;
    if lock.is_held()
        && !matches!(ended, Ok(None))
        && let Err(error) = lock.release().await
    {
        context.environment.notify(format!("lock {name} may stay until its time to live is over: {error}"));
    }
    let lost = || {
        Failure::new(EXIT_LOST, format!("lock {name} was lost, so the command was ended"))
            .with_kind("LOCK_LOST")
    };
    let code = ended?.ok_or_else(lost)?;
    if code == EXIT_INTERRUPTED {
        // A shell ends a loop only if the program dies of Ctrl-C. A new program has the default action for it again,
        // unless the signal is ignored.
        let _no_shell = std::process::Command::new("/bin/sh").args(["-c", "kill -INT $$; exit 130"]).exec();
    }
    exit_with(code)
}

/// The exit code of the command; `None` if it was ended because of the lock.
async fn hold(lock: &mut Lock, args: &LockArgs) -> Result<Option<u8>, Failure> {
    let mut signals = Signals::listen()?;
    let mut guard = Guard::start(lock.fence(), args.ttl, &args.command)?;
    let ended = loop {
        // First, so that the guard also gets the end of a lock that has just been lost.
        let is_held = lock.is_held();
        guard.allow_until(lock.until());
        tokio::select! {
            biased;
            ended = guard.ended() => break ended,
            () = lock.changed(), if is_held => {}
            signal = signals.next() => if !is_from_terminal(signal) {
                guard.pass_on(signal);
            },
        }
    };
    Ok(guard.finish(ended).await?)
}

fn exit_with(code: u8) -> Result<(), Failure> {
    match code {
        0 => Ok(()),
        code => Err(Failure { message: None, ..Failure::new(code, "") }),
    }
}
