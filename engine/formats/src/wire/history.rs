//! Which of its cluster's histories a node belongs to, and what follows when two nodes meet.
//!
//! A forced recovery begins a new history. Its coordinator first *invites* every survivor, and only then lets them adopt it. So an
//! invited node that meets the new history adopts it too, and any other node of an earlier one was left out.

use logdrive_shard::NodeId;
use rkyv::{Archive, Deserialize, Serialize};

use super::bytes::{Put, Reader};
use crate::mutant;

/// A history names this many of its latest recoveries. To a node that is further behind, it is unrelated.
pub const RECOVERIES_MAX: usize = 8;

/// One history. The default is the cluster's first, from which all others descend.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The random ids of the recoveries that led to it, oldest first. None is 0.
    pub recoveries: Vec<u64>,
    /// The nodes that took part in the last. A node that joined later does not know them.
    pub participants: Vec<u32>,
    /// The groups that had no survivor, and were not given up.
    pub down: Vec<u64>,
}

impl History {
    /// The id of its last recovery, or 0.
    pub fn id(&self) -> u64 {
        self.recoveries.last().copied().unwrap_or(0)
    }

    /// Whether it continues the history with this id.
    pub fn descends_from(&self, id: u64) -> bool {
        self.recoveries.split_last().is_some_and(|(_, earlier)| id == 0 || earlier.contains(&id))
    }

    fn encode(&self, out: &mut Vec<u8>) {
        put_ids(out, self.recoveries.iter().copied());
        put_ids(out, self.participants.iter().map(|node| u64::from(*node)));
        put_ids(out, self.down.iter().copied());
    }

    fn decode(from: &mut Reader<'_>) -> Option<History> {
        let recoveries = read_ids(from).filter(|ids| ids.len() <= RECOVERIES_MAX && !ids.contains(&0))?;
        let participants = read_ids(from)?.into_iter().map(|id| id.try_into().ok()).collect::<Option<_>>()?;
        Some(History { recoveries, participants, down: read_ids(from)? })
    }
}

/// What a node keeps durably.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    pub history: History,
    /// The history that it is about to adopt; the default if there is none.
    pub invitation: History,
    /// It has heard of a later history in which it has no part.
    pub is_left_out: bool,
    /// It was created to join, and has met only other such nodes. So it is still blank.
    pub knows_only_joiners: bool,
}

/// What a node says in a handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    pub recoveries: Vec<u64>,
    /// The id of its invitation, or 0.
    pub invited: u64,
    pub is_left_out: bool,
    /// It was created to join, and has met no member yet. So it has no data, and no history.
    pub is_blank: bool,
}

/// What a node does about a peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Meeting {
    /// They are in one history, or the peer is about to adopt this one.
    Accept,
    /// Accept it, once this is durable.
    Become(Standing),
    /// One of them is blank, and the other was left out.
    NotYet,
    /// Refuse it, and tell it that it was left out.
    PeerLeftOut,
    /// Refuse it, and stop serving.
    LeftOut,
    /// Only refuse it.
    Unrelated,
}

impl Standing {
    /// `is_unconnected`: the node was created to join, and has never accepted a member.
    pub fn claim(&self, is_unconnected: bool) -> Claim {
        Claim {
            recoveries: self.history.recoveries.clone(),
            invited: self.invitation.id(),
            is_left_out: self.is_left_out,
            is_blank: is_unconnected && self.history.id() == 0,
        }
    }

    /// The standing after its invitation, if that has this id.
    pub fn adopted(&self, id: u64) -> Option<Standing> {
        (id != 0 && self.invitation.id() == id)
            .then(|| Standing { history: self.invitation.clone(), ..Standing::default() })
    }

    /// Judges the claim of `peer`. `is_unconnected` is as for [`Standing::claim`].
    pub fn meet(&self, is_unconnected: bool, peer: NodeId, claim: &Claim) -> Meeting {
        let theirs = History { recoveries: claim.recoveries.clone(), ..History::default() };
        let (own_id, is_blank) = (self.history.id(), self.claim(is_unconnected).is_blank);
        if (is_blank && claim.is_left_out) || (claim.is_blank && self.is_left_out) {
            Meeting::NotYet
        } else if is_blank && theirs.id() == 0 && self.knows_only_joiners != claim.is_blank {
            Meeting::Become(Standing { knows_only_joiners: claim.is_blank, ..self.clone() })
        } else if theirs.id() == own_id && claim.is_left_out && !self.is_left_out {
            Meeting::Become(Standing { is_left_out: true, ..self.clone() })
        } else if theirs.id() == own_id || claim.is_blank || (own_id != 0 && claim.invited == own_id) {
            Meeting::Accept
        } else if is_blank {
            Meeting::Become(Standing { history: theirs, ..Standing::default() })
        } else if let Some(adopted) = self.adopted(theirs.id()) {
            Meeting::Become(adopted)
        } else if mutant::HISTORIES_MEET.on() {
            Meeting::Accept
        } else if theirs.descends_from(own_id) {
            Meeting::LeftOut
        // The claim of a participant may predate its invitation.
        } else if self.history.descends_from(theirs.id()) && !self.history.participants.contains(&peer.0) {
            Meeting::PeerLeftOut
        } else {
            Meeting::Unrelated
        }
    }

    /// Whether a link may stay open, although this node's standing may have changed since the peer made its claim.
    pub fn keeps(&self, peer: NodeId, claim: &Claim) -> bool {
        // A new handshake tells the peer that both were left out.
        let is_news = self.is_left_out && !claim.is_left_out;
        let is_ours = self.history.participants.contains(&peer.0)
            || matches!(self.meet(false, peer, claim), Meeting::Accept | Meeting::Become(_));
        is_ours && !is_news
    }

    /// A byte of flags (1: left out; 2: knows only joiners), then the history and the invitation. Each is three lists: a count (u32), and ids (u64).
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![u8::from(self.is_left_out) | u8::from(self.knows_only_joiners) << 1];
        [&self.history, &self.invitation].into_iter().for_each(|history| history.encode(&mut out));
        out
    }

    pub fn decode(bytes: &[u8]) -> Option<Standing> {
        let mut from = Reader::new(bytes);
        let flags = from.u8()?;
        let (is_left_out, knows_only_joiners) = (flags & 1 != 0, flags & 2 != 0);
        let (history, invitation) = (History::decode(&mut from)?, History::decode(&mut from)?);
        (from.left() == 0).then_some(Standing { history, invitation, is_left_out, knows_only_joiners })
    }
}

impl Claim {
    /// The id of its history.
    pub fn id(&self) -> u64 {
        self.recoveries.last().copied().unwrap_or(0)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.is_left_out) | u8::from(self.is_blank) << 1);
        out.put_u64(self.invited);
        put_ids(out, self.recoveries.iter().copied());
    }

    pub(super) fn decode(from: &mut Reader<'_>) -> Option<Claim> {
        let (flags, invited) = (from.bytes(1)?[0], from.u64()?);
        let recoveries = read_ids(from).filter(|ids| ids.len() <= RECOVERIES_MAX && !ids.contains(&0))?;
        Some(Claim { recoveries, invited, is_left_out: flags & 1 != 0, is_blank: flags & 2 != 0 })
    }
}

fn put_ids(out: &mut Vec<u8>, ids: impl ExactSizeIterator<Item = u64>) {
    out.put_u32(ids.len() as u32);
    ids.for_each(|id| out.put_u64(id));
}

fn read_ids(from: &mut Reader<'_>) -> Option<Vec<u64>> {
    (0..from.u32()?).map(|_| from.u64()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(recoveries: &[u64]) -> History {
        History { recoveries: recoveries.to_vec(), participants: vec![1, 2], down: vec![9] }
    }

    fn node(recoveries: &[u64]) -> Standing {
        Standing { history: history(recoveries), ..Standing::default() }
    }

    /// What node 1 and node 4 decide about each other.
    fn both(one: &Standing, four: &Standing) -> [Meeting; 2] {
        [one.meet(false, NodeId(4), &four.claim(false)), four.meet(false, NodeId(1), &one.claim(false))]
    }

    #[test]
    fn node_of_an_ancestor_is_left_out() {
        for earlier in [&[][..], &[5], &[5, 6]] {
            assert_eq!(both(&node(&[5, 6, 7]), &node(earlier)), [Meeting::PeerLeftOut, Meeting::LeftOut]);
        }
        assert_eq!(node(&[5]).meet(false, NodeId(2), &Claim::default()), Meeting::Unrelated);
    }

    #[test]
    fn siblings_only_refuse_each_other() {
        assert_eq!(both(&node(&[5]), &node(&[6])), [Meeting::Unrelated, Meeting::Unrelated]);
        assert_eq!(both(&node(&[4, 5, 7]), &node(&[4, 6])), [Meeting::Unrelated, Meeting::Unrelated]);
    }

    #[test]
    fn invited_node_adopts_only_its_own_invitation() {
        let invited = Standing { invitation: history(&[5]), is_left_out: true, ..Standing::default() };
        assert_eq!(both(&node(&[5]), &invited), [Meeting::Accept, Meeting::Become(node(&[5]))]);
        assert_eq!(both(&node(&[6]), &invited), [Meeting::PeerLeftOut, Meeting::LeftOut]);
    }

    #[test]
    fn left_out_node_tells_its_peers() {
        let (left_out, unaware) = (Standing { is_left_out: true, ..node(&[5]) }, node(&[5]));
        assert_eq!(both(&left_out, &unaware), [Meeting::Accept, Meeting::Become(left_out.clone())]);
        assert!(!left_out.keeps(NodeId(2), &unaware.claim(false)));
        assert!(left_out.keeps(NodeId(2), &left_out.claim(false)));
    }

    #[test]
    fn blank_node_joins_only_through_a_member_that_serves() {
        let (blank, member) = (Standing::default(), node(&[5, 6]));
        let joined =
            Standing { history: History { recoveries: vec![5, 6], ..History::default() }, ..blank.clone() };
        assert_eq!(blank.meet(true, NodeId(1), &member.claim(false)), Meeting::Become(joined));
        assert_eq!(member.meet(false, NodeId(4), &blank.claim(true)), Meeting::Accept);
        let left_out = Standing { is_left_out: true, ..Standing::default() };
        assert_eq!(blank.meet(true, NodeId(5), &left_out.claim(false)), Meeting::NotYet);
    }

    #[test]
    fn nodes_that_join_together_connect_and_stay_blank() {
        let (blank, paired) =
            (Standing::default(), Standing { knows_only_joiners: true, ..Standing::default() });
        assert_eq!(blank.meet(true, NodeId(5), &blank.claim(true)), Meeting::Become(paired.clone()));
        assert_eq!(paired.meet(true, NodeId(5), &blank.claim(true)), Meeting::Accept);
        assert_eq!(paired.meet(true, NodeId(1), &blank.claim(false)), Meeting::Become(blank));
        let joined = Standing {
            history: History { recoveries: vec![5], ..History::default() },
            ..Standing::default()
        };
        assert_eq!(paired.meet(true, NodeId(1), &node(&[5]).claim(false)), Meeting::Become(joined));
    }

    #[test]
    fn adoption_ends_the_links_of_nodes_that_took_no_part() {
        assert_eq!([2, 4].map(|peer| node(&[5]).keeps(NodeId(peer), &Claim::default())), [true, false]);
    }

    #[test]
    fn standing_round_trips_and_truncated_one_is_refused() {
        let standing = Standing {
            invitation: history(&[5, 6]),
            is_left_out: true,
            knows_only_joiners: true,
            ..node(&[5])
        };
        let bytes = standing.encode();
        assert!((0..bytes.len()).all(|len| Standing::decode(&bytes[..len]).is_none()));
        assert_eq!(Standing::decode(&bytes), Some(standing));
    }
}
