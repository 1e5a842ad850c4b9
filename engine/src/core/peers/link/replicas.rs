//! Which replica of each group a peer has, and which groups it leads.

use logdrive_shard::ReplicaNumber;

use super::Link;
use crate::mutant;
use crate::wire::{ReplicaNews, VERSION_WITH_LEADERS, VERSION_WITH_NEWS};

impl Link {
    /// Which replica of the group in our `slot` the peer has. It says so with its first frame; until then it is the first one.
    #[inline]
    pub(crate) fn number(&self, slot: u32) -> ReplicaNumber {
        self.numbers.get(slot as usize).copied().unwrap_or(ReplicaNumber::FIRST)
    }

    /// The peer has told which replica it has. Whether that is another one.
    pub(crate) fn set_number(&mut self, slot: u32, number: ReplicaNumber) -> bool {
        if self.number(slot) == number {
            return false;
        }
        if self.numbers.is_empty() {
            self.numbers = vec![ReplicaNumber::FIRST; self.remotes.len()];
        }
        self.numbers[slot as usize] = number;
        true
    }

    /// The configuration in force names this replica of the peer's node; none if the node is no member.
    pub(crate) fn set_named(&mut self, slot: u32, named: ReplicaNumber) {
        let hosted = self.number(slot);
        self.is_superseded.set(slot, hosted < named);
        self.is_later.set(slot, named.is_some() && hosted > named);
    }

    /// Whether the peer's replica is one that came before the one that is a member.
    #[inline]
    pub(crate) fn is_superseded(&self, slot: u32) -> bool {
        self.is_superseded.has(slot)
    }

    /// Whether the peer's replica is the member that the configuration names, or its node is none.
    #[inline]
    pub(crate) fn is_named_replica(&self, slot: u32) -> bool {
        !self.is_later.has(slot) || mutant::BURIED_SPEAKS.on()
    }

    /// Whether the peer understands news of replicas.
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

    /// This replica leads the group in our `slot`, or does not: a peer without a replica is told when that is news.
    pub(crate) fn announce_leader(&mut self, slot: u32, number: ReplicaNumber, leads: bool) {
        let leads = leads && !self.number(slot).is_some();
        if self.up && self.announces_leaders() && self.announced_leader.has(slot) != leads {
            self.announced_leader.set(slot, leads);
            self.announce_replica(slot, number);
        }
    }

    /// The peer has told whether it leads the group in our `slot`. Whether that is news.
    pub(crate) fn set_leads(&mut self, slot: u32, leads: bool) -> bool {
        let is_news = self.leads.has(slot) != leads;
        self.leads.set(slot, leads);
        is_news
    }

    /// Whether the peer has told that it leads the group in our `slot`.
    pub(crate) fn leads(&self, slot: u32) -> bool {
        self.leads.has(slot)
    }

    /// Whether the peer is to be told who the members of the group in `slot` are: once between two pulses, however often it asks.
    pub(crate) fn should_send_members(&mut self, slot: u32) -> bool {
        self.takes_news() && self.shared.has(slot) && self.informed.insert(slot)
    }
}
