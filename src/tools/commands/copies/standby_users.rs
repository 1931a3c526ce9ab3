//! The part of `quorate standby` that copies users and roles, and reports on them.

use tokio::time::{Instant, sleep, sleep_until};

use quorate_api::error::Result;
use quorate_client::Admin;

use crate::backup::catalog::time_of;
use crate::backup::users::is_restrictive;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::copies::open_target;
use crate::standby::source::Source;
use crate::standby::users::{COMPARISON_INTERVAL, UserCopier, UsersRecord};
use crate::user_copy::driver;

/// Copies the users before the first key, which must never be open to all certificates.
pub(super) async fn copy_first(copier: &UserCopier) -> Result<()> {
    copier.compare().await?;
    copier.wait_until_in_force().await
}

/// For a run without users. Fails if it would make restricted keys open. Changes nothing.
pub(super) async fn check_closed(
    source: &Source,
    target: &Admin,
    is_first_copy: bool,
    context: &Context,
) -> std::result::Result<(), Failure> {
    let unchecked = |error| Failure::from(error).with_context("compare the users of both clusters");
    if is_exposed(source, target, context).await.map_err(unchecked)? {
        return Err(open_target::refusal("nothing was changed", context));
    }
    if is_first_copy && !open_target::is_open(target, context).await.map_err(unchecked)? {
        driver::wait_until_in_force(target).await?;
    }
    Ok(())
}

/// Returns when the source has got users, or the standby was opened. Errors do not count, since the copy of the keys must not
/// depend on placement. Cancel-safe.
pub(super) async fn until_exposed(source: &Source, target: &Admin, context: &Context) -> Failure {
    loop {
        sleep(COMPARISON_INTERVAL).await;
        if is_exposed(source, target, context).await.unwrap_or(false) {
            return open_target::refusal("the copying has stopped", context)
                .with_context("the users have changed");
        }
    }
}

async fn is_exposed(source: &Source, target: &Admin, context: &Context) -> Result<bool> {
    Ok(open_target::is_open(target, context).await? && is_restrictive(&source.users().await?))
}

/// Compares the users regularly. Reports each problem once.
pub(super) async fn follow(copier: &UserCopier, context: &Context) -> ! {
    let mut reported = Vec::new();
    loop {
        let due = Instant::now() + COMPARISON_INTERVAL;
        let compared = copier.compare().await;

        let failure = |error| vec![format!("copying the users has failed and is repeated: {error}")];
        let problems = compared.clone().unwrap_or_else(failure);
        for problem in problems.iter().filter(|problem| !reported.contains(*problem)) {
            context.environment.notify(format!("warning: {problem}"));
        }
        reported = problems;

        if compared.is_ok() { sleep_until(due).await } else { sleep(COMPARISON_INTERVAL / 5).await }
    }
}

pub(super) fn compared_at(record: &Result<UsersRecord>) -> Option<String> {
    record.as_ref().ok()?.compared_at.map(time_of)
}

/// The end of the line of `status` and `promote`, which must not fail because of it. Without TLS there are no users.
pub(super) fn remark(record: &Result<UsersRecord>, context: &Context) -> String {
    match (compared_at(record), record) {
        (Some(time), _) => format!("; users were last compared at {time}"),
        (None, _) if context.global.tls_dir.is_none() => String::new(),
        (None, Ok(_)) => "; users are not copied".to_owned(),
        (None, Err(error)) => format!("; the state of the users is unknown: {error}"),
    }
}
