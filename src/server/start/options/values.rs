//! The values of options as text. Pure.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use quorate_base::types::duration;
use quorate_base::types::rule::{Label, Labels};
use quorate_cluster::node::members::initial_nodes::ListedNode;

use crate::access::writes::AuditedPrefixes;

/// The value of `initial_cluster`: `n1=host:7401,n2=host:7401`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InitialCluster(pub Vec<ListedNode>);

impl InitialCluster {
    /// The address listed for a name.
    pub fn address_of(&self, name: &str) -> Option<&str> {
        let mut entries = self.0.iter();
        let entry = entries.find(|entry| entry.name == name)?;
        Some(&entry.address)
    }
}

impl FromStr for InitialCluster {
    type Err = String;

    fn from_str(text: &str) -> Result<InitialCluster, String> {
        let entries = non_empty_parts(text).map(|part| {
            let (name, address) =
                part.split_once('=').ok_or_else(|| format!("{part:?} is not name=host:port"))?;
            check_address(address)?;
            Ok(ListedNode { name: name.to_owned(), address: address.to_owned() })
        });
        let listed: Vec<ListedNode> = entries.collect::<Result<_, String>>()?;
        for (index, entry) in listed.iter().enumerate() {
            let duplicate = listed[..index]
                .iter()
                .find(|other| other.name == entry.name || other.address == entry.address);
            if let Some(other) = duplicate {
                return Err(format!("{entry} repeats a name or address of {other}"));
            }
        }
        Ok(InitialCluster(listed))
    }
}

impl fmt::Display for InitialCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        f.write_str(&entries.join(","))
    }
}

/// Addresses, separated by commas: `host:7401,host:7401`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Addresses(pub Vec<String>);

impl FromStr for Addresses {
    type Err = String;

    fn from_str(text: &str) -> Result<Addresses, String> {
        let addresses = non_empty_parts(text).map(|part| {
            check_address(part)?;
            Ok(part.to_owned())
        });
        Ok(Addresses(addresses.collect::<Result<_, String>>()?))
    }
}

impl fmt::Display for Addresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(","))
    }
}

/// Host names, separated by commas: `kv.example.com,n1`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostNames(pub Vec<String>);

impl FromStr for HostNames {
    type Err = String;

    fn from_str(text: &str) -> Result<HostNames, String> {
        // The names of containers and of nginx's upstreams can have underscores.
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        match non_empty_parts(text).find(|name| !name.chars().all(is_allowed)) {
            Some(name) => {
                Err(format!("{name:?} is not a host name such as kv.example.com, without a port or wildcard"))
            }
            None => Ok(HostNames(non_empty_parts(text).map(str::to_owned).collect())),
        }
    }
}

impl fmt::Display for HostNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join(","))
    }
}

/// The labels of a node: `zone=a,disk=ssd`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LabelList(pub Labels);

impl FromStr for LabelList {
    type Err = String;

    fn from_str(text: &str) -> Result<LabelList, String> {
        let mut labels = Labels::new();
        // A value can come from a variable that is empty on some machines.
        let has_no_value = |part: &str| part.split_once('=').is_some_and(|(_, value)| value.is_empty());
        for part in non_empty_parts(text).filter(|part| !has_no_value(part)) {
            let label: Label = part.parse()?;
            if labels.insert(label.name.clone(), label.value).is_some() {
                return Err(format!("{} is given twice", label.name));
            }
        }
        Ok(LabelList(labels))
    }
}

impl fmt::Display for LabelList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels = self.0.iter().map(|(name, value)| format!("{name}={value}"));
        f.write_str(&labels.collect::<Vec<_>>().join(","))
    }
}

/// Checks the form `host:port`. Port 0 means that the operating system chooses a port.
pub(super) fn check_address(address: &str) -> Result<(), String> {
    let Some((host, port)) = address.rsplit_once(':') else {
        return Err(format!("{address:?} is not host:port"));
    };
    if host.is_empty() || host.contains(['/', '=', ',', ' ']) {
        return Err(format!("{address:?} has no valid host"));
    }
    match port.parse::<u16>() {
        Ok(_) => Ok(()),
        Err(_) => Err(format!("{port:?} is not a port number")),
    }
}

fn non_empty_parts(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty())
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Text on a terminal, JSON otherwise.
    #[default]
    Auto,
    /// Text for people.
    Text,
    /// One JSON object per line.
    Json,
}

impl FromStr for LogFormat {
    type Err = String;

    fn from_str(text: &str) -> Result<LogFormat, String> {
        match text {
            "auto" => Ok(LogFormat::Auto),
            "text" => Ok(LogFormat::Text),
            "json" => Ok(LogFormat::Json),
            other => Err(format!("{other:?} is not auto, text or json")),
        }
    }
}

macro_rules! as_text {
    ($name:ident) => {
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<$name, D::Error> {
                let text = String::deserialize(deserializer)?;
                text.parse().map_err(D::Error::custom)
            }
        }
    };
}

as_text!(InitialCluster);
as_text!(Addresses);
as_text!(AuditedPrefixes);
as_text!(HostNames);
as_text!(LabelList);

pub(super) fn human(duration: Duration) -> String {
    humantime::format_duration(duration).to_string()
}

/// Writes the role as text. Elsewhere it is stored as a number.
pub(super) mod as_role {
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};

    use quorate_base::types::node::Role;

    pub(crate) fn serialize<S: Serializer>(role: &Role, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(role)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Role, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse().map_err(D::Error::custom)
    }
}

pub(super) mod human_duration {
    //! Durations as text: `300ms`, `5s`, `10min`.

    use super::*;

    pub(crate) fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&human(*duration))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        let text = String::deserialize(deserializer)?;
        duration::parse(&text).map_err(|error| {
            D::Error::custom(format!("{text:?} is not a duration such as 300ms, 5s or 10min: {error}"))
        })
    }
}
