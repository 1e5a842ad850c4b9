//! `logdrive group create | split | merge | move | remove`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use logdrive::api::MERGE_BYTES_MAX;
use logdrive::kv::slots::SLOTS;
use logdrive_catalog::{CATALOG_GROUPS, Catalog, Change, GroupRecord, Key, Operation, Phase, Refusal, place};
use logdrive_server::admin_json::{GroupList, Replica};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::groups::Groups;
use logdrive_server::base::output;
use logdrive_server::base::output::{listed, to_json};
use logdrive_server::base::product::Keyspace;
use serde_json::json;

use super::coverage::bounds;
use super::{CatalogClient, OperationArgs, exit_of, no_plan, print_operations, refused, refused_after};
use crate::admin::args::{CommonArgs, node_number};
use crate::admin::cluster::words;

/// How long writes are counted to find the busiest groups.
const SAMPLE_TIME: Duration = Duration::from_secs(1);

/// The subcommands of `logdrive group` that need the catalog.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Create a group. It takes over the given hash slots with their keys, or starts without any.
    Create {
        /// Hash slots that now belong to one group: `866` or `800-899`.
        #[arg(long, value_name = "SLOTS", value_parser = slot_range)]
        slots: Option<Range<u16>>,
        /// Its voters. Defaults to the least loaded nodes in different zones.
        #[arg(long, value_name = "NODE,...", value_delimiter = ',', value_parser = node_number())]
        on: Vec<u32>,
        #[command(flatten)]
        args: OperationArgs,
    },
    /// Split groups in two. Each new group gets the upper hash slots or keys, and the same voters.
    ///
    /// A few groups split at a time. A split fails if a voter has no room for a second copy of the group.
    Split {
        /// Groups: `7`, `1-16,20` or `all`.
        #[arg(value_name = "GROUPS", required_unless_present_any = ["busiest", "at_key"])]
        groups: Option<Groups>,
        /// Split the N groups that commit the most entries in one second, among those that can be split.
        #[arg(long, value_name = "N", conflicts_with_all = ["groups", "at"], value_parser = clap::value_parser!(u16).range(1..))]
        busiest: Option<u16>,
        /// The first slot of the new group. Defaults to the middle.
        #[arg(long, value_name = "SLOT")]
        at: Option<u16>,
        /// With key ranges: the first key of the new group, with `\xNN` for any byte. It splits the range that has this key.
        #[arg(long, value_name = "KEY", conflicts_with_all = ["groups", "busiest", "at"], value_parser = key)]
        at_key: Option<Key>,
        #[command(flatten)]
        args: OperationArgs,
    },
    /// Merge groups into their lower neighbours, which undoes splits. Each first moves to its neighbour's nodes.
    ///
    /// A group that is merged away may have at most 16 MiB, unless it has ordered rows. Configured groups always stay.
    Merge {
        /// The groups that end: `70`, `65-80,90` or `all`.
        #[arg(value_name = "GROUPS")]
        groups: Groups,
        #[command(flatten)]
        args: OperationArgs,
    },
    /// Move groups to other nodes while they keep serving.
    Move {
        /// Groups: `7`, `1-16,20` or `all`.
        #[arg(value_name = "GROUPS", required_unless_present = "catalog")]
        groups: Option<Groups>,
        /// Move the catalog's own group, which then no longer follows group 1.
        #[arg(long)]
        catalog: bool,
        /// The new voters.
        #[arg(long, required = true, value_name = "NODE,...", value_delimiter = ',', value_parser = node_number())]
        to: Vec<u32>,
        #[command(flatten)]
        args: OperationArgs,
    },
}

pub(crate) fn run(command: &Command) -> Result<Exit, Failure> {
    let (Command::Create { args, .. }
    | Command::Split { args, .. }
    | Command::Merge { args, .. }
    | Command::Move { args, .. }) = command;
    let mut client = CatalogClient::open(&args.common)?;
    check_keyspace(command, client.keyspace)?;
    let operations = match command {
        Command::Create { slots, on, .. } => {
            client.check_nodes(on)?;
            let voters = if on.is_empty() {
                place(&client.catalog, &client.goal()).map_err(|error| no_plan(&error))?
            } else {
                on.clone()
            };
            match slots {
                Some(slots) => client.isolate(slots, voters, args.wait)?,
                None => client.perform(vec![Change::Create { voters }], args.wait)?,
            }
        }
        Command::Split { at_key: Some(key), .. } => client.perform_planned(args.wait, |client, _| {
            let has_key =
                |(_, record): &(u64, &GroupRecord)| record.keys.as_ref().is_some_and(|it| it.contains(key));
            let (group, _) = client.catalog.data_groups().find(has_key).ok_or_else(|| {
                let what = format!("the catalog lists no range with the key {key}");
                Failure::with_help(Exit::Unhealthy, what, "`logdrive doctor` shows groups without a leader")
            })?;
            Ok(vec![Change::SplitAt { group, key: key.clone() }])
        })?,
        Command::Split { groups, busiest, at, .. } => {
            let busiest = busiest.map(|count| client.busiest(count.into()));
            client.perform_planned(args.wait, |client, done| {
                let groups = match &busiest {
                    Some(busiest) => busiest.clone(),
                    None => client.select(groups.as_ref(), done)?,
                };
                let split = |group: u64| {
                    let slots = &client.catalog.groups.get(&group)?.slots;
                    Some(Change::Split { group, at: at.unwrap_or(slots.start.midpoint(slots.end)) })
                };
                Ok(untouched(groups, done).into_iter().filter_map(split).collect())
            })?
        }
        Command::Merge { groups, .. } => {
            let operations = client.merge(groups, args.wait)?;
            if operations.is_empty() && !args.common.json {
                output::print("no group that was split off is left, so there is nothing to merge\n")?;
            }
            operations
        }
        Command::Move { groups, catalog, to, .. } => {
            client.check_nodes(to)?;
            client.perform_planned(args.wait, |client, done| {
                let own =
                    client.catalog.groups.range(CATALOG_GROUPS).map(|(group, _)| *group).filter(|_| *catalog);
                let mut groups = client.select(groups.as_ref(), done)?;
                groups.extend(own);
                let groups = untouched(groups, done).into_iter();
                Ok(groups.map(|group| Change::Move { group, voters: to.clone() }).collect())
            })?
        }
    };
    print_operations(&operations, &args.common)?;
    Ok(exit_of(&operations, args.wait))
}

/// The groups that these operations have neither changed nor created.
fn untouched(mut groups: Vec<u64>, done: &[Operation]) -> Vec<u64> {
    let touched = BTreeSet::from_iter(done.iter().flat_map(|it| [it.change.group(), it.new_group]).flatten());
    groups.retain(|group| !touched.contains(group));
    groups
}

/// Refuses a command that is for another kind of cluster.
fn check_keyspace(command: &Command, keyspace: Keyspace) -> Result<(), Failure> {
    let (what, help) = match (keyspace, command) {
        (Keyspace::Slots, Command::Split { at_key: Some(_), .. }) => {
            ("this cluster has hash slots, not key ranges", "name a group, and a slot with --at")
        }
        (Keyspace::Ranges, Command::Split { at_key: None, .. } | Command::Create { .. }) => (
            "this cluster has key ranges, and a new one begins at a key",
            "run `logdrive group split --at-key KEY`; `logdrive group list` shows the ranges",
        ),
        (
            Keyspace::Plain,
            Command::Split { .. } | Command::Merge { .. } | Command::Create { slots: Some(_), .. },
        ) => (
            "this cluster has plain groups, whose data cannot be divided or joined",
            "`logdrive group create` adds an empty group, and `logdrive group move` moves one",
        ),
        _ => return Ok(()),
    };
    Err(Failure::with_help(Exit::Refused, what, help))
}

/// `logdrive group remove` without a node.
pub(crate) fn remove(groups: &Groups, wait_s: u32, common: &CommonArgs) -> Result<Exit, Failure> {
    let mut client = CatalogClient::open(common)?;
    if let Err(group) = groups.among(&client.catalog.data_groups().map(|(group, _)| group).collect()) {
        let nodes = client.discard(group);
        if !nodes.is_empty() {
            let text = format!(
                "group {group} was left behind on nodes {}, and is removed; no other group was changed\n",
                listed(&nodes)
            );
            let report = json!({ "operations": [], "group": group, "discarded_on": nodes });
            output::print(&if common.json { to_json(&report)? } else { text })?;
            return Ok(Exit::Done);
        }
    }
    let changes =
        client.select(Some(groups), &[])?.into_iter().map(|group| Change::Remove { group }).collect();
    let operations = client.perform(changes, wait_s)?;
    print_operations(&operations, common)?;
    Ok(exit_of(&operations, wait_s))
}

impl CatalogClient {
    fn select(&self, groups: Option<&Groups>, done: &[Operation]) -> Result<Vec<u64>, Failure> {
        let known = self.catalog.data_groups().map(|(group, _)| group).collect();
        groups
            .map_or(Ok(Vec::new()), |groups| groups.among(&known))
            .map_err(|group| refused_after(done.len(), &Refusal::NoSuchGroup { group }))
    }

    /// Removes the replicas of a group that the catalog does not have. Returns their nodes.
    fn discard(&mut self, group: u64) -> Vec<u32> {
        let (down, request) = (self.goal().down, words(&["CATALOG", "DISCARD", &group.to_string()], &[]));
        let mut nodes = self.cluster.nodes().to_vec();
        nodes.retain(|known| {
            !down.contains(&known.node)
                && self.cluster.ask::<serde::de::IgnoredAny>(&known.address, &request).is_ok()
        });
        nodes.iter().map(|known| known.node).collect()
    }

    fn check_nodes(&self, nodes: &[u32]) -> Result<(), Failure> {
        match self.goal().down.iter().find(|node| nodes.contains(node)) {
            Some(node) => Err(Failure::with_help(
                Exit::Unhealthy,
                format!("node {node} is down"),
                "start it, or choose another",
            )),
            None => Ok(()),
        }
    }

    /// Gives some slots a group of their own, by up to two splits and a move. Repeating the command continues it.
    fn isolate(
        &mut self,
        slots: &Range<u16>,
        voters: Vec<u32>,
        wait_s: u32,
    ) -> Result<Vec<Operation>, Failure> {
        if wait_s == 0 {
            return Err(Failure::with_help(
                Exit::Refused,
                "--slots takes several steps, and must wait for each",
                "leave out `--wait 0`",
            ));
        }
        // Have the voters checked before anything is split.
        let mut trial = self.request()?;
        trial.changes.push(Change::Create { voters: voters.clone() });
        self.catalog
            .clone()
            .execute(logdrive_catalog::Command::Request(trial))
            .map_err(|refusal| refused(&refusal))?;
        let mut operations = Vec::new();
        loop {
            let owner = self
                .catalog
                .data_groups()
                .find(|(_, group)| group.slots.start <= slots.start && slots.end <= group.slots.end);
            let (group, owner) = owner.ok_or_else(|| {
                Failure::with_help(
                    Exit::Refused,
                    "the slots belong to more than one group",
                    "`logdrive group list` shows their slots",
                )
            })?;
            let cut = [slots.start, slots.end]
                .into_iter()
                .find(|at| owner.slots.start < *at && *at < owner.slots.end);
            let change =
                cut.map_or(Change::Move { group, voters: voters.clone() }, |at| Change::Split { group, at });
            operations.extend(self.perform(vec![change], wait_s)?);
            if cut.is_none() || operations.iter().any(|operation| operation.phase != Phase::Done) {
                return Ok(operations);
            }
        }
    }

    /// A group takes part in one merge at a time, so adjacent ones take several rounds. The lowest go first, so that none grows before its turn.
    fn merge(&mut self, groups: &Groups, wait_s: u32) -> Result<Vec<Operation>, Failure> {
        let with_slots = self.overview.dynamic_groups.iter().filter(|(_, slots)| !slots.is_empty());
        let with_keys =
            self.catalog.data_groups().filter(|(group, record)| *group > 1 && record.keys.is_some());
        let split_off = with_slots.map(|(group, _)| *group).chain(with_keys.map(|(group, _)| group));
        let mut waiting = groups.among(&split_off.collect()).map_err(|group| {
            if !self.catalog.groups.contains_key(&group) {
                let help = "it may be merged already; `logdrive group list` shows the groups";
                return Failure::with_help(Exit::Refused, format!("the catalog has no group {group}"), help);
            }
            let data = if self.keyspace == Keyspace::Slots { "hash slots" } else { "keys" };
            let what =
                format!("group {group} is a configured group or has no {data}, so it cannot be merged away");
            Failure::with_help(
                Exit::Refused,
                what,
                "name a group that was split off; `logdrive group list` shows them",
            )
        })?;
        // The engine would refuse only after the move.
        let sizes = self.sizes();
        let is_copied =
            |group: &u64| self.catalog.groups.get(group).is_none_or(|record| !record.merges_in_place);
        if let Some((group, bytes)) = sizes
            .into_iter()
            .find(|(group, bytes)| *bytes > MERGE_BYTES_MAX && waiting.contains(group) && is_copied(group))
        {
            return Err(refused(&Refusal::TooLarge { group, bytes }));
        }
        let mut operations = Vec::new();
        while !waiting.is_empty()
            && operations.iter().all(|operation: &Operation| operation.phase == Phase::Done)
        {
            let ending = std::mem::take(&mut waiting);
            operations.extend(self.perform_planned(wait_s, |client, _| {
                let (changes, later) = next_merges(&client.catalog, &ending)?;
                if wait_s == 0 && !later.is_empty() {
                    let what = "adjacent groups are merged one after the other, which needs waiting";
                    return Err(Failure::with_help(Exit::Refused, what, "leave out `--wait 0`"));
                }
                waiting = later;
                Ok(changes)
            })?);
        }
        Ok(operations)
    }

    fn busiest(&mut self, count: usize) -> Vec<u64> {
        let before = self.commit_indexes();
        std::thread::sleep(SAMPLE_TIME);
        let after = self.commit_indexes();
        let mut groups: Vec<u64> =
            self.catalog.data_groups().filter(|(_, group)| group.slots.len() > 1).map(|(id, _)| id).collect();
        groups.sort_by_key(|group| {
            Reverse(
                after.get(group).zip(before.get(group)).map(|(after, before)| after.saturating_sub(*before)),
            )
        });
        groups.truncate(count);
        groups
    }

    fn commit_indexes(&mut self) -> BTreeMap<u64, u64> {
        self.highest_by_group("LIST", |list: GroupList| {
            list.groups.into_iter().map(|row| (row.group, row.commit)).collect()
        })
    }

    /// The size of each group's largest replica.
    pub(super) fn sizes(&mut self) -> BTreeMap<u64, u64> {
        self.highest_by_group("REPLICAS", |all: Vec<Replica>| {
            all.iter().map(|replica| (replica.group, replica.state_bytes)).collect()
        })
    }

    /// Sends `GROUP verb` to the nodes that are up, and keeps the highest figure for each group.
    fn highest_by_group<T: serde::de::DeserializeOwned>(
        &mut self,
        verb: &str,
        figures: impl Fn(T) -> Vec<(u64, u64)>,
    ) -> BTreeMap<u64, u64> {
        let (down, mut highest) = (self.goal().down, BTreeMap::new());
        for known in self.cluster.nodes().to_vec().iter().filter(|known| !down.contains(&known.node)) {
            for (group, figure) in self
                .cluster
                .ask(&known.address, &words(&["GROUP", verb], &[]))
                .map(&figures)
                .unwrap_or_default()
            {
                highest.entry(group).and_modify(|known| *known = figure.max(*known)).or_insert(figure);
            }
        }
        highest
    }
}

/// The merges that can end some of these groups now, and the groups that must wait. One that is gone has been merged already.
fn next_merges(catalog: &Catalog, ending: &[u64]) -> Result<(Vec<Change>, Vec<u64>), Failure> {
    let ends = catalog.data_groups().filter_map(|(id, group)| Some((bounds(group)?.1?, id)));
    let by_end: BTreeMap<Vec<u8>, u64> = ends.collect();
    let ending = BTreeSet::from_iter(ending.iter().copied().filter(|it| catalog.groups.contains_key(it)));
    let (mut changes, mut waiting) = (Vec::new(), Vec::new());
    for &upper in &ending {
        let lower = catalog.groups.get(&upper).and_then(|group| by_end.get(&bounds(group)?.0));
        match *lower.ok_or_else(|| refused(&Refusal::NoSuchGroup { group: upper }))? {
            group if ending.contains(&group) => waiting.push(upper),
            group => changes.push(Change::Merge { group, upper }),
        }
    }
    Ok((changes, waiting))
}

fn slot_range(text: &str) -> Result<Range<u16>, String> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse::<u16>(), last.parse::<u16>()) {
        (Ok(first), Ok(last)) if first <= last && last < SLOTS => Ok(first..last + 1),
        _ => Err(format!("use a slot or a range of slots from 0 to {}, such as 800-899", SLOTS - 1)),
    }
}

/// Reads a key as it is printed between its quotes.
pub(super) fn key(text: &str) -> Result<Key, String> {
    let (mut key, mut bytes) = (Vec::new(), text.bytes());
    let digit = |byte: Option<u8>| char::from(byte?).to_digit(16);
    while let Some(byte) = bytes.next() {
        let byte = match (byte == b'\\').then(|| bytes.next()) {
            None => Some(byte),
            Some(Some(b'x')) => {
                digit(bytes.next()).zip(digit(bytes.next())).map(|(high, low)| (high << 4 | low) as u8)
            }
            Some(Some(b'n')) => Some(b'\n'),
            Some(Some(b'r')) => Some(b'\r'),
            Some(Some(b't')) => Some(b'\t'),
            Some(other) => other.filter(|other| b"\\'\"".contains(other)),
        };
        key.push(byte.ok_or(r"write a backslash as \\, and any byte as \x and two hexadecimal digits")?);
    }
    Ok(key[..].into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_skips_a_group_that_was_merged_meanwhile() {
        let mut catalog = Catalog::default();
        for (group, slots) in [(1, 0..20), (3, 20..30), (4, 30..40)] {
            let mut record = GroupRecord::default();
            record.slots = slots;
            catalog.groups.insert(group, record);
        }
        let (changes, waiting) = next_merges(&catalog, &[2, 3, 4]).unwrap();
        assert_eq!((changes, waiting), (vec![Change::Merge { group: 1, upper: 3 }], vec![4]));
    }

    #[test]
    fn printed_keys_are_read_back() {
        let all = Key::from(&Vec::from_iter(0..=255)[..]);
        let printed = all.to_string();
        assert_eq!(key(&printed[1..printed.len() - 1]), Ok(all));
        for bad in [r"a\", r"\x4", r"\xzz", r"\q"] {
            assert!(key(bad).is_err(), "{bad}");
        }
    }
}
