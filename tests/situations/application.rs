//! The application that `programs.py` describes, for the Rust library.

use std::time::Duration;

use quorate_client::error::{Advice, Error, Result};
use quorate_client::kv::{ReadOptions, WriteOptions};
use quorate_client::types::read::WatchStart;
use quorate_client::types::{Key, KeyRange, Ttl};
use quorate_client::{Kv, Options, StreamExt, WatchOptions};
use tokio::time::sleep;

const PAUSE: Duration = Duration::from_millis(500);

#[tokio::main]
async fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [task, key, endpoints, tls_dir, token_file, timeout_s, ttl_s] = arguments.as_slice() else {
        println!("`tests/all situations` runs this program");
        return Ok(());
    };
    let timeout = Duration::from_secs(timeout_s.parse().expect("programs.py gives a number"));
    let ttl_s = ttl_s.parse().expect("programs.py gives a number");
    let ttl = Ttl::from_seconds(ttl_s).expect("the time is greater than zero");
    let options = Options::default().timeout(timeout).tls_dir(tls_dir).token_file(token_file);
    let kv = Kv::connect_with(endpoints, options)?;

    match task.as_str() {
        "requests" => send_requests(&kv, key.clone().into()).await,
        "lock" => hold_lock(&kv, key.clone().into(), ttl).await,
        "mirror" => mirror(&kv, key).await,
        "changes" => print_changes(&kv, key, WatchStart::Now).await,
        other => panic!("{other} is no task"),
    }
}

async fn send_requests(kv: &Kv, key: Key) -> Result<()> {
    loop {
        match kv.put(key.clone(), "value".into(), WriteOptions::default()).await {
            Ok(_) => println!("done"),
            Err(Error::Unknown { reason, .. }) if reason.contains("belongs to cluster") => {
                println!("unknown")
            }
            Err(error) => return Err(error),
        }
        kv.get(key.clone(), ReadOptions::default()).await?;
        sleep(PAUSE).await;
    }
}

async fn hold_lock(kv: &Kv, key: Key, ttl: Ttl) -> Result<()> {
    let mut lock = kv.lock(key, ttl, None).await?.expect("the wait has no limit");
    println!("held");

    lock.lost().await;
    eprintln!("the lock was lost");
    std::process::exit(1)
}

/// A batch cannot express a reset, so the application begins again after a loss of history.
async fn mirror(kv: &Kv, prefix: &str) -> Result<()> {
    while let Err(error) = print_changes(kv, prefix, WatchStart::Current).await {
        if !error.is_history_lost() {
            return Err(error);
        }
        println!("reset");
        sleep(PAUSE).await;
    }
    Ok(())
}

async fn print_changes(kv: &Kv, prefix: &str, start: WatchStart) -> Result<()> {
    let mut watch = kv.watch(WatchOptions::of(KeyRange::of_prefix(prefix.as_bytes())).from(start));
    while let Some(batch) = watch.next().await {
        let batch = match batch {
            Ok(batch) => batch,
            Err(error) if matches!(error.advice(), Advice::Fix | Advice::Stop) => return Err(error),
            Err(error) => {
                eprintln!("{error}");
                continue;
            }
        };

        for change in &batch.changes {
            let kind = if change.value.is_some() { "put" } else { "delete" };
            println!("{kind} {}", String::from_utf8_lossy(&change.key));
        }
        if batch.resolved.is_some() {
            println!("resolved");
        }
    }
    Ok(())
}
