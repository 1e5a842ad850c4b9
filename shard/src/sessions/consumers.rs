//! The named consumers of a group's change feed. They are kept with the sessions, so that every member and every snapshot has them.

use std::sync::Arc;

use crate::LogIndex;

/// The maximum number of consumers of one group.
pub const CONSUMERS_MAX: usize = 16;
/// A merge begins only if the consumers of both groups fit. The absorbing group may take more until it ends, and none is dropped.
pub(super) const MERGED_CONSUMERS_MAX: usize = 2 * CONSUMERS_MAX;
/// The maximum length of a consumer's name.
pub const CONSUMER_NAME_BYTES_MAX: usize = 64;

/// A consumer for which a group's replicas keep their logs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Consumer {
    /// Its name.
    pub name: String,
    /// The first entry that it still needs.
    pub position: LogIndex,
    /// Nothing is kept for it while the entries from `position` on are larger than this.
    pub bytes_max: u64,
    pub(super) bookmark: Option<Bookmark>,
}

/// What a feed has saved with its hold. It passes through splits and merges, and ends with the hold.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bookmark {
    /// Only a higher one replaces it.
    pub(super) serial: u64,
    pub(super) bytes: Arc<[u8]>,
}

impl Bookmark {
    pub const BYTES_MAX: usize = 64 << 10;

    pub(super) fn new(serial: u64, bytes: &[u8]) -> Option<Bookmark> {
        (1..=Bookmark::BYTES_MAX).contains(&bytes.len()).then(|| Bookmark { serial, bytes: bytes.into() })
    }
}

impl Consumer {
    /// `None` unless the name is UTF-8 of 1 to [`CONSUMER_NAME_BYTES_MAX`] bytes.
    #[doc(hidden)]
    pub fn new(name: &[u8], position: LogIndex, bytes_max: u64) -> Option<Consumer> {
        let name =
            str::from_utf8(name).ok().filter(|name| (1..=CONSUMER_NAME_BYTES_MAX).contains(&name.len()))?;
        Some(Consumer { name: name.to_owned(), position, bytes_max, bookmark: None })
    }

    /// The bytes of its [`Bookmark`].
    #[doc(hidden)]
    pub fn bookmark(&self) -> Option<&[u8]> {
        self.bookmark.as_ref().map(|bookmark| &*bookmark.bytes)
    }

    pub(super) fn keep_newer(&mut self, other: Option<Bookmark>) {
        if other.as_ref().map(|it| it.serial) > self.bookmark.as_ref().map(|it| it.serial) {
            self.bookmark = other;
        }
    }

    /// Enters it in a list that is sorted by name, or takes it out if it keeps nothing. Returns false if the list is full.
    pub(super) fn enter(self, list: &mut Vec<Consumer>, len_max: usize) -> bool {
        match list.binary_search_by(|known| known.name.cmp(&self.name)) {
            Ok(at) if self.bytes_max == 0 => drop(list.remove(at)),
            Ok(at) => {
                (list[at].position, list[at].bytes_max) = (self.position, self.bytes_max);
                list[at].keep_newer(self.bookmark);
            }
            Err(_) if self.bytes_max == 0 => {}
            Err(_) if list.len() >= len_max => return false,
            Err(at) => list.insert(at, self),
        }
        true
    }
}
