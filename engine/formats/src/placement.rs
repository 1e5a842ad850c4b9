//! Which core holds which group.

use logdrive_shard::GroupId;

use crate::ids::CoreId;
use crate::wire::bytes::{Put, Reader};

/// Maps each group, `1 ..= groups`, to a core of this node.
///
/// The mapping is stored rather than computed, so that existing data can still be found if a later version
/// changes the rule or moves a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    cores: u16,
    /// Indexed by group id minus 1.
    table: Vec<u16>,
}

impl Placement {
    /// Assigns groups to cores in turn, so that neighbouring key ranges land on different cores. Used for a
    /// new node.
    pub fn round_robin(groups: u64, cores: u16) -> Placement {
        assert!(cores > 0, "a node has at least one core");
        let table = (0..groups).map(|group| (group % u64::from(cores)) as u16).collect();
        Placement { cores, table }
    }

    /// The number of cores.
    pub fn cores(&self) -> u16 {
        self.cores
    }

    /// The number of groups.
    pub fn groups(&self) -> u64 {
        self.table.len() as u64
    }

    /// The core of a group; `None` if there is no such group.
    pub fn core_of(&self, group: GroupId) -> Option<CoreId> {
        let index = usize::try_from(group.0.checked_sub(1)?).ok()?;
        self.table.get(index).map(|core| CoreId(*core))
    }

    /// The groups of a core in ascending order. A group's position in this order is its slot.
    pub fn groups_of(&self, core: CoreId) -> impl Iterator<Item = GroupId> + '_ {
        let all = self.table.iter().zip(1..);
        all.filter(move |(on, _)| **on == core.0).map(|(_, group)| GroupId(group))
    }

    /// Which of a group's `voters`, counted in the order of their ids, should lead it. `None` if there are none.
    ///
    /// Groups take the voters in turn, as they take the cores. Alone, that would give a core the same voter again and again if the two
    /// numbers have a common factor. So the groups `1 ..= spread` form one stretch for each voter, and each stretch begins one voter
    /// later. No node's number of cores enters, so all nodes agree. `spread` is the number of configured groups from feature level 7
    /// on, and 0 before.
    #[doc(hidden)]
    pub fn leader_turn(group: GroupId, voters: usize, spread: u64) -> Option<usize> {
        let (index, voters) = (group.0.wrapping_sub(1), voters as u64);
        // A stretch consists of whole rounds, which keeps the nodes even.
        let (round, turn) = (index.checked_div(voters)?, index % voters);
        let stretch = if index < spread { round * voters / spread.div_ceil(voters) } else { 0 };
        Some(((turn + stretch) % voters) as usize)
    }

    #[doc(hidden)]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(10 + 2 * self.table.len());
        out.put_u16(self.cores);
        out.put_u64(self.table.len() as u64);
        self.table.iter().for_each(|core| out.put_u16(*core));
        out
    }

    #[doc(hidden)]
    pub fn decode(body: &[u8]) -> Option<Placement> {
        let mut body = Reader::new(body);
        let (cores, groups) = (body.u16()?, body.u64()?);
        if cores == 0 || body.left() as u64 != groups.checked_mul(2)? {
            return None;
        }
        let mut table = Vec::with_capacity(groups as usize);
        for _ in 0..groups {
            table.push(body.u16().filter(|core| *core < cores)?);
        }
        Some(Placement { cores, table })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn groups_are_placed_round_robin() {
        let placement = Placement::round_robin(7, 3);
        assert_eq!(placement.core_of(GroupId(1)), Some(CoreId(0)));
        assert_eq!(placement.core_of(GroupId(6)), Some(CoreId(2)));
        assert_eq!(placement.core_of(GroupId(0)), None);
        assert_eq!(placement.core_of(GroupId(8)), None);
        let groups: Vec<u64> = placement.groups_of(CoreId(0)).map(|group| group.0).collect();
        assert_eq!(groups, [1, 4, 7]);
    }

    /// The largest difference between two voters in the number of groups that they lead on one core.
    fn unevenness(groups: u64, voters: usize, cores: u16, spread: u64) -> u64 {
        let placement = Placement::round_robin(groups, cores);
        let of_core = |core| {
            let mut led = vec![0; voters];
            for group in placement.groups_of(CoreId(core)) {
                led[Placement::leader_turn(group, voters, spread).unwrap()] += 1;
            }
            led.iter().max().unwrap() - led.iter().min().unwrap()
        };
        (0..cores).map(of_core).max().unwrap()
    }

    #[test]
    #[ignore = "long"]
    fn leaders_are_even_over_nodes_and_cores() {
        for voters in 1..=9 {
            assert!((1..300).all(|groups| unevenness(groups, voters, 1, groups) <= 1), "{voters} voters");
        }
        for (groups, cores) in
            [18, 100, 1_024, 16_384].into_iter().flat_map(|it| [it; 128].into_iter().zip(1..))
        {
            assert!(unevenness(groups, 3, cores, groups) <= 3, "{groups} groups, {cores} cores");
            assert!(unevenness(groups, 5, cores, groups) <= 5, "{groups} groups, {cores} cores");
        }
        assert!([3, 6, 24, 48].into_iter().all(|cores| unevenness(1_024, 3, cores, 1_024) <= 1));
    }

    #[test]
    fn dynamic_groups_and_lower_levels_take_the_voters_in_turn() {
        let turns =
            |spread| Vec::from_iter((1..=12).flat_map(|id| Placement::leader_turn(GroupId(id), 3, spread)));
        assert_eq!(turns(0), [0, 1, 2, 0, 1, 2, 0, 1, 2, 0, 1, 2]);
        assert_eq!(turns(9), [0, 1, 2, 1, 2, 0, 2, 0, 1, 0, 1, 2]);
        assert_eq!(Placement::leader_turn(GroupId(1), 0, 9), None);
    }

    proptest! {
        #[test]
        fn placement_round_trips(groups in 0..2000_u64, cores in 1..20_u16) {
            let placement = Placement::round_robin(groups, cores);
            prop_assert_eq!(Placement::decode(&placement.encode()), Some(placement));
        }

        #[test]
        fn decode_never_yields_out_of_range_core(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            if let Some(placement) = Placement::decode(&bytes) {
                prop_assert!(placement.table.iter().all(|core| *core < placement.cores));
            }
        }
    }
}
