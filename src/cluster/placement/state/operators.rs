//! The operators in progress. Pure.

use quorate_base::types::ShardId;
use quorate_base::types::operator::Operator;
use quorate_base::types::placement::PlacementAnswer;

use crate::placement::state::PlacementState;
use crate::placement::state::changes::put;

impl PlacementState {
    /// The operators in progress, by shard, each with the number of the change that recorded it.
    pub fn operators(&self) -> impl Iterator<Item = (&Operator, u64)> {
        let operators = self.operators.iter();
        operators.map(|known| (&known.item, known.change))
    }

    /// The operator of a shard and the number of the change that recorded it.
    pub fn operator(&self, shard: ShardId) -> Option<(&Operator, u64)> {
        let known = self.operators.binary_search_by_key(&shard, |known| known.item.shard);
        let known = &self.operators[known.ok()?];
        Some((&known.item, known.change))
    }

    /// If two leaders of placement plan for the same shard, the first operator counts.
    pub(super) fn record_operators(&mut self, operators: Vec<Operator>) -> PlacementAnswer {
        let mut answer = PlacementAnswer::Recorded;
        for operator in operators {
            let known = self.operator(operator.shard).map(|(known, _)| known);
            let is_repeat =
                known.is_some_and(|known| known.goal == operator.goal && known.action == operator.action);
            if is_repeat {
                continue;
            }
            if known.is_some() || !self.can_begin(&operator) {
                answer = PlacementAnswer::Outdated;
                continue;
            }
            self.changes += 1;
            put(&mut self.operators, operator, self.changes, |it| it.shard);
        }
        answer
    }

    /// Whether the shards of an operator exist and no other operator uses them.
    fn can_begin(&self, operator: &Operator) -> bool {
        let right = operator.action.absorbed();
        let is_there = |id: ShardId| id == ShardId::PLACEMENT || self.shard(id).is_some();
        let is_merging = |id: ShardId| {
            let mut operators = self.operators();
            operators.any(|(other, _)| other.action.absorbed() == Some(id))
        };
        let has_own = right.is_some_and(|right| self.operator(right).is_some());
        let mut both = [Some(operator.shard), right].into_iter().flatten();
        let is_taken = has_own || both.clone().any(is_merging);
        both.all(is_there) && !is_taken
    }

    pub(super) fn end_operator(&mut self, shard: ShardId, change: u64) -> PlacementAnswer {
        let before = self.operators.len();
        self.operators.retain(|known| known.item.shard != shard || known.change != change);
        match self.operators.len() < before {
            true => PlacementAnswer::Recorded,
            false => PlacementAnswer::Missing,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::state::tests::{part, shard};
    use quorate_base::types::operator::{Action, Goal};
    use quorate_base::types::placement::PlacementCommand;
    use quorate_base::types::shard::Epoch;
    use quorate_base::types::{NodeId, Timestamp};

    #[test]
    fn a_merge_occupies_both_shards() {
        let parts = vec![part(1, 1, "", "m"), part(2, 1, "m", ""), part(3, 1, "", "")];
        let mut state = PlacementState::formed(Vec::new(), parts, 9);
        let merge = |left, right| Operator {
            goal: Goal::Merge,
            action: Action::Merge { right: ShardId(right), epoch: Epoch::default() },
            ..operator(left, 0, "small and idle")
        };
        let mut record = |operator: Operator| state.apply(PlacementCommand::RecordOperators(vec![operator]));
        assert_eq!(record(merge(1, 7)), PlacementAnswer::Outdated, "s7 does not exist");
        assert_eq!(record(operator(2, 5, "")), PlacementAnswer::Recorded);
        assert_eq!(record(merge(1, 2)), PlacementAnswer::Outdated);
        assert_eq!(record(merge(1, 3)), PlacementAnswer::Recorded);
        assert_eq!(record(merge(1, 3)), PlacementAnswer::Recorded, "it is recorded already");
        assert_eq!(record(operator(3, 5, "")), PlacementAnswer::Outdated);
        assert_eq!(record(operator(1, 5, "")), PlacementAnswer::Outdated);
    }

    fn operator(id: u64, to: u64, reason: &str) -> Operator {
        Operator {
            shard: ShardId(id),
            goal: Goal::Repair,
            action: Action::Add { to: NodeId(to) },
            reason: reason.to_owned(),
            epoch: Epoch::default(),
            voters: Vec::new(),
            bytes: 0,
            expires: Timestamp::MAX,
        }
    }

    #[test]
    fn a_shard_has_one_operator_at_a_time() {
        let mut state = PlacementState::formed(Vec::new(), vec![shard(1, 1, 1)], 0);
        let record = |state: &mut PlacementState, to, reason| {
            let operators = vec![operator(1, to, reason)];
            state.apply(PlacementCommand::RecordOperators(operators))
        };
        let end = |state: &mut PlacementState, change| {
            let shard = ShardId(1);
            state.apply(PlacementCommand::EndOperator { shard, change })
        };
        assert_eq!(record(&mut state, 5, "first"), PlacementAnswer::Recorded);
        assert_eq!(record(&mut state, 6, "second"), PlacementAnswer::Outdated);
        let again = record(&mut state, 5, "sent again");
        assert_eq!(again, PlacementAnswer::Recorded, "it is recorded already");
        let (known, first) = state.operator(ShardId(1)).unwrap();
        assert_eq!(known.reason, "first");
        assert_eq!(end(&mut state, first), PlacementAnswer::Recorded);
        assert_eq!(end(&mut state, first), PlacementAnswer::Missing);
        assert_eq!(record(&mut state, 5, "third"), PlacementAnswer::Recorded);
        assert_eq!(end(&mut state, first), PlacementAnswer::Missing, "a late end");
        assert_eq!(state.operators().count(), 1);
        let unknown = PlacementCommand::RecordOperators(vec![operator(2, 5, "nowhere")]);
        assert_eq!(state.apply(unknown), PlacementAnswer::Outdated);
    }
}
