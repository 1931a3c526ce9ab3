//! Warns of a `*` at the end of a prefix or key that matches nothing. It is an ordinary character.

use std::time::Duration;

use clap::{ArgMatches, Command};
use futures::TryStreamExt;
use tokio::time::timeout;

use quorate_base::types::KeyRange;
use quorate_base::types::command::command_with;
use quorate_base::types::keyspace::KeyspaceName;
use quorate_client::kv::ScanOptions;
use quorate_tools::commands::common::context::Context;
use quorate_tools::commands::common::failure::Failure;
use quorate_tools::commands::data::keys::KeyspaceArgs;

/// How long the search for a matching key may delay the command.
const SEARCH_MAX: Duration = Duration::from_secs(2);
/// The commands whose key must exist, and the command that takes a prefix instead.
const FOR_PREFIX: [(&str, &str); 4] =
    [("get", "scan"), ("delete", "delete"), ("watch", "watch"), ("revert", "revert")];

/// An argument that ends with `*`.
#[derive(Debug)]
pub(super) struct Wildcard {
    text: String,
    keyspace: Option<KeyspaceName>,
    /// What to type if it was meant as a pattern.
    remedy: String,
}

impl Wildcard {
    /// Looks at the prefix or the key of the selected command.
    pub(super) fn find(command: &Command, matches: &ArgMatches) -> Option<Wildcard> {
        let given = |id: &str| matches.try_get_raw(id).ok()??.next()?.to_str();
        let other = FOR_PREFIX.iter().find(|(name, _)| *name == command.get_name()).map(|(_, other)| *other);
        let text = given("prefix").or_else(|| other.and(given("key")))?;
        let prefix = text.strip_suffix('*')?.trim_end_matches('*');

        let remedy = match other {
            _ if prefix.is_empty() => "for all keys, see --help".to_owned(),
            Some(other) => format!("use {}", command_with(other, &[("prefix", prefix.to_owned())])),
            None => format!("for all keys that begin with {prefix}, leave it out"),
        };
        let keyspace = given("keyspace").and_then(|name| name.parse().ok());
        Some(Wildcard { text: text.to_owned(), keyspace, remedy })
    }

    /// Warns unless it finds a key that begins with the text. Errors are left to the command.
    pub(super) async fn maybe_warn(self, context: &Context) {
        if !matches!(timeout(SEARCH_MAX, self.has_key(context)).await, Ok(Ok(true))) {
            context.note(&format!(
                "warning: the * in {} is no wildcard, but a part of the key; {}",
                self.text, self.remedy
            ));
        }
    }

    async fn has_key(&self, context: &Context) -> Result<bool, Failure> {
        let kv = KeyspaceArgs { keyspace: self.keyspace.clone() }.kv(context)?;
        let all = ScanOptions::of(KeyRange::of_prefix(self.text.as_bytes()));
        let mut pages = kv.per_shard().scan(ScanOptions { limit: Some(1), keys_only: true, ..all });
        while let Some(page) = pages.try_next().await? {
            if !page.items.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
