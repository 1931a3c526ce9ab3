//! Uses new certificates when their files change, and warns before a certificate expires.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, interval, sleep};
use tracing::{error, info, warn};

use quorate_api::wire::tls::certificate::Certificate;
use quorate_api::wire::tls::directory::{NodeTls, RELOAD_INTERVAL, TlsError};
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

/// Reads the certificates of `--tls-dir`, if it is set.
pub(crate) async fn open(dir: Option<PathBuf>, clock: Clock) -> Result<Option<NodeTls>, TlsError> {
    let Some(dir) = dir else {
        return Ok(None);
    };
    offload(move || {
        let tls = NodeTls::open(&dir, clock)?;
        warn_of_readable_key(&dir);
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
        let mut failure = None;
        let mut logged: Option<(Expiry, Instant)> = None;
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            failure = reload(&tls, failure).await;
            let certificate = tls.first_to_expire();
            let now_s = i64::try_from(clock.wall_ms() / 1_000).unwrap_or(i64::MAX);
            let expiry = expiry(&certificate, now_s);
            metrics::certificate_expires(certificate.expires_s - now_s, expiry != Expiry::Later);
            if logged.is_none_or(|(last, at)| last != expiry || at.elapsed() >= WARN_INTERVAL) {
                logged = Some((expiry, Instant::now()));
                log_expiry(&certificate, expiry);
            }
        }
        TaskResult::Ok(())
    });
}

/// Returns the failure, if there was one. Logs it only if it differs from the last one.
async fn reload(tls: &NodeTls, last: Option<TlsError>) -> Option<TlsError> {
    let read = || {
        let tls = tls.clone();
        offload(move || tls.reload())
    };
    let mut reloaded = read().await;
    if reloaded.is_err() && last.is_none() {
        sleep(COPY_MAX).await;
        reloaded = read().await;
    }
    match reloaded {
        Ok(false) => None,
        Ok(true) => {
            let Certificate { serial, .. } = tls.certificate();
            info!(serial, last_day = tls.certificate().last_day(), "new certificates are in use");
            None
        }
        Err(error) => {
            if last.as_ref() != Some(&error) {
                warn!(%error, "the new certificates cannot be used; the former ones stay in use");
            }
            Some(error)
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

/// rustls ignores the dates of a CA, but other programs refuse all certificates of an expired one.
fn log_expiry(certificate: &Certificate, expiry: Expiry) {
    let (what, remedy) = match certificate.is_authority {
        true => ("the CA in --tls-dir", "replace it with `quorate cert ca --replace`"),
        false => ("the certificate in --tls-dir", "renew it with `quorate cert node`"),
    };
    let last_day = certificate.last_day();
    match expiry {
        Expiry::Later => {}
        Expiry::Soon => warn!(last_day, "{what} expires soon; {remedy}"),
        Expiry::Past => error!(last_day, "{what} has expired, and clients refuse it; {remedy}"),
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
