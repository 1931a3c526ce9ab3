//! The part of `quorate backup create` after the copy: checks that the files belong together, and describes them in the manifest.

use std::collections::BTreeSet;

use quorate_base::types::KeyRange;
use quorate_base::types::access::AccessTable;
use quorate_base::types::keyspace::ETCD_KEYSPACE;
use quorate_client::Admin;

use crate::backup::catalog::Scope;
use crate::backup::copier::Copied;
use crate::backup::manifest::{
    FORMAT, MANIFEST, Manifest, NEEDS_CHANGES, NEEDS_ENCRYPTION, NEEDS_ETCD, NEEDS_TAGS, NEEDS_TENANTS,
    NEEDS_TTL, NEEDS_TTL_ORIGINS, Outside,
};
use crate::backup::store::Store;
use crate::backup::{catalog, users};
use crate::commands::common::failure::Failure;
use crate::commands::copies::backup_plan::{Plan, REPEAT, mark, unfinished};

/// Checks that the files still exist and belong together, and describes them.
pub(super) async fn finish(
    store: &Store,
    mut plan: Plan,
    mut copied: Copied,
    admin: &Admin,
) -> Result<Manifest, Failure> {
    copied.outside.extend(plan.mixed.take());
    copied.outside.extend(check_same_past(admin, &mut plan).await?);
    let continued =
        plan.previous.iter().map(|previous| catalog::path(&plan.cluster, &previous.folder.name, MANIFEST));
    let files: Vec<String> = copied.files.iter().map(|file| plan.path(&file.name)).chain(continued).collect();
    let missing = store.first_missing(&Scope::of_backup(&plan.cluster, &plan.name), files).await;
    if let Some(file) = missing.map_err(|error| unfinished(error.of_copy("list the files")))? {
        return Err(Failure::error(format!("{file} was deleted during the backup; {REPEAT}")));
    }
    Ok(manifest(plan, copied, store.keys().newest().map(|key| key.id().to_owned())))
}

/// A backup of some keys only records whether there are users. The error is a warning, since the keys can be restored without the users.
pub(super) async fn add_users(manifest: &mut Manifest, admin: &Admin) -> Result<(), String> {
    manifest.lacks_users = true;
    if manifest.range() != KeyRange::ALL {
        // The caller needs no right to copy them.
        if let Ok(access) = admin.access(None).await {
            manifest.lacks_users = users::is_restrictive(&access.table);
        }
        return Ok(());
    }

    let warning = |error| format!("warning: the backup lacks the users and roles: {error}");
    let table = admin.copy_access(None).await.map_err(warning)?.table;
    // A restore with `--users` must not succeed and leave all keys open.
    if table != AccessTable::default() {
        manifest.users = Some(users::encode(table).map_err(warning)?);
    }
    manifest.lacks_users = false;
    Ok(())
}

/// Fails if the cluster has lost writes during the backup. Returns the problem if that is not known.
async fn check_same_past(admin: &Admin, plan: &mut Plan) -> Result<Option<Outside>, Failure> {
    let Some(recovery_before) = &plan.recovery else {
        return Ok(None);
    };
    let (recovery, timeline) = match mark(admin).await {
        Ok(past) => past,
        Err(error) => {
            let reason =
                format!("placement did not say whether the cluster was recovered meanwhile: {error}");
            let KeyRange { start, end } = plan.range.clone();
            return Ok(Some(Outside { start, end, to: plan.at, reason, may_miss_writes: false }));
        }
    };

    if recovery != *recovery_before {
        return Err(Failure::error(format!("the cluster was recovered during the backup; {REPEAT}")));
    }
    if timeline.as_ref().zip(plan.timeline.as_ref()).is_some_and(|(now, before)| !now.continues(before)) {
        let cause = "the cluster was put back to a snapshot during the backup, or a copy of it has answered";
        return Err(Failure::error(format!("{cause}; {REPEAT}")));
    }
    plan.timeline = timeline.or(plan.timeline.take());
    Ok(None)
}

/// Describes what was copied.
fn manifest(plan: Plan, copied: Copied, key: Option<String>) -> Manifest {
    let Plan { cluster, range, at, recovery, timeline, defined, previous, .. } = plan;
    // If everything was copied in full, older programs can restore it too.
    let previous = previous.filter(|_| copied.files.iter().any(|file| !file.is_full()));
    let mut etcd_keyspaces = copied.etcd_keyspaces;
    if let Some(previous) = &previous {
        etcd_keyspaces.extend(previous.manifest.all_etcd_keyspaces());
    }
    let mut needs = needs_of(&etcd_keyspaces);
    needs.extend(previous.is_some().then(|| NEEDS_CHANGES.to_owned()));
    needs.extend(copied.has_ttls.then(|| NEEDS_TTL.to_owned()));
    needs.extend(copied.has_ttl_origins.then(|| NEEDS_TTL_ORIGINS.to_owned()));
    needs.extend(copied.has_tags.then(|| NEEDS_TAGS.to_owned()));
    needs.extend(key.is_some().then(|| NEEDS_ENCRYPTION.to_owned()));
    Manifest {
        format: FORMAT,
        needs,
        program: env!("CARGO_PKG_VERSION").to_owned(),
        key,
        cluster,
        recovery,
        timeline,
        timestamp: at,
        time: catalog::time_of(at),
        start: range.start,
        end: range.end,
        previous: previous.map(|previous| previous.folder.name),
        files: copied.files,
        missing: copied.missing,
        outside: copied.outside,
        etcd_keyspaces: etcd_keyspaces.into_iter().collect(),
        definitions_complete: defined.is_some(),
        definitions: defined.map(|defined| defined.calls).unwrap_or_default(),
        users: None,
        lacks_users: false,
    }
}

/// What a program must support to restore these keyspaces of etcd clients.
fn needs_of(etcd_keyspaces: &BTreeSet<String>) -> Vec<String> {
    let needs = etcd_keyspaces.iter().map(|name| match name.as_str() {
        ETCD_KEYSPACE => NEEDS_ETCD,
        _of_tenant => NEEDS_TENANTS,
    });
    needs.collect::<BTreeSet<_>>().into_iter().map(str::to_owned).collect()
}
