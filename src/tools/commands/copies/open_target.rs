//! Keeps a restore and a standby from giving the keys of a cluster with users to every client.
//!
//! The commands refuse, and do not close the target: that could lock out its applications, and the command itself.

use quorate_api::error::Result;
use quorate_client::Admin;

use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;

/// Whether a client without a user can use all keys of the cluster of `admin`.
pub(super) async fn is_open(admin: &Admin, context: &Context) -> Result<bool> {
    if context.global.tls_dir.is_none() {
        return Ok(true);
    }
    Ok(admin.access(None).await?.table.accepts_certified)
}

/// The refusal of an open target. `effect` says what the command has changed.
pub(super) fn refusal(effect: &str, context: &Context) -> Failure {
    let (problem, remedy) = if context.global.tls_dir.is_some() {
        (
            "every certificate of this cluster's CA that has no user could use all keys",
            "copy the users with --users, refuse these certificates with `quorate user delete certified`",
        )
    } else {
        ("this cluster has no TLS, so every client could use all keys", "use a cluster with TLS and --users")
    };
    Failure::bad_input(format!(
        "the source may restrict its keys to users, but {problem}; {effect}; {remedy}, or add --accept-open"
    ))
    .with_kind("OPEN_TARGET")
}
