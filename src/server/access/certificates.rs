//! Uses new certificates when their files change, checks those of connected clients again, and warns before a certificate expires.

use std::path::Path;
use std::time::Duration;

use tokio::time::{Instant, interval, sleep};
use tracing::{error, info, warn};

use quorate_api::wire::tls::certificate::Certificate;
use quorate_api::wire::tls::directory::{Directory, NodeTls, NodeTlsOptions, RELOAD_INTERVAL, TlsError};
use quorate_api::wire::tls::files::is_key_readable_by_others;
use quorate_base::env::clock::Clock;
use quorate_base::env::tasks::{TaskResult, TaskSet, offload};
use quorate_base::telemetry::metrics;

/// The files are not replaced together, so a set that does not fit is read again after this time.
const COPY_MAX: Duration = Duration::from_secs(1);
/// How often the log repeats that a certificate expires soon or has expired.
const WARN_INTERVAL: Duration = Duration::from_secs(24 * 3_600);
/// Longest time before the end of a certificate in which the log warns. A CA is valid for ten years.
const SOON_MAX_S: i64 = 180 * 24 * 3_600;

/// Reads the certificates of a node with TLS.
pub(crate) async fn open(options: Option<NodeTlsOptions>, clock: Clock) -> Result<Option<NodeTls>, TlsError> {
    let Some(options) = options else {
        return Ok(None);
    };
    offload(move || {
        let tls = NodeTls::open_with(options, clock)?;
        if let Some(name) = &tls.options().name {
            info!(%name, "--tls-name is set, so certificates without this name are external");
        }
        warn_of_readable_key(&tls.options().dir);
        tls.options().external_dir.iter().for_each(|dir| warn_of_readable_key(dir));
        Ok(Some(tls))
    })
    .await
}

fn warn_of_readable_key(dir: &Path) {
    if is_key_readable_by_others(dir).unwrap_or_default() {
        warn!(dir = %dir.display(), "every user of this machine can read tls.key; run chmod 600 on it");
    }
}

/// Reloads the certificates regularly.
pub(crate) fn watch(tls: Option<NodeTls>, clock: Clock, tasks: &mut TaskSet) {
    let Some(tls) = tls else {
        return;
    };
    tasks.spawn("certificates", move |stop| async move {
        let mut ticks = interval(RELOAD_INTERVAL);
        let mut watches = [Directory::Cluster, Directory::External].map(|directory| DirectoryWatch {
            tls: tls.clone(),
            directory,
            failure: None,
            logged: None,
        });
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            let now_s = i64::try_from(clock.wall_ms() / 1_000).unwrap_or(i64::MAX);
            let mut certificates = Vec::new();
            for watch in &mut watches {
                watch.reload().await;
                certificates.extend(watch.check_expiry(now_s));
            }
            publish(&certificates, now_s);

            let tls = tls.clone();
            offload(move || tls.check_clients()).await;
        }
        TaskResult::Ok(())
    });
}

fn publish(certificates: &[Certificate], now_s: i64) {
    let left_s = |certificate: &Certificate| certificate.expires_s - now_s;
    let due = certificates.iter().filter(|certificate| expiry(certificate, now_s) != Expiry::Later);
    metrics::certificate_expires(certificates.iter().map(left_s).min().unwrap_or(0), due.map(left_s).min());
}

/// What was last logged about a directory, so that it is not repeated.
struct DirectoryWatch {
    tls: NodeTls,
    directory: Directory,
    failure: Option<TlsError>,
    logged: Option<(Expiry, Instant)>,
}

impl DirectoryWatch {
    async fn reload(&mut self) {
        let mut reloaded = self.read().await;
        if reloaded.is_err() && self.failure.is_none() {
            sleep(COPY_MAX).await;
            reloaded = self.read().await;
        }

        match &reloaded {
            Ok(Some(new)) => {
                let directory = self.directory.option();
                info!(
                    directory,
                    serial = new.serial,
                    last_day = new.last_day(),
                    "new certificates are in use"
                );
            }
            Err(error) if self.failure.as_ref() != Some(error) => {
                warn!(%error, "the new certificates cannot be used; the former ones stay in use");
            }
            Ok(None) | Err(_) => {}
        }
        self.failure = reloaded.err();
    }

    async fn read(&self) -> Result<Option<Certificate>, TlsError> {
        let tls = self.tls.clone();
        let directory = self.directory;
        offload(move || tls.reload(directory)).await
    }

    /// Returns the certificate that expires first; `None` if the node lacks this directory.
    fn check_expiry(&mut self, now_s: i64) -> Option<Certificate> {
        let certificate = self.tls.first_to_expire(self.directory)?;
        let expiry = expiry(&certificate, now_s);
        if self.logged.is_none_or(|(last, at)| last != expiry || at.elapsed() >= WARN_INTERVAL) {
            self.logged = Some((expiry, Instant::now()));
            self.log_expiry(&certificate, expiry);
        }
        Some(certificate)
    }

    /// rustls ignores the dates of a CA, but other programs refuse all certificates of an expired one.
    fn log_expiry(&self, certificate: &Certificate, expiry: Expiry) {
        let what = if certificate.is_authority { "the CA" } else { "the certificate" };
        let option = self.directory.option();
        let remedy = if self.directory == Directory::External || self.tls.options().name.is_some() {
            "request new files from its issuer"
        } else if certificate.is_authority {
            "replace it with `quorate cert ca --replace`"
        } else {
            "renew it with `quorate cert node`"
        };

        let last_day = certificate.last_day();
        match expiry {
            Expiry::Later => {}
            Expiry::Soon => warn!(last_day, "{what} in {option} expires soon; {remedy}"),
            Expiry::Past => {
                error!(last_day, "{what} in {option} has expired, and clients refuse it; {remedy}")
            }
        }
    }
}

/// How near the end of a certificate is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expiry {
    Later,
    /// At most a fifth of the lifetime is left, and at most [`SOON_MAX_S`].
    Soon,
    Past,
}

fn expiry(certificate: &Certificate, now_s: i64) -> Expiry {
    let Certificate { begins_s, expires_s, .. } = certificate;
    match expires_s - now_s {
        ..0 => Expiry::Past,
        left_s if left_s <= SOON_MAX_S.min((expires_s - begins_s) / 5) => Expiry::Soon,
        _ => Expiry::Later,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_warns_before_a_certificate_expires_and_reports_an_error_afterwards() {
        const DAY_S: i64 = 24 * 3_600;
        let at = |days: i64, now_days: i64| {
            let certificate = Certificate {
                names: Vec::new(),
                hosts: Vec::new(),
                serial: String::new(),
                begins_s: 0,
                expires_s: days * DAY_S,
                is_authority: false,
            };
            expiry(&certificate, now_days * DAY_S)
        };
        assert_eq!(
            [79, 80, 100, 101].map(|now| at(100, now)),
            [Expiry::Later, Expiry::Soon, Expiry::Soon, Expiry::Past]
        );
        assert_eq!([3_400, 3_500].map(|now| at(3_653, now)), [Expiry::Later, Expiry::Soon]);
    }
}
