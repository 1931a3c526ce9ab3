//! The commands that a test sends to a temporary cluster. Pure.

use percent_encoding::percent_decode_str;

use quorate_base::types::Key;
use quorate_base::types::keyspace::KeyspaceName;

/// A node is given by its index, which is 0 for `n1`.
#[derive(Debug, PartialEq)]
pub(super) enum Control {
    Kill(u16),
    Pause(u16),
    Resume(u16),
    Restart(u16),
    Leader(KeyInKeyspace),
    KillLeader(KeyInKeyspace),
}

#[derive(Debug, PartialEq)]
pub(super) struct KeyInKeyspace {
    pub(super) key: Key,
    pub(super) keyspace: Option<KeyspaceName>,
}

/// Parses one line for a cluster with this number of nodes.
pub(super) fn parse(line: &[u8], nodes: u16) -> Result<Control, String> {
    let line =
        str::from_utf8(line).map_err(|_| "the line is not UTF-8; write other bytes of a key as %XX")?;
    // Each space counts, or a keyspace would take the place of an empty key.
    let words: Vec<&str> = line.trim_start_matches('\u{feff}').trim_ascii().split(' ').collect();

    match words[..] {
        ["kill", name] => parse_node(name, nodes).map(Control::Kill),
        ["pause", name] => parse_node(name, nodes).map(Control::Pause),
        ["resume", name] => parse_node(name, nodes).map(Control::Resume),
        ["restart", name] => parse_node(name, nodes).map(Control::Restart),
        ["leader", key] | ["leader", key, _] => parse_key(key, words.get(2)).map(Control::Leader),
        ["kill-leader", key] | ["kill-leader", key, _] => {
            parse_key(key, words.get(2)).map(Control::KillLeader)
        }
        _ => Err(format!(
            "{:?} is not valid; write kill, pause, resume or restart with one node, or leader or kill-leader with a key",
            words.join(" ")
        )),
    }
}

fn parse_node(name: &str, nodes: u16) -> Result<u16, String> {
    let found = (0..nodes).find(|index| name == format!("n{}", index + 1));
    found.ok_or_else(|| format!("there is no node {name:?}; the last one is n{nodes}"))
}

fn parse_key(key: &str, keyspace: Option<&&str>) -> Result<KeyInKeyspace, String> {
    if key.is_empty() {
        return Err("the key is empty".to_owned());
    }

    let keyspace = keyspace.map(|name| name.parse().map_err(|reason| format!("keyspace {name:?}: {reason}")));
    Ok(KeyInKeyspace { key: percent_decode_str(key).collect(), keyspace: keyspace.transpose()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_may_have_a_byte_order_mark_a_carriage_return_and_encoded_keys() {
        assert_eq!(parse(b"\xef\xbb\xbfpause n3\r", 3), Ok(Control::Pause(2)));

        let key = KeyInKeyspace { key: Key::from_static(b"a +\xff"), keyspace: "orders".parse().ok() };
        assert_eq!(parse(b"kill-leader a%20+%FF orders", 3), Ok(Control::KillLeader(key)));
    }

    #[test]
    fn errors_name_their_cause() {
        for (line, cause) in [
            (&b""[..], "is not valid"),
            (b"kill n1 n2", "is not valid"),
            (b"leader  orders", "key is empty"),
            (b"kill n4", "no node"),
            (b"leader k UPPER", "keyspace"),
            (b"leader \xff", "not UTF-8"),
        ] {
            let error = parse(line, 3).unwrap_err();
            assert!(error.contains(cause), "{error}");
        }
    }
}
