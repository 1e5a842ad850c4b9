//! What executing an entry and estimating its cost need to know: a group's keys, and the steps of a transaction.

use super::basic::QueryView;
use super::codec::{AnyCommandView, is_step};
use super::query::AnyQueryView;
use super::record::{Content, Record};
use super::table::Table;
use super::watches::Watches;

/// The keys of a group. Each call names what it needs, so a store holds the values of one step at a time.
pub(super) trait Keyspace {
    type Error;

    /// The group's state, with or without its keys.
    fn table(&self) -> &Table;
    fn watches(&self) -> &Watches;
    fn size(&mut self, key: &[u8]) -> Result<Size, Self::Error>;
    /// Passes `look` a table that has those of the keys that are collections.
    fn with_collections<R>(
        &mut self,
        keys: &[&[u8]],
        look: impl FnOnce(&Table) -> R,
    ) -> Result<R, Self::Error>;
    /// 0 if the key does not exist.
    fn version(&mut self, key: &[u8]) -> Result<u64, Self::Error>;
    /// Executes a command that is not a transaction.
    fn command(&mut self, command: AnyCommandView<'_>, reply: &mut Vec<u8>) -> Result<(), Self::Error>;
    fn query(&mut self, query: AnyQueryView<'_>, seed: u64, reply: &mut Vec<u8>) -> Result<(), Self::Error>;
}

/// A step of a transaction.
pub(super) enum Step<'a> {
    Command(AnyCommandView<'a>),
    Query(AnyQueryView<'a>),
}

impl<'a> Step<'a> {
    /// `None` if a transaction cannot contain it. That includes the queries that replicas answer differently.
    pub(super) fn decode(step: &'a [u8]) -> Option<Step<'a>> {
        match AnyCommandView::decode(step) {
            Ok(AnyCommandView::Clear | AnyCommandView::Transaction { .. } | AnyCommandView::Watch { .. }) => {
                None
            }
            Ok(command) => is_step(step).then_some(Step::Command(command)),
            Err(_) => match AnyQueryView::decode(step).ok()? {
                AnyQueryView::Memory { .. }
                | AnyQueryView::Scan { .. }
                | AnyQueryView::Basic(QueryView::Count | QueryView::Digest) => None,
                query => Some(Step::Query(query)),
            },
        }
    }

    pub(super) fn is_read(&self) -> bool {
        match self {
            Step::Command(AnyCommandView::Call { operation, .. }) => !operation.is_write(),
            Step::Command(_) => false,
            Step::Query(_) => true,
        }
    }
}

/// The length of a key's string, or the packed size of its collection. The other is 0.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    pub(super) string: u64,
    pub(super) collection: u64,
}

impl Size {
    pub(super) fn of(record: Option<&Record>) -> Size {
        match record.map(Record::content) {
            None => Size::default(),
            Some(Content::String(value)) => Size { string: value.len() as u64, collection: 0 },
            Some(Content::Object(object)) => {
                Size { string: 0, collection: object.value.pack().bytes() as u64 }
            }
        }
    }
}
