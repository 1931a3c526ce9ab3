//! Keyspaces, placement rules and settings in a backup. Pure.
//!
//! They are stored as the calls that create them, so that the format of a backup needs no other description.
//! Restoring adds what the target lacks, and changes nothing that it has.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use quorate_api::wire::convert::admin;
use quorate_base::types::keyspace::{Definition, Keyspace, Layout};
use quorate_base::types::limits::Limited;
use quorate_base::types::overview::{Arrangement, Overview};
use quorate_base::types::read_replicas::{self, ReadReplicas};
use quorate_base::types::standby::is_internal_setting;

/// The calls that create these definitions, in the order in which they must be made.
pub fn encode(keyspaces: Vec<Definition>, overview: Overview) -> Vec<String> {
    let keyspaces = keyspaces.into_iter().filter(|known| !known.retired);
    let keyspaces = keyspaces.map(|known| Arrangement::CreateKeyspace(known.keyspace));
    let rules = overview.rules.into_iter().map(Arrangement::SetRule);
    let settings = overview.settings.into_iter().filter(|it| it.is_set && !is_internal_setting(&it.name));
    let settings =
        settings.map(|setting| Arrangement::SetSetting { name: setting.name, value: Some(setting.value) });
    let all = keyspaces.chain(rules).chain(settings);
    all.map(|arrangement| BASE64.encode(admin::arrangement_bytes(arrangement))).collect()
}

/// Decodes them. The error is a message for the user.
pub fn decode(definitions: &[String]) -> Result<Vec<Arrangement>, String> {
    let decode = |text: &String| {
        let bytes = BASE64.decode(text).map_err(|error| error.to_string())?;
        admin::arrangement_in(&bytes).map_err(|error| error.to_string())
    };
    definitions.iter().map(decode).collect()
}

/// The keyspaces among the definitions.
pub fn keyspaces(arrangements: &[Arrangement]) -> Vec<Definition> {
    let keyspaces = arrangements.iter().filter_map(|arrangement| match arrangement {
        Arrangement::CreateKeyspace(keyspace) => Some(keyspace.clone()),
        _ => None,
    });
    keyspaces.map(|keyspace| Definition { keyspace, retired: false }).collect()
}

/// The read replicas of the rule with this prefix. They are restored only together with that rule.
pub fn read_replicas_of(prefix: &[u8], arrangements: &[Arrangement]) -> Vec<ReadReplicas> {
    let wanted = read_replicas::setting(prefix);
    let found = arrangements.iter().find_map(|arrangement| match arrangement {
        Arrangement::SetSetting { name, value } if *name == wanted => {
            read_replicas::decode(value.as_ref()?).ok()
        }
        _ => None,
    });
    found.unwrap_or_default()
}

/// Whether a call sets the limit of a keyspace or a user.
pub fn is_limit(arrangement: &Arrangement) -> bool {
    matches!(arrangement, Arrangement::SetSetting { name, .. } if Limited::of_setting(name).is_some())
}

/// The calls that a target with these definitions needs. The error is a message for the user: the target has a
/// keyspace of the same name that stores keys in other places.
pub fn missing(
    arrangements: Vec<Arrangement>,
    keyspaces: &[Definition],
    overview: &Overview,
) -> Result<Vec<Arrangement>, String> {
    let mut missing = Vec::new();
    for arrangement in arrangements {
        let is_missing = match &arrangement {
            Arrangement::CreateKeyspace(keyspace) => is_keyspace_missing(keyspace, keyspaces)?,
            Arrangement::SetRule(rule) => !overview.rules.iter().any(|known| known.prefix == rule.prefix),
            Arrangement::SetSetting { name, .. } => {
                let known = overview.settings.iter().find(|known| known.name == *name);
                known.map_or(Limited::of_setting(name).is_some(), |known| !known.is_set)
            }
            // Not written by this program.
            _ => false,
        };
        missing.extend(is_missing.then_some(arrangement));
    }
    Ok(missing)
}

/// Whether a target with these keyspaces lacks one. The error says why it cannot take its keys.
pub fn is_keyspace_missing(keyspace: &Keyspace, known: &[Definition]) -> Result<bool, String> {
    let Some(there) = known.iter().find(|known| known.keyspace.name == keyspace.name) else {
        return Ok(true);
    };
    let name = &keyspace.name;
    let buckets = |keyspace: &Keyspace| match keyspace.layout {
        Layout::Ordered => None,
        Layout::Hash(buckets) => Some(buckets.count),
    };
    let is_same = there.keyspace.prefix == keyspace.prefix && buckets(&there.keyspace) == buckets(keyspace);
    match (there.retired, is_same) {
        (false, true) => Ok(false),
        (true, _) => {
            Err(format!("keyspace {name} was deleted in this cluster, and its name is not used again"))
        }
        (false, false) => Err(format!(
            "keyspace {name} exists in this cluster with another prefix, kind or number of buckets"
        )),
    }
}
