//! How far a group has read: `entries-read` and `lag`.
//!
//! Both count entries, deleted ones included. They are unknown while XDEL has left a gap that makes the count impossible.

use crate::stream::{Group, Header, Id, Stream};

/// What is known about a stream's entries without walking them.
pub(super) struct Extent {
    pub(super) header: Header,
    /// The id of the first entry; 0-0 if there is none.
    pub(super) first: Id,
}

impl Extent {
    pub(super) fn of(stream: &Stream) -> Extent {
        let first = stream.entries_from(Id::MIN).next().map_or(Id::MIN, |entry| entry.id);
        Extent { header: stream.header(), first }
    }

    /// Moves a group on to the next entry, which has this id.
    pub(super) fn advance(&self, group: &mut Group, id: Id) {
        group.read = match group.read {
            Some(read) if !self.has_gap_from(id) => Some(read.saturating_add(1)),
            _ => self.count_up_to(id),
        };
        group.last = id;
    }

    /// How many entries the group has yet to receive.
    pub(super) fn lag(&self, group: &Group) -> Option<i64> {
        let counted = group.read.filter(|_| self.header.added > 0 && !self.has_gap_from(group.last));
        counted.or_else(|| self.count_up_to(group.last)).map(|read| self.header.added.saturating_sub(read))
    }

    /// Whether an entry at or after `id` was deleted from among the present ones.
    fn has_gap_from(&self, id: Id) -> bool {
        let Header { len, deleted_max, .. } = self.header;
        len > 0 && deleted_max != Id::MIN && deleted_max >= id.max(self.first)
    }

    /// How many entries were ever added up to `id`. That is known only at the ends of the stream.
    fn count_up_to(&self, id: Id) -> Option<i64> {
        let Header { last, added, len, .. } = self.header;
        if added == 0 || id == last || (len == 0 && id < last) {
            return Some(added);
        }
        let is_known = len > 0 && id <= self.first && !self.has_gap_from(id);
        is_known.then(|| added.saturating_sub_unsigned(len) + i64::from(id == self.first))
    }
}
