//! What `quorate restore` prints at its end, and in a dry run.

use std::time::Duration;

use serde_json::json;

use crate::backup::catalog;
use crate::backup::chain::{Backup, Chain};
use crate::backup::restorer::Stored;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::copies::restore_expiry::lock_wait_reason;
use crate::commands::copies::restore_users::UsersReport;

/// What a dry run has found.
pub(super) struct RestorePlan {
    pub(super) records: u64,
    pub(super) bytes: u64,
    /// `None` without a cluster.
    pub(super) compared: Option<Stored>,
    pub(super) expired: u64,
    pub(super) lock_wait: Duration,
}

impl RestorePlan {
    pub(super) fn print(
        self,
        chain: &Chain,
        problems: &[String],
        users: &UsersReport,
        context: &Context,
    ) -> Result<(), Failure> {
        let RestorePlan { records, bytes, compared, expired, lock_wait } = self;
        let Backup { folder, manifest, .. } = chain.last();
        let name = &folder.name;
        let time = catalog::time_of(chain.written_up_to());
        let missing = compared.map(|compared| compared.stored);
        let object = json!({
            "backup": name, "cluster": manifest.cluster, "time": time, "records": records, "bytes": bytes,
            "complete": problems.is_empty(), "missing": missing, "expired": expired, "lock_wait_s": lock_wait.as_secs_f64().ceil() as u64,
        });

        let lacking =
            missing.map(|missing| format!("; the cluster lacks {missing} of them")).unwrap_or_default();
        let mut lines = vec![format!(
            "backup {name} of cluster {} has {} as of {time}{lacking}{}; nothing was changed",
            manifest.cluster,
            counted(records, "record"),
            remark_on_expired(expired)
        )];
        lines.extend_from_slice(problems);
        if !lock_wait.is_zero() {
            lines.push(format!("the restore would wait for up to {}", lock_wait_reason(lock_wait)));
        }

        context.print_result(users.add_to(object), &lines.join("\n"))?;
        if let Some(compared) = compared {
            explain_if_nothing(compared, expired, context);
        }
        Ok(())
    }
}

pub(super) fn print_result(
    chain: &Chain,
    Stored { stored, skipped }: Stored,
    expired: u64,
    took: Duration,
    users: &UsersReport,
    context: &Context,
) -> Result<(), Failure> {
    let name = &chain.last().folder.name;
    let seconds = took.as_secs_f64();
    let records = counted(stored, "record");
    let time = catalog::time_of(chain.written_up_to());
    let line = format!(
        "restored {records} as of {time} from backup {name} in {seconds:.1} s; {skipped} existed and were kept{}",
        remark_on_expired(expired)
    );
    let timestamp = text::timestamp(chain.at);
    let object = json!({
        "backup": name, "time": time, "timestamp": timestamp, "restored": stored, "skipped": skipped,
        "expired": expired, "seconds": seconds,
    });
    context.print_result(users.add_to(object), &line)?;
    explain_if_nothing(Stored { stored, skipped }, expired, context);
    Ok(())
}

/// Says why there is no record to restore. That is no error, but seldom what the user expects.
fn explain_if_nothing(Stored { stored, skipped }: Stored, expired: u64, context: &Context) {
    let earlier = "if keys were deleted before that moment, choose an earlier one with --to";
    match (stored, skipped) {
        (0, _) if expired > 0 => context
            .note("nothing to restore: the keys that the cluster lacks have expired; to restore them, add --keep-expired"),
        (0, 0) => {
            context.note(&format!("nothing to restore: the backup has none of the selected keys; {earlier}"))
        }
        (0, _) => context.note(
            &format!(
                "nothing to restore: the cluster has all selected keys of the backup, and they are never overwritten; \
                 {earlier}; to get earlier values back, use `quorate revert`"
            )),
        _ => {}
    }
}

fn remark_on_expired(count: u64) -> String {
    if count == 0 { String::new() } else { format!("; {count} expired and left out") }
}
