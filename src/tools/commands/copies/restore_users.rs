//! The part of `quorate restore` that restores users and roles.

use serde_json::{Value as Json, json};

use quorate_base::types::access::{AccessName, AccessTable, AccessUser};
use quorate_base::types::rights::Rights;
use quorate_client::Admin;

use crate::backup::chain::{Backup, Chain};
use crate::backup::users;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::counted;
use crate::commands::copies::open_target;
use crate::user_copy::driver;
use crate::user_copy::outcome::{Mode, Outcome};

const CERTIFIED_IS_REFUSED: &str = "the cluster of the backup accepted certificates without a user, but this one refuses them; \
     create their users, or run `quorate user create certified`";

/// The users and roles of a backup.
pub(super) struct BackupUsers {
    backup: String,
    table: AccessTable,
}

/// What the command reports about users. The default reports nothing.
#[derive(Default)]
pub(super) struct UsersReport {
    object: Option<Json>,
    skipped: Vec<String>,
}

impl BackupUsers {
    pub(super) fn of(backup: &Backup) -> Result<BackupUsers, Failure> {
        let name = &backup.folder.name;
        let table = users::decode(&backup.manifest)
            .and_then(|table| table.ok_or("it has no users and roles".to_owned()));
        let table = table.map_err(|reason| {
            Failure::bad_input(format!("backup {name}: {reason}; nothing was changed; `quorate backup list` shows the backups with users, for --only-users --backup NAME"))
        })?;
        Ok(BackupUsers { backup: name.clone(), table })
    }

    /// Checks that the cluster can take them. Changes nothing.
    pub(super) async fn plan(&self, admin: &Admin) -> Result<Outcome, Failure> {
        let target = driver::read_target(admin).await?;
        Ok(driver::plan(&self.table, &target.table, Mode::Restore)?)
    }

    /// Returns when all nodes enforce them.
    pub(super) async fn restore(&self, admin: &Admin, context: &Context) -> Result<UsersReport, Failure> {
        let outcome = self.plan(admin).await?;
        let unfinished =
            |error| Failure::from(error).unfinished("restore", "no key was stored; repeat the command");
        driver::copy(&self.table, admin, Mode::Restore, async || Ok(())).await.map_err(unfinished)?;
        driver::wait_until_in_force(admin).await.map_err(unfinished)?;

        let mut problems = outcome.problems();
        if self.table.accepts_certified && !open_target::is_open(admin, context).await.map_err(unfinished)? {
            problems.push(CERTIFIED_IS_REFUSED.to_owned());
        }
        problems.iter().for_each(|problem| context.note(&format!("warning: {problem}")));
        print_text(&summary(&outcome), context)?;

        let skipped: Vec<String> = outcome.skipped.keys().map(AccessName::to_string).collect();
        let object = json!({
            "backup": self.backup, "restored": outcome.copied.users.len(), "roles": outcome.copied.roles.len(),
            "kept": outcome.kept.len(), "skipped": skipped, "warnings": problems,
        });
        Ok(UsersReport { object: Some(object), skipped })
    }

    /// Lists each user with its roles and its level. Needs no cluster.
    pub(super) fn list(&self, context: &Context) -> Result<UsersReport, Failure> {
        let mut listed = Vec::new();
        print_text(
            &format!("backup {} has {}", self.backup, counted(self.table.users.len() as u64, "user")),
            context,
        )?;
        for user @ AccessUser { name, roles, .. } in &self.table.users {
            let level = Rights::of(Vec::from_iter(self.table.roles_of(user)).into_iter()).level();
            let roles: Vec<&str> = roles.iter().map(AccessName::as_str).collect();
            let shown = if roles.is_empty() { "none".to_owned() } else { roles.join(", ") };
            print_text(&format!("user {name}: level {level}, roles: {shown}"), context)?;
            listed.push(json!({ "user": name.as_str(), "roles": roles, "level": level.as_str() }));
        }

        let problems = Vec::from_iter(users::missing_passwords(&self.table));
        problems.iter().for_each(|problem| context.note(&format!("warning: {problem}")));
        Ok(UsersReport {
            object: Some(json!({ "backup": self.backup, "list": listed, "warnings": problems })),
            skipped: Vec::new(),
        })
    }
}

impl UsersReport {
    /// Adds the report to the result of the command.
    pub(super) fn add_to(&self, mut result: Json) -> Json {
        if let Some(object) = &self.object {
            result["users"] = object.clone();
        }
        result
    }

    /// Ends a command that has no other result.
    pub(super) fn print_alone(&self, context: &Context) -> Result<(), Failure> {
        if context.is_json() {
            context.print_json(self.add_to(json!({})))?;
        }
        self.check_none_skipped()
    }

    /// Whether users were restored, and none was skipped.
    pub(super) fn is_complete(&self) -> bool {
        self.object.is_some() && self.skipped.is_empty()
    }

    pub(super) fn check_none_skipped(&self) -> Result<(), Failure> {
        if self.skipped.is_empty() {
            return Ok(());
        }
        Err(Failure::error(format!(
            "everything was restored except these users: {}; remove the conflicts, and repeat the command with --only-users",
            self.skipped.join(", ")
        )))
    }
}

/// For a restore without users. Fails if it would make restricted keys open. Changes nothing.
pub(super) async fn check_closed(chain: &Chain, admin: &Admin, context: &Context) -> Result<(), Failure> {
    let was_restricted = chain.backups.iter().any(|backup| users::was_restricted(&backup.manifest));
    // A cluster's own keys become no more open than they are.
    if !was_restricted || chain.is_of(admin.status(None).await?.cluster) {
        return Ok(());
    }

    if open_target::is_open(admin, context).await? {
        return Err(open_target::refusal("nothing was changed", context));
    }
    Ok(driver::wait_until_in_force(admin).await?)
}

fn summary(outcome: &Outcome) -> String {
    let users = counted(outcome.copied.users.len() as u64, "user");
    let roles = counted(outcome.copied.roles.len() as u64, "role");
    let refusal = if outcome.refuses_certified { "; certificates without a user are refused" } else { "" };
    format!(
        "restored {users} and {roles}; kept {}{refusal}",
        counted(outcome.kept.len() as u64, "existing user")
    )
}

/// With JSON, the command prints one object at its end instead.
fn print_text(line: &str, context: &Context) -> Result<(), Failure> {
    if context.is_json() {
        return Ok(());
    }
    context.environment.print(format!("{line}\n"))?;
    context.environment.flush()
}
