//! The part of `quorate standby` that copies users and roles, and reports on them.

use std::convert::Infallible;

use tokio::time::{Instant, sleep, sleep_until, timeout};

use quorate_api::error::Result;
use quorate_base::types::access::AccessTable;

use crate::backup::catalog::time_of;
use crate::commands::admin::cluster::NODE_DEADLINE;
use crate::commands::common::context::Context;
use crate::commands::copies::restore_users::warn_if_open;
use crate::standby::source::Source;
use crate::standby::target::Target;
use crate::standby::users::{COMPARISON_INTERVAL, UserCopier, UsersRecord};

/// Copies the users before the first key, which must never be open to all certificates.
pub(super) async fn copy_first(copier: &UserCopier) -> Result<()> {
    copier.compare().await?;
    copier.wait_until_in_force().await
}

/// For a run without users. Warns if it makes restricted keys open.
pub(super) async fn warn_of_open_keys(source: &Source, target: &Target, context: &Context) {
    if let Ok(Ok(table)) = timeout(NODE_DEADLINE, source.users()).await
        && table != AccessTable::default()
    {
        warn_if_open("the source", &target.admin, context).await;
    }
}

/// Compares the users regularly. Reports each problem once.
pub(super) async fn follow(copier: &UserCopier, context: &Context) -> Infallible {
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
