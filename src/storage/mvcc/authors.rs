//! Finds out whether a request has made a version of a key. Pure.
//!
//! That is a search through all versions since the time of the request's id. With a thousand writers of one key, each would pass
//! the versions of all others. So the writes of one batch share what they have seen. No result depends on that.

use std::collections::{BTreeMap, HashSet};

use quorate_base::codec::layout;
use quorate_base::codec::layout::Slot;
use quorate_base::types::{Key, RequestId, Timestamp};

use crate::engine::overlay::View;
use crate::machine::MachineError;
use crate::mvcc::history;
use crate::mvcc::version::Header;

/// Full: all keys are forgotten.
const KEYS_MAX: usize = 64;

/// The searches of one batch of log entries.
#[derive(Default)]
pub struct Authors(BTreeMap<Key, Searched>);

/// The requests that have made the versions of a key in a span of time. Later versions always have higher timestamps.
struct Searched {
    above: Timestamp,
    up_to: Timestamp,
    requests: HashSet<RequestId>,
}

impl Authors {
    /// The last version of a key that a request has made above a timestamp. `newest` is the key's newest version.
    pub fn made_by(
        &mut self,
        view: &impl View,
        (slot, key): (Slot, &Key),
        newest: Header,
        request: RequestId,
        above: Timestamp,
    ) -> Result<Option<Header>, MachineError> {
        if newest.author.timestamp <= above {
            return Ok(None);
        }
        if newest.author.request == request {
            return Ok(Some(newest));
        }

        let mut searched = self
            .0
            .remove(key)
            .filter(|searched| searched.above <= above)
            .unwrap_or(Searched { above, up_to: above, requests: HashSet::new() });
        for header in older_versions(view, slot, key, searched.up_to) {
            searched.requests.insert(header?.author.request);
        }
        searched.requests.insert(newest.author.request);
        searched.up_to = newest.author.timestamp;

        let is_repeated = searched.requests.contains(&request);
        if self.0.len() == KEYS_MAX {
            self.0.clear();
        }
        self.0.insert(key.clone(), searched);
        if !is_repeated {
            return Ok(None);
        }

        let is_other =
            |header: &Result<Header, _>| header.as_ref().is_ok_and(|it| it.author.request != request);
        older_versions(view, slot, key, above).find(|header| !is_other(header)).transpose()
    }
}

/// The older versions of a key above a timestamp, the newest first.
fn older_versions<'a, V: View>(
    view: &'a V,
    slot: Slot,
    key: &[u8],
    above: Timestamp,
) -> impl Iterator<Item = Result<Header, MachineError>> + use<'a, V> {
    let (start, _) = layout::history_from(slot, key, Timestamp::MAX);
    let end = layout::history(slot, key, above);
    history::between(view, (&start, &end), above, true).map(|pair| Header::of(&pair?.1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{MemoryEngine, Overlay};
    use crate::mvcc::Author;
    use crate::mvcc::write::Current;

    #[test]
    fn shared_searches_find_what_a_new_one_finds() {
        let (engine, key) = (MemoryEngine::new(), Key::from("hot"));
        let (mut overlay, mut shared) = (Overlay::new(&engine), Authors::default());
        for last in 1..10 {
            let timestamp = Timestamp(last.into());
            let author = Author { timestamp, command: timestamp, request: RequestId([last; 16]) };
            Current::of(&overlay, Slot(1), &key).unwrap().put(&mut overlay, author, &"1".into(), None);

            let newest = Current::of(&overlay, Slot(1), &key).unwrap().header().unwrap();
            for (request, above) in
                [(last, 0), (last - 1, last / 2), (3, 3), (3, 2), (1, last), (2, 1), (20, 0)]
            {
                let (id, above_at) = (RequestId([request; 16]), Timestamp(above.into()));
                let made = shared.made_by(&overlay, (Slot(1), &key), newest, id, above_at).unwrap();
                let expected = (above < request && request <= last).then_some(Timestamp(request.into()));
                assert_eq!(
                    made.map(|header| header.author.timestamp),
                    expected,
                    "{request} above {above} at {last}"
                );
            }
        }
    }
}
