//! The commands in a shard's log and the answers to them. Pure.
//!
//! A command begins with a header of fixed layout. A program that does not know the kind of a command can
//! therefore still decode the header and report what is missing.

use bytes::Bytes;

use quorate_base::codec::value;
use quorate_base::codec::value::ValueError;
use quorate_base::types::request::{Mutation, Write, WriteOutcome};
use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor, Size};
use quorate_base::types::transaction::{Part, Step, StepOutcome};
use quorate_base::types::{Key, ShardId, Timestamp};

use crate::machine::MachineError;
use crate::shard::merge_command::{MergeOutcome, MergeStep};

/// The numbers of the command kinds. A number is never reused.
pub mod kind {
    /// Client writes.
    pub const WRITE: u8 = 1;
    /// Steps of writes to several shards.
    pub const STEPS: u8 = 2;
    /// Corrects the size of the shard.
    pub const CORRECT_SIZE: u8 = 3;
    /// Client writes of which some add to a counter with a time to live.
    pub const COUNTING_WRITES: u8 = 4;
    /// The same for steps of writes to several shards.
    pub const COUNTING_STEPS: u8 = 5;
    /// Reserved. No release has proposed this kind.
    pub const RAISE_CEILING: u8 = 6;
    pub const SPLIT: u8 = 7;
    /// Merge: prepares the left shard.
    pub const PREPARE_MERGE: u8 = 8;
    /// Merge: freezes the right shard.
    pub const FREEZE: u8 = 9;
    /// Merge: the left shard takes over the right shard's keys.
    pub const ABSORB: u8 = 10;
    /// Merge: cancels the attempt in the left shard.
    pub const CANCEL: u8 = 11;
    /// Merge: ends the freeze of the right shard.
    pub const UNFREEZE: u8 = 12;
    /// Keeps the history for a reader.
    pub const HOLD_HISTORY: u8 = 13;
    /// Client writes of which some add to numbers.
    pub const ADDING_WRITES: u8 = 14;
    /// Client writes of which some have a time to live.
    pub const EXPIRING_WRITES: u8 = 15;
    /// The same for steps of writes to several shards.
    pub const EXPIRING_STEPS: u8 = 16;
    /// Steps with any operations, of which some are `Step::PrepareKeepingHistory`.
    pub const HISTORY_KEEPING_STEPS: u8 = 17;
    /// Any steps, of which some are `Step::Protect`.
    pub const PROTECTING_STEPS: u8 = 18;
    /// Client writes of which some have a condition on a number.
    pub const BOUNDED_WRITES: u8 = 19;
    /// The same for steps of writes to several shards.
    pub const BOUNDED_STEPS: u8 = 20;
    /// Client writes of which some have a time to live with an origin.
    pub const COPYING_WRITES: u8 = 21;
    /// The same for steps of writes to several shards.
    pub const COPYING_STEPS: u8 = 22;
    /// Records that the size of the shard is exact.
    pub const CONFIRM_SIZE: u8 = 23;
}

const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 2 + 4 * 8;
const ANSWER_FORMAT: u8 = 1;

/// The header of every command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Header {
    /// The timestamp of the first write. The leader reserves one timestamp for each write, and one for a
    /// split or merge step. Rises along the log.
    pub timestamp: Timestamp,
    /// Raises `Row::ceiling`. Most commands have `ZERO`, which leaves it unchanged.
    pub ceiling: Timestamp,
    /// The epoch against which the leader checked the writes, or for which the split or merge was planned.
    pub epoch: Epoch,
}

/// A command in a shard's log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Command {
    pub header: Header,
    pub body: Body,
}

/// The commands that this program can apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Body {
    /// Writes that were proposed together, in order. Write `i` has the timestamp `header.timestamp.plus(i)`.
    Writes(Vec<Write>),
    Split(Split),
    /// A step of a merge with a neighbour.
    Merge(MergeStep),
    /// Steps of writes to several shards, with timestamps like [`Body::Writes`].
    Steps(Vec<Step>),
    /// Ignored if the shard's range has changed since the epoch in the header. Answered like an entry without writes.
    CorrectSize(SizeCorrection),
    /// Records that the size is exact. Ignored and answered like [`Body::CorrectSize`]. 0.11.0 cannot apply it.
    ConfirmSize,
    /// Keeps the history from this timestamp on, or all that is left of it. Answered like an entry without writes.
    HoldHistory(Timestamp),
}

/// The size of a shard at one earlier position. The difference is added to the present size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SizeCorrection {
    /// The size in the row.
    pub recorded: Size,
    /// The size of the stored keys.
    pub measured: Size,
}

/// Where to split a shard, and the replicas of its right half.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Split {
    /// The first key of the right half: inside the shard's range, but not its start.
    pub at: Key,
    /// The id of the right half. Never used before.
    pub child: ShardId,
    /// The size of the left half, measured or estimated when the split was planned.
    pub left: Size,
    /// The replicas of the right half, one on each node that has a replica of the shard. Their ids were never
    /// used before.
    pub replicas: Vec<Replica>,
}

impl Default for Body {
    fn default() -> Body {
        Body::Writes(Vec::new())
    }
}

impl Body {
    fn kind(&self) -> u8 {
        let counts = |operation: &Mutation| matches!(operation, Mutation::AddWithTtl { .. });
        match self {
            // Only an unknown kind makes an earlier release ask for an upgrade.
            Body::Writes(writes)
                if writes.iter().flat_map(Write::operations).any(Mutation::has_ttl_origin) =>
            {
                kind::COPYING_WRITES
            }
            Body::Steps(steps) if steps.iter().flat_map(Step::operations).any(Mutation::has_ttl_origin) => {
                kind::COPYING_STEPS
            }
            Body::Writes(writes) if writes.iter().any(Write::has_bounds) => kind::BOUNDED_WRITES,
            Body::Steps(steps) if steps.iter().filter_map(Step::part).any(Part::has_bounds) => {
                kind::BOUNDED_STEPS
            }
            Body::Steps(steps) if steps.iter().any(|step| matches!(step, Step::Protect(_))) => {
                kind::PROTECTING_STEPS
            }
            Body::Steps(steps) if steps.iter().any(|step| matches!(step, Step::PrepareKeepingHistory(_))) => {
                kind::HISTORY_KEEPING_STEPS
            }
            Body::Writes(writes) if writes.iter().flat_map(Write::operations).any(counts) => {
                kind::COUNTING_WRITES
            }
            Body::Steps(steps) if steps.iter().flat_map(Step::operations).any(counts) => kind::COUNTING_STEPS,
            Body::Writes(writes) if writes.iter().flat_map(Write::operations).any(Mutation::has_ttl) => {
                kind::EXPIRING_WRITES
            }
            Body::Steps(steps) if steps.iter().flat_map(Step::operations).any(Mutation::has_ttl) => {
                kind::EXPIRING_STEPS
            }
            Body::Writes(writes) if writes.iter().any(|write| write.added_keys().next().is_some()) => {
                kind::ADDING_WRITES
            }
            Body::Writes(_) => kind::WRITE,
            Body::Split(_) => kind::SPLIT,
            Body::Merge(MergeStep::Prepare(_)) => kind::PREPARE_MERGE,
            Body::Merge(MergeStep::Freeze(_)) => kind::FREEZE,
            Body::Merge(MergeStep::Absorb(_)) => kind::ABSORB,
            Body::Merge(MergeStep::Cancel(_)) => kind::CANCEL,
            Body::Merge(MergeStep::Unfreeze(_)) => kind::UNFREEZE,
            Body::Steps(_) => kind::STEPS,
            Body::CorrectSize(_) => kind::CORRECT_SIZE,
            Body::ConfirmSize => kind::CONFIRM_SIZE,
            Body::HoldHistory(_) => kind::HOLD_HISTORY,
        }
    }

    /// The command needs timestamps above this one.
    pub fn above(&self) -> Timestamp {
        match self {
            Body::Steps(steps) => steps.iter().map(Step::above).max().unwrap_or_default(),
            // Leaders of the right shard have assigned timestamps up to this one.
            Body::Merge(MergeStep::Absorb(absorb)) => absorb.above,
            Body::Writes(_)
            | Body::Split(_)
            | Body::Merge(_)
            | Body::CorrectSize(_)
            | Body::ConfirmSize
            | Body::HoldHistory(_) => Timestamp::ZERO,
        }
    }

    /// The length of most encoded bodies. Longer ones are copied while they are encoded.
    fn bytes_expected(&self) -> usize {
        const BESIDE_KEYS_AND_VALUES: usize = 64;
        match self {
            Body::Writes(writes) => writes.iter().map(|write| BESIDE_KEYS_AND_VALUES + write.bytes()).sum(),
            Body::Steps(steps) => steps.iter().map(|step| BESIDE_KEYS_AND_VALUES + step.bytes()).sum(),
            Body::Split(_)
            | Body::Merge(_)
            | Body::CorrectSize(_)
            | Body::ConfirmSize
            | Body::HoldHistory(_) => BESIDE_KEYS_AND_VALUES,
        }
    }

    /// How many timestamps the command uses: at least one.
    pub fn timestamps(&self) -> u64 {
        match self {
            Body::Writes(writes) => (writes.len() as u64).max(1),
            Body::Steps(steps) => (steps.len() as u64).max(1),
            Body::Split(_)
            | Body::Merge(_)
            | Body::CorrectSize(_)
            | Body::ConfirmSize
            | Body::HoldHistory(_) => 1,
        }
    }
}

impl Command {
    /// Encodes the log entry.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(HEADER_BYTES + self.body.bytes_expected());
        out.extend_from_slice(&[FORMAT, self.body.kind()]);
        for number in
            [self.header.timestamp.0, self.header.ceiling.0, self.header.epoch.conf, self.header.epoch.bounds]
        {
            out.extend_from_slice(&number.to_be_bytes());
        }
        match &self.body {
            Body::Writes(writes) => value::append(&mut out, writes),
            Body::Steps(steps) => value::append(&mut out, steps),
            Body::Split(split) => value::append(&mut out, split),
            Body::CorrectSize(correction) => value::append(&mut out, correction),
            Body::ConfirmSize => {}
            Body::HoldHistory(from) => value::append(&mut out, from),
            Body::Merge(MergeStep::Prepare(prepare)) => value::append(&mut out, prepare),
            Body::Merge(MergeStep::Absorb(absorb)) => value::append(&mut out, absorb),
            Body::Merge(MergeStep::Unfreeze(unfreeze)) => value::append(&mut out, unfreeze),
            Body::Merge(MergeStep::Freeze(attempt) | MergeStep::Cancel(attempt)) => {
                value::append(&mut out, attempt);
            }
        }
        out.into()
    }

    /// Whether the bytes may be an [`Absorb`](MergeStep::Absorb). Checks the kind only.
    pub(crate) fn may_absorb(bytes: &[u8]) -> bool {
        bytes.get(1) == Some(&kind::ABSORB)
    }

    /// Decodes an entry. An error stops the replica: an older program cannot continue without the effects of
    /// the entry.
    pub fn decode(bytes: &[u8]) -> Result<Command, MachineError> {
        let (header, body) = bytes.split_at_checked(HEADER_BYTES).ok_or_else(|| {
            MachineError::Failed(format!("{} bytes are too short for a command", bytes.len()))
        })?;
        let body = match (header[0], header[1]) {
            (
                FORMAT,
                kind::WRITE
                | kind::ADDING_WRITES
                | kind::EXPIRING_WRITES
                | kind::COUNTING_WRITES
                | kind::BOUNDED_WRITES
                | kind::COPYING_WRITES,
            ) => Body::Writes(value::decode_fields("the writes of a command", body)?),
            (
                FORMAT,
                kind::STEPS
                | kind::EXPIRING_STEPS
                | kind::COUNTING_STEPS
                | kind::HISTORY_KEEPING_STEPS
                | kind::PROTECTING_STEPS
                | kind::BOUNDED_STEPS
                | kind::COPYING_STEPS,
            ) => Body::Steps(value::decode_fields("the steps of a command", body)?),
            (FORMAT, kind::SPLIT) => Body::Split(value::decode_fields("a split", body)?),
            (FORMAT, kind::CORRECT_SIZE) => {
                Body::CorrectSize(value::decode_fields("a corrected size", body)?)
            }
            (FORMAT, kind::CONFIRM_SIZE) => {
                value::decode_fields::<()>("a confirmed size", body)?;
                Body::ConfirmSize
            }
            (FORMAT, kind::HOLD_HISTORY) => Body::HoldHistory(value::decode_fields("a hold", body)?),
            (FORMAT, kind) => match decode_step(kind, body)? {
                Some(step) => Body::Merge(step),
                None => return Err(of_newer_program(FORMAT, kind)),
            },
            (format, kind) => return Err(of_newer_program(format, kind)),
        };
        let number = |at: usize| {
            let at = 2 + at * 8;
            let bytes = header[at..at + 8].try_into();
            u64::from_be_bytes(bytes.expect("eight bytes were sliced"))
        };
        let header = Header {
            timestamp: Timestamp(number(0)),
            ceiling: Timestamp(number(1)),
            epoch: Epoch { conf: number(2), bounds: number(3) },
        };
        Ok(Command { header, body })
    }
}

/// `None`: the kind is not a merge step.
fn decode_step(kind: u8, body: &[u8]) -> Result<Option<MergeStep>, ValueError> {
    let step = match kind {
        kind::PREPARE_MERGE => MergeStep::Prepare(value::decode_fields("a prepared merge", body)?),
        kind::FREEZE => MergeStep::Freeze(value::decode_fields("a freeze", body)?),
        kind::ABSORB => MergeStep::Absorb(value::decode_fields("an absorption", body)?),
        kind::CANCEL => MergeStep::Cancel(value::decode_fields("a cancelled merge", body)?),
        kind::UNFREEZE => MergeStep::Unfreeze(value::decode_fields("the end of a freeze", body)?),
        _ => return Ok(None),
    };
    Ok(Some(step))
}

fn of_newer_program(format: u8, kind: u8) -> MachineError {
    MachineError::Failed(format!(
        "a command with format {format} and kind {kind} comes from a newer version; this one supports \
         format {FORMAT}, kinds {} to {} and {} to {}: upgrade this node",
        kind::WRITE,
        kind::COUNTING_STEPS,
        kind::SPLIT,
        kind::COPYING_STEPS
    ))
}

/// The answer to a command, equal on all replicas. Entries without a command have an empty answer.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Answer {
    /// One outcome for each write, in order.
    Writes(Vec<WriteOutcome>),
    /// The result of a split.
    Split(SplitOutcome),
    /// The result of a merge step.
    Merge(MergeOutcome),
    /// One outcome for each step of a write to several shards, in order.
    Steps(Vec<StepOutcome>),
}

/// The result of a split.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum SplitOutcome {
    /// The shard was split.
    Done {
        /// The shard that was split, now the left half.
        left: ShardDescriptor,
        /// The new shard, the right half.
        right: ShardDescriptor,
    },
    /// Nothing was changed. The split was planned for an older descriptor. Plan it again.
    Stale { current: ShardDescriptor },
    /// Nothing was changed: the shard's membership is changing. Retry afterwards.
    Joint,
    /// Nothing was changed: the split is invalid for this shard. Do not retry.
    Refused {
        /// Why the split is invalid.
        reason: String,
    },
    /// Nothing was changed: the timestamp was not above the shard's last one. Propose again.
    StaleTimestamp,
    /// Nothing was changed: the shard is being merged. Retry afterwards.
    Merging,
}

impl Answer {
    /// Encodes the answer for the proposer.
    pub fn encode(&self) -> Bytes {
        value::encode(ANSWER_FORMAT, self).into()
    }

    /// Decodes the answer to a command. Fails for the empty answer to any other entry.
    pub fn decode(bytes: &[u8]) -> Result<Answer, ValueError> {
        value::decode("the answer to a command", ANSWER_FORMAT, bytes)
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::types::request::{KeyCondition, Mutation, WriteKind};
    use quorate_base::types::shard::MergeAttempt;
    use quorate_base::types::{KeyRange, NodeId, Position, ReplicaId, RequestId, Ttl};

    use crate::shard::merge_command::{Absorb, Prepare, Unfreeze};

    use super::*;

    fn command() -> Command {
        Command {
            header: Header {
                timestamp: Timestamp(0x11),
                ceiling: Timestamp(0x22),
                epoch: Epoch { conf: 3, bounds: 4 },
            },
            body: Body::Writes(vec![Write {
                id: RequestId([7; 16]),
                kind: WriteKind::Keys {
                    conditions: vec![KeyCondition::Exists { key: Key::from_static(b"a") }],
                    operations: vec![Mutation::Put {
                        key: Key::from_static(b"a"),
                        value: Bytes::from_static(b"1"),
                    }],
                },
            }]),
        }
    }

    fn split() -> Command {
        Command {
            body: Body::Split(Split {
                at: Key::from_static(b"m"),
                child: ShardId(5),
                left: Size { keys: 8, bytes: 9 },
                replicas: vec![Replica { id: ReplicaId(6), node: NodeId(7) }],
            }),
            ..command()
        }
    }

    fn attempt() -> MergeAttempt {
        MergeAttempt { bounds: 4, prepared: Position { term: 5, index: 6 }, left: ShardId(1) }
    }

    fn right() -> ShardDescriptor {
        ShardDescriptor {
            id: ShardId(2),
            range: KeyRange { start: Key::from_static(b"m"), end: None },
            epoch: Epoch { conf: 7, bounds: 8 },
            replicas: vec![Replica { id: ReplicaId(21), node: NodeId(9) }],
        }
    }

    fn old(kind: u8, body: &[u8]) -> Vec<u8> {
        let mut old = vec![1, kind];
        for number in [0x11u64, 0x22, 3, 4] {
            old.extend_from_slice(&number.to_be_bytes());
        }
        old.extend_from_slice(body);
        old
    }

    #[test]
    fn commands_keep_their_first_format() {
        let body = [&[1][..], &[7; 16], &[0, 1, 2, 1, b'a', 1, 0, 1, b'a', 1, b'1']].concat();
        let writes = old(1, &body);
        assert_eq!(Command::decode(&writes).unwrap(), command());
        assert_eq!(command().encode(), writes);
        let adding = Write {
            id: RequestId([7; 16]),
            kind: WriteKind::Keys {
                conditions: Vec::new(),
                operations: vec![Mutation::Add { key: Key::from_static(b"a"), amount: -1 }],
            },
        };
        let adding = Command { body: Body::Writes(vec![adding]), ..command() };
        let body = [&[1][..], &[7; 16], &[0, 0, 1, 2, 1, b'a', 1]].concat();
        assert_eq!(adding.encode(), old(14, &body));
        assert_eq!(Command::decode(&adding.encode()).unwrap(), adding);
        let halves = old(7, &[1, b'm', 5, 8, 9, 1, 6, 7]);
        assert_eq!(Command::decode(&halves).unwrap(), split());
        assert_eq!(split().encode(), halves);
        let hold = Command { body: Body::HoldHistory(Timestamp(9)), ..command() };
        assert_eq!(Command::decode(&old(13, &[9])).unwrap(), hold);
        assert_eq!(hold.encode(), old(13, &[9]));
        let confirmation = Command { body: Body::ConfirmSize, ..command() };
        assert_eq!(Command::decode(&old(23, &[])).unwrap(), confirmation);
        assert_eq!(confirmation.encode(), old(23, &[]));
    }

    #[test]
    fn only_a_time_to_live_with_an_origin_needs_a_later_release() {
        let storing = |ttl| {
            let operations = vec![Mutation::PutWithTtl { key: "a".into(), value: "1".into(), ttl }];
            let write = Write { id: RequestId([7; 16]), kind: WriteKind::of(Vec::new(), operations) };
            Command { body: Body::Writes(vec![write]), ..command() }
        };
        let ttl = Ttl::from_seconds(0x0102_0304).unwrap();
        let body = [&[1][..], &[7; 16], &[0, 0, 1, 3, 1, b'a', 1, b'1', 252, 4, 3, 2, 1]].concat();
        assert_eq!(storing(ttl).encode(), old(15, &body));
        assert_eq!(Command::decode(&old(15, &body)).unwrap(), storing(ttl));

        let copy = storing(ttl.copied(Timestamp::from_wall(5_000)));
        assert_eq!(copy.encode()[1], kind::COPYING_WRITES);
        assert_eq!(Command::decode(&copy.encode()).unwrap(), copy);
    }

    #[test]
    fn merge_commands_keep_their_first_format() {
        const ATTEMPT: [u8; 4] = [4, 5, 6, 1];
        const RIGHT: [u8; 9] = [2, 1, b'm', 0, 7, 8, 1, 21, 9];
        let absorb = Absorb {
            attempt: attempt(),
            right: right(),
            frozen: Position { term: 3, index: 10 },
            above: Timestamp(11),
        };
        let unfreeze = Unfreeze { attempt: attempt(), settled: Position { term: 5, index: 12 } };
        let prepare = Prepare { right: right(), removable: vec![ShardId(44)] };
        let steps = [
            (8, MergeStep::Prepare(prepare), [&RIGHT[..], &[1, 44]].concat()),
            (9, MergeStep::Freeze(attempt()), ATTEMPT.to_vec()),
            (10, MergeStep::Absorb(absorb), [&ATTEMPT[..], &RIGHT, &[3, 10, 11]].concat()),
            (11, MergeStep::Cancel(attempt()), ATTEMPT.to_vec()),
            (12, MergeStep::Unfreeze(unfreeze), [&ATTEMPT[..], &[5, 12]].concat()),
        ];
        for (kind, step, body) in steps {
            let bytes = old(kind, &body);
            let command = Command { body: Body::Merge(step), ..command() };
            assert_eq!(command.encode(), bytes);
            assert_eq!(Command::may_absorb(&bytes), kind == kind::ABSORB);
            assert_eq!(Command::decode(&bytes).unwrap(), command);
        }
    }

    #[test]
    fn an_unknown_kind_asks_for_an_upgrade() {
        let mut bytes = command().encode().to_vec();
        bytes[1] = kind::RAISE_CEILING;
        let error = Command::decode(&bytes).unwrap_err().to_string();
        assert!(error.contains("kind 6") && error.contains("upgrade"), "{error}");
        assert!(Command::decode(&bytes[..20]).is_err());
    }

    #[test]
    fn answers_round_trip() {
        let writes = Answer::Writes(vec![
            WriteOutcome::StaleEpoch,
            WriteOutcome::Done { version: Timestamp(9), deleted: 2, resume: Some(Key::from_static(b"x")) },
        ]);
        let current = ShardDescriptor {
            id: ShardId(1),
            range: KeyRange::ALL,
            epoch: Epoch { conf: 3, bounds: 4 },
            replicas: Vec::new(),
        };
        let stale = Answer::Split(SplitOutcome::Stale { current });
        let frozen = Answer::Merge(MergeOutcome::Frozen {
            right: right(),
            position: Position { term: 3, index: 10 },
            above: Timestamp(11),
        });
        let settled = Answer::Merge(MergeOutcome::Settled);
        let merging = Answer::Split(SplitOutcome::Merging);
        assert_eq!(*settled.encode(), [1, 2, 8]);
        assert_eq!(*merging.encode(), [1, 1, 5]);
        for answer in [writes, stale, frozen, settled, merging] {
            assert_eq!(Answer::decode(&answer.encode()), Ok(answer));
        }
        assert!(Answer::decode(b"").is_err());
    }
}
