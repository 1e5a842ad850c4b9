//! A local search for an even assignment of replicas to nodes.
//!
//! It minimises the sum of `count² / weight` over the nodes, first for replicas and then for leaders. The engine derives a group's
//! preferred leader from its id and its voters, so the choice of voters places the leaders too, and they stay there after restarts.

use std::collections::BTreeMap;

use logdrive_formats::placement::Placement;
use logdrive_shard::GroupId;

/// Makes the inverse weights integers.
const SCALE: i64 = 1 << 32;
/// How many groups are tried as the other side of an exchange.
const PARTNERS_MAX: usize = 256;

/// A node that may hold replicas.
pub(super) struct Host {
    id: u32,
    zone: u32,
    /// The inverse of its weight.
    price: i64,
    /// It gets a replica only if no other host can.
    is_full: bool,
    replicas: i64,
    leaders: i64,
}

impl Host {
    pub(super) fn new(id: u32, zone: u32, weight: u16, is_full: bool) -> Host {
        Host { id, zone, is_full, price: SCALE / i64::from(weight.max(1)), replicas: 0, leaders: 0 }
    }

    /// The cost of one more replica.
    fn next_cost(&self) -> i64 {
        (2 * self.replicas + 1) * self.price
    }

    /// The cost of its last replica.
    fn last_cost(&self) -> i64 {
        (2 * self.replicas - 1) * self.price
    }
}

struct Group {
    id: u64,
    /// Positions in `hosts`, ascending.
    voters: Vec<usize>,
}

pub(super) struct Layout {
    /// In the order of their ids.
    hosts: Vec<Host>,
    groups: Vec<Group>,
    replicas: usize,
    per_zone: usize,
    /// See [`Placement::leader_turn`].
    spread: u64,
    leader_cost: i64,
}

impl Layout {
    pub(super) fn new(hosts: Vec<Host>, replicas: usize, per_zone: usize, spread: u64) -> Layout {
        Layout { hosts, groups: Vec::new(), replicas, per_zone, spread, leader_cost: 0 }
    }

    /// Adds a group with those of its voters that may stay.
    pub(super) fn add_group(&mut self, id: u64, voters: &[u32]) {
        let group = self.groups.len();
        self.groups.push(Group { id, voters: Vec::new() });
        let mut hosts: Vec<usize> =
            (0..self.hosts.len()).filter(|host| voters.contains(&self.hosts[*host].id)).collect();
        hosts.sort_by_key(|host| self.hosts[*host].next_cost());
        for host in hosts {
            if self.fits(group, None, host) {
                self.replace(group, None, host);
            }
        }
    }

    /// Gives every group its missing voters.
    pub(super) fn complete(&mut self) {
        for group in 0..self.groups.len() {
            while let Some(host) = self.cheapest(group, None) {
                self.replace(group, None, host);
            }
        }
    }

    /// Takes replicas off the full hosts: first until each group has a majority with room, and then until they have half as many.
    pub(super) fn relieve(&mut self) {
        let halves = Vec::from_iter(self.hosts.iter().map(|host| host.replicas / 2));
        for only_majorities in [true, false] {
            for group in 0..self.groups.len() {
                let mut full = self.groups[group].voters.clone();
                full.retain(|host| self.hosts[*host].is_full);
                let mut left = full.len();
                for from in full {
                    if (2 * left >= self.replicas
                        || (!only_majorities && self.hosts[from].replicas > halves[from]))
                        && let Some(to) =
                            self.cheapest(group, Some(from)).filter(|to| !self.hosts[*to].is_full)
                    {
                        self.replace(group, Some(from), to);
                        left -= 1;
                    }
                }
            }
        }
    }

    /// The best host to join a group once `from` has left.
    fn cheapest(&self, group: usize, from: Option<usize>) -> Option<usize> {
        let able = (0..self.hosts.len()).filter(|host| self.fits(group, from, *host));
        able.min_by_key(|host| (self.hosts[*host].is_full, self.hosts[*host].next_cost()))
    }

    /// Improves the layout until no step helps.
    pub(super) fn balance(&mut self) {
        // Large gains come first, so that a node does not give away replicas that it must get back later.
        let mut gain_min = self.hosts.iter().map(Host::last_cost).max().unwrap_or(0);
        while gain_min > 0 {
            for leader_gain_min in [1, 0, i64::MIN] {
                self.sweep(|layout, group| layout.shift(group, gain_min, leader_gain_min));
            }
            gain_min = gain_min * 2 / 3;
        }
        while self.sweep(|layout, group| layout.shift(group, 1, i64::MIN) || layout.shift(group, 0, 1))
            || self.sweep(Layout::exchange)
        {}
    }

    pub(super) fn voters(&self) -> Vec<(u64, Vec<u32>)> {
        self.groups
            .iter()
            .map(|group| (group.id, group.voters.iter().map(|host| self.hosts[*host].id).collect()))
            .collect()
    }

    /// The replicas and the leaders of each node.
    pub(super) fn counts(&self) -> (BTreeMap<u32, u64>, BTreeMap<u32, u64>) {
        self.hosts
            .iter()
            .map(|host| ((host.id, host.replicas as u64), (host.id, host.leaders as u64)))
            .unzip()
    }

    /// Tries a step on every group, and returns whether any was taken.
    fn sweep(&mut self, step: impl Fn(&mut Layout, usize) -> bool) -> bool {
        (0..self.groups.len()).filter(|group| step(self, *group)).count() > 0
    }

    /// The pairs of a voter and a host that could replace it, with at least this gain for the replicas.
    fn replacements(&self, group: usize, gain_min: i64) -> Vec<(usize, usize)> {
        let pairs = self.groups[group]
            .voters
            .iter()
            .flat_map(|&from| (0..self.hosts.len()).map(move |to| (from, to)));
        pairs
            .filter(|&(from, to)| {
                self.hosts[from].last_cost() - self.hosts[to].next_cost() >= gain_min
                    && !self.hosts[to].is_full
                    && self.fits(group, Some(from), to)
            })
            .collect()
    }

    /// Moves the replica that helps the leaders most, among those that gain enough.
    fn shift(&mut self, group: usize, gain_min: i64, leader_gain_min: i64) -> bool {
        let rated = self
            .replacements(group, gain_min)
            .into_iter()
            .map(|(from, to)| (self.leader_gain(group, from, to), from, to));
        let Some((_, from, to)) = rated.max().filter(|best| best.0 >= leader_gain_min) else { return false };
        self.replace(group, Some(from), to);
        true
    }

    /// Swaps a replica with another group's, if that helps the leaders.
    fn exchange(&mut self, group: usize) -> bool {
        let groups = self.groups.len();
        for (from, to) in self.replacements(group, i64::MIN) {
            let gain = self.leader_gain(group, from, to);
            if gain <= 0 || self.hosts[from].is_full {
                continue;
            }
            self.replace(group, Some(from), to);
            for partner in (1..groups.min(PARTNERS_MAX)).map(|distance| (group + distance) % groups) {
                if self.groups[partner].voters.contains(&to)
                    && self.fits(partner, Some(to), from)
                    && gain + self.leader_gain(partner, to, from) > 0
                {
                    self.replace(partner, Some(to), from);
                    return true;
                }
            }
            self.replace(group, Some(to), from);
        }
        false
    }

    fn leader_gain(&mut self, group: usize, from: usize, to: usize) -> i64 {
        self.replace(group, Some(from), to);
        let after = self.leader_cost;
        self.replace(group, Some(to), from);
        self.leader_cost - after
    }

    /// Whether `to` may join a group once `from` has left.
    fn fits(&self, group: usize, from: Option<usize>, to: usize) -> bool {
        let voters = &self.groups[group].voters;
        let neighbours = voters
            .iter()
            .filter(|host| Some(**host) != from && self.hosts[**host].zone == self.hosts[to].zone);
        (from.is_some() || voters.len() < self.replicas)
            && !voters.contains(&to)
            && neighbours.count() < self.per_zone
    }

    fn replace(&mut self, group: usize, from: Option<usize>, to: usize) {
        self.count_leader(group, -1);
        let voters = &mut self.groups[group].voters;
        if let Some(from) = from {
            voters.retain(|host| *host != from);
            self.hosts[from].replicas -= 1;
        }
        voters.insert(voters.partition_point(|host| *host < to), to);
        self.hosts[to].replicas += 1;
        self.count_leader(group, 1);
    }

    /// Adds 1 or -1 to the count of a group's preferred leader.
    fn count_leader(&mut self, group: usize, change: i64) {
        let Group { id, voters } = &self.groups[group];
        let Some(turn) = Placement::leader_turn(GroupId(*id), voters.len(), self.spread) else { return };
        let leader = &mut self.hosts[voters[turn]];
        self.leader_cost += (2 * leader.leaders * change + 1) * leader.price;
        leader.leaders += change;
    }
}
