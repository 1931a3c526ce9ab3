//! The format of the identity file: the identity of a node, and what its data directory stores about the
//! cluster. Pure.
//!
//! The first line has the format and the version that wrote the file, the second is JSON, and the third is
//! the CRC-32C of the other two. The first and third lines stay the same in all later formats, so any version
//! can distinguish a newer file from a damaged one.

use serde::{Deserialize, Serialize};

use quorate_api::wire::request::InitialNode;
use quorate_base::types::node::StartId;
use quorate_base::types::{Incarnation, NodeId};

use crate::node::members::initial_nodes::{FormationRecord, Formed, InitialNodeList};
use crate::node::members::starts::Start;

/// Format of the whole data directory. It rises when any format in the directory changes, so that an
/// incompatible directory is refused at the start and not at the first unreadable record. 2: the row of a
/// replica has the rolling hash. 3: the row also has the size. 4: the engine has a buffer, and the cluster can
/// have users. An earlier version would ignore both. 5: the engine keeps ended versions in the files of its buffer.
/// 6: a version can have a time to live. 7: an intent can keep the history of its shard. 8: the engine can be fjall, and a
/// row can have holds. 9: a shard can have range intents. 10: a group can have read replicas. 11: the log can mark a
/// replica that has lost entries. 12: logs can have the entries of feature level 12.
pub const FORMAT: u32 = 12;
/// The oldest format that this version reads. A start changes it to the present one.
pub const FORMAT_READ_MIN: u32 = 3;

/// The content of the identity file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Identity {
    pub name: String,
    /// The random id of the data directory.
    pub incarnation: Incarnation,
    /// The stored state of forming or joining the cluster.
    pub record: FormationRecord,
    /// The node's last starts since its cluster formed, the present one last.
    pub starts: Vec<Start>,
}

/// Why an identity file cannot be read.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum DecodeError {
    /// The file is damaged, for this reason.
    Damaged(String),
    /// The file is intact, but has another format.
    OtherFormat {
        /// Its format.
        found: u32,
        /// The version that wrote it.
        writer: String,
    },
}

impl From<String> for DecodeError {
    fn from(reason: String) -> DecodeError {
        DecodeError::Damaged(reason)
    }
}

impl Identity {
    /// The cluster, if the node belongs to one.
    pub(super) fn formed(&self) -> Option<Formed> {
        self.record.formed.clone().map(Formed::from)
    }

    /// The node's id, if it belongs to a cluster.
    pub(super) fn node(&self) -> Option<NodeId> {
        let initial_node = || self.formed()?.node_of(self.incarnation);
        self.record.joined.or_else(initial_node)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let stored = StoredIdentity {
            name: self.name.clone(),
            incarnation: self.incarnation.to_string(),
            confirmed: self.record.confirmed.iter().map(StoredList::of).collect(),
            formed: self.record.formed.as_ref().map(StoredList::of),
            joined: self.record.joined.map(|node| node.0),
            starts: self.starts.iter().map(StoredStart::of).collect(),
        };
        let json = serde_json::to_string(&stored).expect("names and numbers are always JSON");
        let mut text = format!("{}\n{json}\n", header(FORMAT, env!("CARGO_PKG_VERSION")));
        text.push_str(&format!("crc32c {:08x}\n", crc32c::crc32c(text.as_bytes())));
        text.into_bytes()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Identity, DecodeError> {
        let body = checked_body(bytes)?;
        let (first, json) = body.split_once('\n').unwrap_or((body, ""));
        let (found, writer) = parse_header(first).ok_or_else(|| format!("it begins with {first:?}"))?;
        if !(FORMAT_READ_MIN..=FORMAT).contains(&found) {
            return Err(DecodeError::OtherFormat { found, writer });
        }
        let stored: StoredIdentity = serde_json::from_str(json).map_err(|error| error.to_string())?;
        Ok(stored.into_identity()?)
    }

    /// A node that joined later is not in the list of initial nodes. All other lists contain the node.
    fn check_lists(&self) -> Result<(), String> {
        let formed = self.record.formed.as_ref().filter(|_| self.record.joined.is_none());
        let mut lists = self.record.confirmed.iter().chain(formed);
        match lists.all(|list| list.of_incarnation(self.incarnation).is_some()) {
            true => Ok(()),
            false => Err("a stored list does not contain this node's incarnation".to_owned()),
        }
    }
}

/// The format that an intact identity file names.
pub(super) fn format_of(bytes: &[u8]) -> Option<u32> {
    let (format, _) = parse_header(checked_body(bytes).ok()?.lines().next()?)?;
    Some(format)
}

/// The JSON of the identity file: [`Identity`] with readable ids.
#[derive(Debug, Serialize, Deserialize)]
struct StoredIdentity {
    name: String,
    incarnation: String,
    confirmed: Vec<StoredList>,
    formed: Option<StoredList>,
    /// Absent for an initial node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    joined: Option<u64>,
    /// Absent before the cluster has formed, and in a directory of an earlier version.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    starts: Vec<StoredStart>,
}

impl StoredIdentity {
    fn into_identity(self) -> Result<Identity, String> {
        let confirmed = self.confirmed.into_iter().map(StoredList::into_list);
        let record = FormationRecord {
            confirmed: confirmed.collect::<Result<_, _>>()?,
            formed: self.formed.map(StoredList::into_list).transpose()?,
            joined: self.joined.map(NodeId),
        };
        let identity = Identity {
            name: self.name,
            incarnation: parse_incarnation(&self.incarnation)?,
            record,
            starts: self.starts.iter().map(StoredStart::to_start).collect::<Result<_, _>>()?,
        };
        identity.check_lists()?;
        Ok(identity)
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredStart {
    id: String,
    node_address: String,
}

impl StoredStart {
    fn of(start: &Start) -> StoredStart {
        StoredStart { id: start.id.to_string(), node_address: start.node_address.clone() }
    }

    fn to_start(&self) -> Result<Start, String> {
        let id = u64::from_str_radix(&self.id, 16);
        let id = id.map_err(|_| format!("{:?} is not a start id", self.id))?;
        Ok(Start { id: StartId(id), node_address: self.node_address.clone() })
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredList {
    cluster: String,
    token: String,
    /// The stored name is older than the field's.
    #[serde(rename = "founders")]
    initial_nodes: Vec<StoredInitialNode>,
}

#[derive(Debug, Serialize, Deserialize)]
struct StoredInitialNode {
    name: String,
    incarnation: String,
    node_address: String,
    client_address: String,
}

impl StoredList {
    fn of(list: &InitialNodeList) -> StoredList {
        let initial_nodes = list.initial_nodes.iter().map(|initial_node| StoredInitialNode {
            name: initial_node.name.clone(),
            incarnation: initial_node.incarnation.to_string(),
            node_address: initial_node.node_address.clone(),
            client_address: initial_node.client_address.clone(),
        });
        StoredList {
            cluster: list.id().to_string(),
            token: list.token.clone(),
            initial_nodes: initial_nodes.collect(),
        }
    }

    fn into_list(self) -> Result<InitialNodeList, String> {
        let initial_nodes = self.initial_nodes.into_iter().map(|initial_node| {
            Ok(InitialNode {
                incarnation: parse_incarnation(&initial_node.incarnation)?,
                name: initial_node.name,
                node_address: initial_node.node_address,
                client_address: initial_node.client_address,
            })
        });
        let initial_nodes = initial_nodes.collect::<Result<_, String>>()?;
        let list = InitialNodeList::new(self.token, initial_nodes);
        // Also detects a version with another hash function, which would compute another cluster id.
        if list.id().to_string() == self.cluster {
            Ok(list)
        } else {
            Err(format!("the list of initial nodes hashes to {}, not to {}", list.id(), self.cluster))
        }
    }
}

/// Whether these bytes are an identity file. Checks that encoding them again gives the same. For the decoder
/// tests.
pub fn is_identity(bytes: &[u8]) -> bool {
    let Ok(identity) = Identity::decode(bytes) else {
        return false;
    };
    assert_eq!(Identity::decode(&identity.encode()).as_ref(), Ok(&identity));
    true
}

pub(super) fn header(format: u32, writer: &str) -> String {
    format!("quorate identity format {format} written by {writer}")
}

/// Checks the checksum and returns the lines before it.
fn checked_body(bytes: &[u8]) -> Result<&str, String> {
    let text = std::str::from_utf8(bytes).map_err(|error| error.to_string())?;
    let (body, checksum) =
        text.strip_suffix('\n').and_then(|text| text.rsplit_once('\n')).ok_or("it is truncated")?;
    let body = &text[..body.len() + 1];
    let expected = format!("crc32c {:08x}", crc32c::crc32c(body.as_bytes()));
    if checksum == expected {
        Ok(body)
    } else {
        Err(format!("its last line is {checksum:?}, not {expected:?}"))
    }
}

fn parse_header(line: &str) -> Option<(u32, String)> {
    let rest = line.strip_prefix("quorate identity format ")?;
    let (format, writer) = rest.split_once(" written by ")?;
    Some((format.parse().ok()?, writer.to_owned()))
}

fn parse_incarnation(text: &str) -> Result<Incarnation, String> {
    match u128::from_str_radix(text, 16) {
        Ok(number) if text.len() == 32 => Ok(Incarnation(number.to_be_bytes())),
        Ok(_) | Err(_) => Err(format!("{text:?} is not an incarnation of 32 hexadecimal digits")),
    }
}
