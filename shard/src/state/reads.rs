//! A leader's rounds of reads: see `read_index.rs`.

use super::position_map::PositionMap;
use crate::LogIndex;
use crate::lazy::Lazy;
use crate::quorum::PeerSet;

/// A leader's read rounds. A member never reuses a round number, so it recognises stale replies.
#[derive(Clone, Debug, Hash)]
pub(crate) struct Reads {
    /// The next round, which newly registered reads join.
    pub(crate) collecting: u64,
    /// The commit index at the start of the current round.
    pub(crate) index: LogIndex,
    /// Peers that confirmed it.
    pub(crate) confirmed: PeerSet,
    /// A reply has arrived since the leader's last deadline.
    pub(crate) answered: bool,
    /// Follower requests for the next round, at most one per peer: position and id.
    pub(crate) asked: Lazy<Vec<(u8, u64)>>,
    /// Follower requests in the current round.
    pub(crate) in_round: Lazy<Vec<(u8, u64)>>,
}

impl Reads {
    pub(crate) fn new() -> Reads {
        let (asked, in_round) = (Lazy::new(), Lazy::new());
        Reads {
            collecting: 1,
            index: LogIndex(0),
            confirmed: PeerSet::EMPTY,
            answered: false,
            asked,
            in_round,
        }
    }

    /// Adds a follower's request to the next round, superseding its earlier one.
    pub(crate) fn ask(&mut self, peer: usize, id: u64) {
        match self.asked.iter_mut().find(|question| usize::from(question.0) == peer) {
            Some(question) => question.1 = id,
            None => self.asked.push((peer as u8, id)),
        }
    }

    /// Drops all follower requests when leadership begins or ends.
    pub(crate) fn clear_forwarded_requests(&mut self) {
        self.asked.if_used(Vec::clear);
        self.in_round.if_used(Vec::clear);
    }

    /// Remaps the peer positions.
    pub(crate) fn move_peers(&mut self, moves: &PositionMap) {
        self.confirmed = moves.set(self.confirmed);
        for questions in [&mut self.asked, &mut self.in_round].into_iter().filter(|list| !list.is_empty()) {
            let moved = |(peer, id): (u8, u64)| Some((moves.position(usize::from(peer))? as u8, id));
            *questions = questions.drain(..).filter_map(moved).collect();
        }
    }

    /// The round in flight, if there is one.
    pub(crate) fn open_round(&self) -> u64 {
        self.collecting - 1
    }
}
