//! The owners that this activity borrows.

use crate::base::erased_machine::ErasedMachine;
use crate::owners::feeds::Feeds;
use crate::owners::machine::sessions::Sessions;
use crate::parts::Parts;
use crate::rafts::Rafts;

pub(crate) struct FeedHandler<'a> {
    pub(crate) parts: &'a mut Parts,
    pub(crate) rafts: &'a Rafts,
    pub(crate) machine: &'a ErasedMachine,
    pub(crate) sessions: &'a Sessions,
    pub(crate) feeds: &'a mut Feeds,
}
