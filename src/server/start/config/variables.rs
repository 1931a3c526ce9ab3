//! Finds environment variables that were meant as options. Pure.

use std::collections::BTreeSet;
use std::ffi::OsString;

use crate::start::config::{ConfigError, nearest};

const PREFIX: &str = "QUORATE_";

/// Returns the variables that begin with `QUORATE_` but are not `known`. They may belong to a script.
///
/// # Errors
/// [`ConfigError::UnknownVariable`] if one is probably misspelt. Without it, the node could use another data directory.
pub fn unknown_variables(
    given: impl Iterator<Item = (OsString, OsString)>,
    known: &BTreeSet<String>,
) -> Result<Vec<String>, ConfigError> {
    let key = |name: &str| name.strip_prefix(PREFIX).map(str::to_lowercase);
    let known: Vec<String> = known.iter().filter_map(|name| key(name)).collect();
    let mut unknown = Vec::new();
    for (name, value) in given {
        let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
        let Some(key) = key(&name).filter(|key| !known.contains(key) && !is_of_service(key, &value)) else {
            continue;
        };
        if let Some(nearest) = nearest(&key, &known) {
            let nearest = format!("{PREFIX}{}", nearest.to_uppercase());
            return Err(ConfigError::UnknownVariable { name: name.into_owned(), nearest });
        }
        unknown.push(name.into_owned());
    }
    Ok(unknown)
}

/// Whether Kubernetes has set the variable for a service whose name begins with `quorate`, such as `QUORATE_PORT`,
/// `QUORATE_SERVICE_HOST` and `QUORATE_PORT_7400_TCP_ADDR`.
fn is_of_service(key: &str, value: &str) -> bool {
    let key = format!("_{key}");
    let of_port =
        key.split_once("_port_").is_some_and(|(_, port)| port.starts_with(|c: char| c.is_ascii_digit()));
    key.contains("_service_") || of_port || (key.ends_with("_port") && value.contains("://"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(given: &[(&str, &str)]) -> Result<Vec<String>, String> {
        let known = ["QUORATE_DATA_DIR", "QUORATE_JOIN", "QUORATE_ENDPOINTS"];
        let given = given.iter().map(|(name, value)| (OsString::from(name), OsString::from(value)));
        unknown_variables(given, &known.map(str::to_owned).into()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_misspelt_variable_is_rejected_and_those_of_a_kubernetes_service_are_ignored() {
        let of_service = [
            ("QUORATE_SERVICE_HOST", "10.0.0.9"),
            ("QUORATE_SERVICE_PORT_CLIENT", "7400"),
            ("QUORATE_PORT", "tcp://10.0.0.9:7400"),
            ("QUORATE_PORT_7400_TCP_ADDR", "10.0.0.9"),
            ("QUORATE_CLIENT_PORT", "tcp://10.0.0.9:7400"),
        ];
        assert_eq!(check(&of_service), Ok(Vec::new()));
        assert_eq!(
            check(&[("QUORATE_DATA_DIR", "x"), ("PATH", "x"), ("QUORATE_ENDPOINTS", "")]),
            Ok(Vec::new())
        );
        assert_eq!(check(&[("QUORATE_IMAGE", "x")]), Ok(vec!["QUORATE_IMAGE".to_owned()]));
        let error = check(&[("QUORATE_DATADIR", "x")]).unwrap_err();
        assert!(error.contains("QUORATE_DATADIR") && error.contains("QUORATE_DATA_DIR"), "{error}");
    }
}
