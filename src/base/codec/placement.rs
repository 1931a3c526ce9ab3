//! The encoding of placement's commands and answers in the log. Pure.

use bytes::Bytes;

use crate::codec::value;
use crate::codec::value::ValueError;
use crate::types::placement::{PlacementAnswer, PlacementCommand};

const COMMAND_FORMAT: u8 = 1;
const ANSWER_FORMAT: u8 = 1;

impl PlacementCommand {
    /// Encodes a log entry.
    pub fn encode(&self) -> Bytes {
        value::encode(COMMAND_FORMAT, self).into()
    }

    /// Decodes a log entry. An error is the same on every replica and stops each of them.
    pub fn decode(bytes: &[u8]) -> Result<PlacementCommand, ValueError> {
        value::decode("a command of placement", COMMAND_FORMAT, bytes)
    }
}

impl PlacementAnswer {
    /// Encodes an answer.
    pub fn encode(&self) -> Bytes {
        value::encode(ANSWER_FORMAT, self).into()
    }

    /// Decodes the answer to a command. Answers to other entries are empty and give an error here.
    pub fn decode(bytes: &[u8]) -> Result<PlacementAnswer, ValueError> {
        value::decode("an answer of placement", ANSWER_FORMAT, bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::keyspace::{Buckets, Keyspace, Layout};
    use crate::types::node::JoiningNode;
    use crate::types::operator::{Action, Goal, Operator};
    use crate::types::shard::Epoch;
    use crate::types::{Incarnation, NodeId, ShardId, Timestamp};

    #[test]
    fn examples_of_format_one_are_read() {
        let joining_node = JoiningNode {
            incarnation: Incarnation([4; 16]),
            name: "n4".into(),
            node_address: "a:1".into(),
            client_address: "a:2".into(),
        };
        let add = [&[1, 3][..], &[4; 16], b"\x02n4\x03a:1\x03a:2"].concat();
        let decoded = PlacementCommand::decode(&add).unwrap();
        assert_eq!(decoded, PlacementCommand::AddMember(joining_node));
        assert_eq!(decoded.encode(), add);
        let take = PlacementCommand::decode(&[1, 2, 7]).unwrap();
        assert_eq!(take, PlacementCommand::AllocateIds { count: 7 });
        let end = PlacementCommand::decode(&[1, 12, 5, 9]).unwrap();
        let (shard, change) = (ShardId(5), 9);
        assert_eq!(end, PlacementCommand::EndOperator { shard, change });
        // One operator: shard, goal, action with right shard and epoch, reason, epoch, no voters, bytes,
        // expiry.
        let merge = [1, 11, 1, 5, 13, 5, 6, 2, 3, 1, b'w', 1, 2, 0, 0, 8];
        let operator = Operator {
            shard: ShardId(5),
            goal: Goal::Merge,
            action: Action::Merge { right: ShardId(6), epoch: Epoch { conf: 2, bounds: 3 } },
            reason: "w".to_owned(),
            epoch: Epoch { conf: 1, bounds: 2 },
            voters: Vec::new(),
            bytes: 0,
            expires: Timestamp(8),
        };
        let recorded = PlacementCommand::RecordOperators(vec![operator]);
        assert_eq!(PlacementCommand::decode(&merge), Ok(recorded.clone()));
        assert_eq!(recorded.encode(), merge.as_slice());
        let paused = PlacementCommand::decode(&[1, 10, 1]).unwrap();
        assert_eq!(paused, PlacementCommand::SetPaused(true));
        let buckets = Buckets { count: 4, parts: 2 };
        let keyspace =
            Keyspace { name: "ks".parse().unwrap(), prefix: "p/".into(), layout: Layout::Hash(buckets) };
        let create = b"\x01\x0d\x02ks\x02p/\x01\x04\x02";
        let decoded = PlacementCommand::decode(create).unwrap();
        assert_eq!(decoded, PlacementCommand::CreateKeyspace(keyspace));
        assert_eq!(decoded.encode(), &create[..]);
        let retire = PlacementCommand::decode(b"\x01\x0e\x02ks").unwrap();
        let name = "ks".parse().unwrap();
        assert_eq!(retire, PlacementCommand::RetireKeyspace { name });
        let access = PlacementCommand::decode(b"\x01\x0f\x07\x02ab").unwrap();
        assert_eq!(access, PlacementCommand::SetAccess { expected: 7, table: "ab".into() });
        let answers = [
            (&[1, 0][..], PlacementAnswer::Recorded),
            (&[1, 1], PlacementAnswer::Outdated),
            (&[1, 2, 9], PlacementAnswer::FirstId(9)),
            (&[1, 3, 9], PlacementAnswer::Member(NodeId(9))),
            (&[1, 4], PlacementAnswer::Missing),
        ];
        for (bytes, answer) in answers {
            assert_eq!(PlacementAnswer::decode(bytes), Ok(answer));
            assert_eq!(answer.encode(), bytes);
        }
    }
}
