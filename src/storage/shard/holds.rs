//! Keeps the history of a shard for readers that need longer than usual, such as backups. Pure.
//!
//! A hold ends by itself unless its reader renews it, so a reader that has failed costs disk space only for minutes. Holds have
//! no owner and are never released: the readers of one timestamp share one hold.

use serde::{Deserialize, Serialize};

use quorate_base::types::Timestamp;

/// The row must stay small. Full: the two latest holds become one, which keeps what both have kept.
const HOLDS_MAX: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Hold {
    /// The floor of the history does not rise above this timestamp.
    from: Timestamp,
    /// The hold has no effect on commands with this timestamp or a later one.
    until: Timestamp,
}

/// The holds of a shard. Both timestamps rise from each hold to the next one.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Holds(Vec<Hold>);

impl Holds {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds or renews a hold.
    pub fn add(&mut self, from: Timestamp, until: Timestamp) {
        if self.0.iter().any(|hold| hold.from <= from && hold.until >= until) {
            return;
        }
        self.0.retain(|hold| hold.from < from || hold.until > until);
        self.0.insert(self.0.partition_point(|hold| hold.from < from), Hold { from, until });
        // Extending the oldest hold instead could keep it for ever.
        if let Some(last) = self.0.get(HOLDS_MAX).copied() {
            self.0.truncate(HOLDS_MAX);
            self.0[HOLDS_MAX - 1].until = last.until;
        }
    }

    /// The holds of both.
    pub fn with(&self, other: &Holds) -> Holds {
        let mut all = self.clone();
        other.0.iter().for_each(|hold| all.add(hold.from, hold.until));
        all
    }

    pub fn remove_ended(&mut self, now: Timestamp) {
        self.0.retain(|hold| hold.until > now);
    }

    /// The oldest timestamp that is held at `now`; `MAX` if there is none.
    pub fn oldest(&self, now: Timestamp) -> Timestamp {
        self.0.iter().find(|hold| hold.until > now).map_or(Timestamp::MAX, |hold| hold.from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewed_hold_stays_while_many_others_come_and_end() {
        let mut holds = Holds::default();
        for now in 10..200 {
            holds.remove_ended(Timestamp(now));
            holds.add(Timestamp(now), Timestamp(now + 30));
            if now < 100 && now % 10 == 0 {
                holds.add(Timestamp(5), Timestamp(now + 30));
            }
            let oldest = holds.oldest(Timestamp(now)).0;
            assert!(holds.0.len() <= HOLDS_MAX && oldest <= now.saturating_sub(29).max(5), "{holds:?}");
            assert_eq!(oldest == 5, now < 120, "at {now}: {holds:?}");
        }
        assert!(holds.oldest(Timestamp(199)) > Timestamp(130), "{holds:?}");
    }
}
