//! A linked list whose members can be removed and restored in constant time. Pure.

/// A list of call numbers. Members must be restored in the opposite order of their removal, because
/// a removed member keeps its links. One extra index at the end is both the head and the tail of the list.
pub(super) struct Links {
    next: Vec<usize>,
    previous: Vec<usize>,
}

impl Links {
    /// Creates a list of the numbers for which `members` is true.
    pub(super) fn of(members: impl Iterator<Item = bool>) -> Links {
        let members: Vec<bool> = members.collect();
        let end = members.len();
        let mut links = Links { next: vec![end; end + 1], previous: vec![end; end + 1] };

        let mut previous = end;
        for number in (0..end).filter(|number| members[*number]) {
            links.next[previous] = number;
            links.previous[number] = previous;
            previous = number;
        }
        links.previous[end] = previous;
        links
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = usize> {
        let end = self.next.len() - 1;
        std::iter::successors(Some(self.next[end]), move |number| Some(self.next[*number]))
            .take_while(move |number| *number != end)
    }

    pub(super) fn remove(&mut self, number: usize) {
        let previous = self.previous[number];
        let next = self.next[number];
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    pub(super) fn put_back(&mut self, number: usize) {
        let previous = self.previous[number];
        let next = self.next[number];
        self.next[previous] = number;
        self.previous[next] = number;
    }
}
