//! Keys, changes and errors as JSON, the same for commands and for the HTTP API. Pure.
//!
//! Versions are strings, because many parsers of JSON round numbers above 2^53.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Map, Value as Json};

use quorate_base::types::request::KeyVersion;
use quorate_base::types::{RequestId, Ttl};

use crate::error::{Advice, Effect, Error};

/// When to retry the same request or command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// After this duration.
    Later(Duration),
    /// After this duration, with the same request id.
    SameRequestId(Duration),
    /// After the input or its cause was changed.
    AfterChange,
}

/// Inserts bytes into a JSON object: as `name` if they are UTF-8, else in base64 as `name_base64`.
pub fn insert_bytes(object: &mut Map<String, Json>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_string(), text.into()),
        Err(_) => object.insert(format!("{name}_base64"), BASE64.encode(bytes).into()),
    };
}

/// Adds a time to live to a JSON object, if there is one.
pub fn insert_ttl(object: &mut Map<String, Json>, ttl: Option<Ttl>) {
    object.extend(ttl.map(|ttl| ("ttl_s".to_owned(), ttl.seconds().into())));
}

/// A version of a key, or its deletion.
pub fn change_object(KeyVersion { key, value, version, ttl }: &KeyVersion) -> Map<String, Json> {
    let mut object = Map::new();
    insert_bytes(&mut object, "key", key);
    match value {
        Some(value) => insert_bytes(&mut object, "value", value),
        None => drop(object.insert("deleted".to_owned(), true.into())),
    }
    insert_ttl(&mut object, *ttl);
    object.insert("version".to_owned(), version.0.to_string().into());
    object
}

/// An error. Unknown fields are omitted.
pub fn error_object(
    message: Option<&str>,
    kind: &str,
    (effect, retry): (Option<Effect>, Option<Retry>),
    request: Option<RequestId>,
) -> Map<String, Json> {
    let mut object = Map::new();
    object.insert("error".into(), message.into());
    object.insert("kind".into(), kind.into());
    if let Some(effect) = effect {
        let effect = match effect {
            Effect::None => "none",
            Effect::Unknown => "unknown",
        };
        object.insert("effect".into(), effect.into());
    }
    if let Some(retry) = retry {
        let (retry, after) = match retry {
            Retry::Later(after) => ("later", Some(after)),
            Retry::SameRequestId(after) => ("same_request_id", Some(after)),
            Retry::AfterChange => ("after_change", None),
        };
        object.insert("retry".into(), retry.into());
        if let Some(after) = after {
            let after_ms = u64::try_from(after.as_millis()).unwrap_or(u64::MAX);
            object.insert("retry_after_ms".into(), after_ms.into());
        }
    }
    if let Some(request) = request {
        object.insert("request_id".into(), request.to_string().into());
    }
    object
}

/// The client has already tried every node, so errors of a single node are worth a retry.
pub fn retry_after(error: &Error) -> Retry {
    match (error, error.advice()) {
        (Error::Unknown { .. }, Advice::RetryAfter(wait)) => Retry::SameRequestId(wait),
        (Error::NotFound { .. }, _) | (_, Advice::Fix | Advice::Stop) => Retry::AfterChange,
        (_, Advice::RetryAfter(wait)) => Retry::Later(wait),
        (_, Advice::Redirect(_)) => Retry::Later(Duration::ZERO),
    }
}
