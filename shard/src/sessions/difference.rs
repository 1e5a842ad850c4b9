//! The members of a group whose states differ. They are kept with the sessions, so that every member and every snapshot has them.
//!
//! The leader compares digests, and appends an entry only if that changes the list. So only a comparison ends a quarantine, and a
//! restart does not.

use crate::{LogIndex, Membership, NodeId};

/// What the latest comparisons have found.
#[doc(hidden)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Difference {
    /// The index of the comparison that last changed the members.
    pub index: LogIndex,
    /// Each member that differs, and whether it is quarantined.
    pub members: Vec<(NodeId, bool)>,
}

/// A member's digest at the index of a comparison.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemberDigest {
    pub node: NodeId,
    /// Equal states have equal digests within a version. With 0, the state machine does not promise that across its builds.
    pub version: u32,
    pub digest: u64,
}

impl MemberDigest {
    pub fn new(node: NodeId, version: u32, digest: u64) -> MemberDigest {
        MemberDigest { node, version, digest }
    }
}

impl Difference {
    pub fn new(index: LogIndex, members: Vec<(NodeId, bool)>) -> Difference {
        Difference { index, members }
    }

    /// Whether a node must neither lead nor serve.
    pub fn quarantines(&self, node: NodeId) -> bool {
        self.members.contains(&(node, true))
    }

    fn standing(&self, node: NodeId) -> Option<bool> {
        self.members.iter().find(|member| member.0 == node).map(|member| member.1)
    }

    /// The members that differ after a comparison. One without a digest keeps its standing, unless another differs
    /// from the `trusted` one: it may be a copy of that other.
    ///
    /// A member is quarantined if it differs from the `trusted` one, or from a majority of the voters with the same version. Those in
    /// quarantine do not count towards a majority, or they would overrule the operator who has put them there.
    pub fn after(
        &self,
        membership: &Membership,
        digests: &[MemberDigest],
        trusted: NodeId,
    ) -> Vec<(NodeId, bool)> {
        let digest_of = |node| digests.iter().find(|digest| digest.node == node);
        let witnesses = || digests.iter().filter(|digest| !self.quarantines(digest.node));
        let votes = |of: &MemberDigest| {
            witnesses()
                .filter(|other| other.digest == of.digest && membership.voters().contains(&other.node))
                .count()
        };
        let majority =
            witnesses().find(|of| !membership.is_joint() && 2 * votes(of) > membership.voters().len());
        let is_versioned =
            digests.iter().all(|digest| digest.version > 0 && digest.version == digests[0].version);
        let is_conclusive = digest_of(trusted).is_some() || (majority.is_some() && is_versioned);
        // Members that have differed cannot vouch for each other while the rest are silent.
        let may_vouch = witnesses().any(|digest| self.standing(digest.node).is_none())
            || membership.members().all(|node| digest_of(node).is_some());
        let unanimous = witnesses()
            .next()
            .filter(|first| may_vouch && witnesses().all(|other| other.digest == first.digest));
        let reference = digest_of(trusted).or(majority).or(unanimous).map(|of| of.digest);
        let is_overruled =
            digest_of(trusted).is_some_and(|of| digests.iter().any(|other| other.digest != of.digest));
        let standing = |node| match digest_of(node) {
            None if is_overruled => Some(true),
            None => self.standing(node),
            Some(own) if Some(own.digest) == reference => None,
            Some(_) => Some(is_conclusive || self.quarantines(node)),
        };
        let mut members: Vec<_> =
            membership.members().filter_map(|node| Some((node, standing(node)?))).collect();
        members.sort_unstable();
        members
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Admitted, Members, SessionTable};

    /// Voters 1 to 3 and learner 4. `digests` has a letter for each: upper case for another version, and a dot for silence.
    fn after(before: &[(u32, bool)], digests: &str, trusted: u32, version: u32) -> Vec<(u32, bool)> {
        let members =
            Members { voters: [1, 2, 3].map(NodeId).into(), learners: vec![NodeId(4)], ..Members::default() };
        let digest = |(node, letter): (u32, u8)| MemberDigest {
            node: NodeId(node),
            version: version + u32::from(letter.is_ascii_uppercase()),
            digest: letter.into(),
        };
        let digests: Vec<_> = (1..).zip(digests.bytes()).filter(|of| of.1 != b'.').map(digest).collect();
        let before = Difference {
            index: LogIndex(1),
            members: before.iter().map(|of| (NodeId(of.0), of.1)).collect(),
        };
        let members = before.after(&Membership::new(members).unwrap(), &digests, NodeId(trusted));
        members.into_iter().map(|of| (of.0.0, of.1)).collect()
    }

    #[test]
    fn only_majority_of_one_version_quarantines() {
        assert_eq!(after(&[], "aaaa", 0, 1), []);
        assert_eq!(after(&[], "baab", 0, 1), [(1, true), (4, true)]);
        assert_eq!(after(&[], "baaa", 0, 0), [(1, false)], "no version");
        assert_eq!(after(&[], "Baaa", 0, 1), [(1, false)], "another version");
        assert_eq!(after(&[], "ba.a", 0, 1), [(1, false), (2, false), (4, false)], "a learner has no vote");
        assert_eq!(after(&[], "a...", 0, 1), []);
    }

    #[test]
    fn member_is_cleared_only_by_matching_a_sound_one() {
        assert_eq!(after(&[(1, true)], "aa..", 0, 1), []);
        assert_eq!(after(&[(1, true)], ".aaa", 0, 1), [(1, true)]);
        assert_eq!(after(&[(1, true)], "b...", 0, 1), [(1, true)]);
        assert_eq!(after(&[(1, false)], "b...", 0, 0), [(1, false)]);
        assert_eq!(after(&[(1, false), (2, false), (3, false), (4, false)], "aaaa", 0, 0), []);
        assert_eq!(after(&[(9, true)], "aaaa", 0, 1), [], "no longer a member");
    }

    #[test]
    fn trusted_member_overrules_majority_for_good() {
        let overruled = [(1, true), (2, true)];
        assert_eq!(after(&[(3, true)], "aabb", 3, 0), overruled);
        assert_eq!(after(&[], "a.bb", 3, 0), overruled, "a silent member may be a copy of a wrong one");
        assert_eq!(after(&[], "b.bb", 3, 0), []);
        assert_eq!(after(&overruled, "aab.", 0, 1), overruled);
        assert_eq!(after(&overruled, "bab.", 0, 1), [(2, true)]);
    }

    #[test]
    fn difference_survives_snapshots_and_splits_until_it_ends() {
        let difference =
            Difference { index: LogIndex(7), members: vec![(NodeId(2), true), (NodeId(5), false)] };
        let (mut table, mut bytes) = (SessionTable::default(), Vec::new());
        assert_eq!(table.admit(8, &difference.encode_entry()), Admitted::KeptAlive);
        table.encode(&mut bytes);
        assert_eq!(SessionTable::decode(&bytes).as_ref(), Ok(&table));
        assert!((0..bytes.len()).all(|len| SessionTable::decode(&bytes[..len]).is_err()));
        for copy in [table.for_child(LogIndex(9)), table.only_consumers()] {
            assert_eq!(copy.difference(), Some(&difference));
        }
        table.admit(9, &Difference { index: LogIndex(8), members: Vec::new() }.encode_entry());
        assert_eq!(table, SessionTable::default());
    }
}
