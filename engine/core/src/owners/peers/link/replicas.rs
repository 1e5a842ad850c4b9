//! Which replica of each group a peer has, and which groups it leads.

use logdrive_shard::ReplicaNumber;

use super::Link;
use crate::mutant;
use crate::wire::{ReplicaNews, VERSION_WITH_LEADERS, VERSION_WITH_NEWS};

impl Link {
    /// The peer's replica of the group in our `slot`. Its first frame announces that; until then the first replica is assumed.
    #[inline]
    pub(crate) fn number(&self, slot: u32) -> ReplicaNumber {
        self.numbers.get(slot as usize).copied().unwrap_or(ReplicaNumber::FIRST)
    }

    /// Records the replica that the peer announced. Returns whether it changed.
    pub(crate) fn set_number(&mut self, slot: u32, number: ReplicaNumber) -> bool {
        if self.number(slot) == number {
            return false;
        }
        self.numbers.resize(self.remotes.len(), ReplicaNumber::FIRST);
        self.numbers[slot as usize] = number;
        true
    }

    /// Records which replica the current configuration names for the peer's node; `NONE` if it is not a member.
    pub(crate) fn set_named(&mut self, slot: u32, named: ReplicaNumber) {
        let hosted = self.number(slot);
        self.is_superseded.set(slot, hosted < named);
        self.is_later.set(slot, named.is_some() && hosted > named);
    }

    /// Whether the peer's replica is older than the one that the configuration names.
    #[inline]
    pub(crate) fn is_superseded(&self, slot: u32) -> bool {
        self.is_superseded.has(slot)
    }

    /// False if the peer's replica is newer than the one that the configuration names for its node.
    #[inline]
    pub(crate) fn is_named_replica(&self, slot: u32) -> bool {
        !self.is_later.has(slot) || mutant::BURIED_SPEAKS.on()
    }

    /// Whether the peer understands replica announcements, and the frame has room for one.
    pub(crate) fn takes_news(&self) -> bool {
        self.version >= VERSION_WITH_NEWS && self.has_room()
    }

    /// Tells the peer which replica of the group in `our_slot` lives here.
    pub(crate) fn announce_replica(&mut self, our_slot: u32, number: ReplicaNumber) {
        if let Some(slot) = self.remote(our_slot).filter(|_| self.up && self.version >= VERSION_WITH_NEWS) {
            let leads = self.announced_leader.has(our_slot);
            self.builder.replica_news(&ReplicaNews::Lives { slot, number, leads });
        }
    }

    /// Whether the peer says which groups it leads, so that it need not be guessed.
    pub(crate) fn announces_leaders(&self) -> bool {
        self.version >= VERSION_WITH_LEADERS
    }

    /// Tells a peer without a replica whether this node leads the group, if that has changed.
    pub(crate) fn announce_leader(&mut self, slot: u32, number: ReplicaNumber, leads: bool) {
        let leads = leads && !self.number(slot).is_some();
        if self.up
            && slot < self.configured
            && self.announces_leaders()
            && self.announced_leader.has(slot) != leads
        {
            self.announced_leader.set(slot, leads);
            self.announce_replica(slot, number);
        }
    }

    /// Records whether the peer leads the group in our `slot`. Returns whether that changed.
    pub(crate) fn set_leads(&mut self, slot: u32, leads: bool) -> bool {
        let is_news = self.leads.has(slot) != leads;
        self.leads.set(slot, leads);
        is_news
    }

    /// Whether the peer has announced that it leads the group in our `slot`.
    pub(crate) fn leads(&self, slot: u32) -> bool {
        self.leads.has(slot)
    }

    /// Whether to send the peer a group's members. True at most once between two pulses, however often it asks.
    pub(crate) fn should_send_members(&mut self, slot: u32) -> bool {
        self.takes_news() && self.shared.has(slot) && self.informed.insert(slot)
    }
}
