//! Splits a shard at the bounds of rules and keyspaces, and a large shard in the middle. Pure.
//!
//! The shard's leader finds the middle key. Splits because of load are in `split_load.rs`.

use std::time::Duration;

use quorate_base::types::operator::{Action, SplitPoint};

use crate::placement::plan::draft::{Decision, Draft, Proposal};
use crate::placement::plan::hold::{Hold, Unit};
use crate::placement::plan::size_limit::{SizeLimit, reaches};
use crate::placement::shard::ShardView;

/// A shorter lack of disk space, as during a copy, splits no shard. The halves of a split wait this long again.
const ROOM_SHORTAGE_MIN: Duration = Duration::from_secs(300);

/// Part: no keys of two placement rules in one shard, and no required boundary of a keyspace inside one.
pub(super) fn part(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    let Some(bound) = draft.view.wanted_bound(&shard.descriptor.range) else {
        return Ok(None);
    };

    let reason = bound.to_string();
    Ok(Some(split(SplitPoint::Key(bound.key), reason)))
}

/// Splits a shard that has too many bytes or keys.
pub(super) fn by_size(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    let policy = draft.policy;
    if !reaches(shard, policy.split_size_min()) {
        return Ok(None);
    }

    let limit = SizeLimit::of(draft.view, policy, shard);
    let reason = if shard.bytes >= limit.size.bytes {
        format!("it has {}, the limit is {}", Unit::Bytes.of(shard.bytes), Unit::Bytes.of(limit.size.bytes))
    } else if shard.keys >= limit.size.keys {
        format!("it has {} keys, the limit is {}", shard.keys, limit.size.keys)
    } else {
        return Ok(None);
    };

    if shard.keys == 1 {
        return Err(Hold::OneKey);
    }
    check_no_whole_keyspace(draft, shard)?;

    let lasted = shard.lacks_room_for;
    if lasted < ROOM_SHORTAGE_MIN && SizeLimit::lacks_room(draft.view, policy, shard) {
        return Err(Hold::RoomShortageTooShort {
            limit: limit.to_string(),
            lasted,
            needed: ROOM_SHORTAGE_MIN,
        });
    }
    Ok(Some(split(SplitPoint::Middle, format!("{reason}{}", limit.cause()))))
}

/// Fails if the shard has a keyspace that must not be split.
pub(super) fn check_no_whole_keyspace(draft: &Draft<'_>, shard: &ShardView) -> Result<(), Hold> {
    match draft.view.whole_keyspace(&shard.descriptor.range) {
        Some(keyspace) => Err(Hold::WholeKeyspace(keyspace.name.to_string())),
        None => Ok(()),
    }
}

pub(super) fn split(at: SplitPoint, reason: String) -> Proposal {
    let action = Action::Split { at };
    Proposal { action, reason }
}
