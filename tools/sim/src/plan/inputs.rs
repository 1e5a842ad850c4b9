//! The plan of a run: sizes, profile and seed, which together determine everything.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use logdrive::core::LEVEL_WITH_REPLICAS;
use logdrive::levels::{REGIONS as LEVEL_WITH_ALL_FEATURES, SAVED_OUTCOMES};
use logdrive::node::{LEVEL_MAX, LEVEL_MIN};
use logdrive_shard::Random;

use super::fault::Fault;
use super::fault_file::FaultList;
use super::fault_set::FaultSet;
use crate::clock::{MILLISECOND, Nanos};
use crate::random::{RandomPurpose, level_stream, stream};

/// Maximum number of nodes.
pub const NODES_MAX: u32 = 18;

/// Maximum number of cores per node.
pub const CORES_MAX: u32 = 4;

/// Maximum number of groups.
pub const GROUPS_MAX: u32 = 1_000;

/// Maximum number of clients.
pub const CLIENTS_MAX: u32 = 10_000;

/// The mix of faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Profile {
    /// A little of everything.
    #[default]
    Default,
    /// Mostly disk faults and power loss.
    Disk,
    /// Mostly network faults.
    Network,
    /// Mostly membership changes and leadership transfers.
    Membership,
    /// Many groups, nodes and cores, with few faults.
    Scale,
    /// Sizes and fault kinds drawn from the seed.
    Swarm,
}

impl Profile {
    /// All profiles.
    pub const ALL: [Profile; 6] = [
        Profile::Default,
        Profile::Disk,
        Profile::Network,
        Profile::Membership,
        Profile::Scale,
        Profile::Swarm,
    ];

    /// The name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Profile::Default => "default",
            Profile::Disk => "disk",
            Profile::Network => "network",
            Profile::Membership => "membership",
            Profile::Scale => "scale",
            Profile::Swarm => "swarm",
        }
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// Which state machine the groups have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum MachineKind {
    /// A counter and a digest. Dynamic groups add a range of integer keys.
    #[default]
    Register,
    /// The real key-value machine, plus the counter.
    Kv,
}

impl MachineKind {
    /// The name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            MachineKind::Register => "register",
            MachineKind::Kv => "kv",
        }
    }
}

/// A deliberate bug in the programs of `--rows`. Each acts like a broken guarantee, so a check must fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
#[non_exhaustive]
pub enum RowsBug {
    /// Fenced writes are sent without their term.
    NoFences,
    /// Leases never end.
    EndlessLeases,
    /// Writes are sent without their request id.
    NoIds,
    /// A feed's token passes a write that was not delivered.
    EarlyTokens,
    /// Feeds do not hold the logs.
    NoHolds,
    /// With `--regions`, each read begins at a new position.
    NoPositions,
}

impl RowsBug {
    fn option(self) -> String {
        let value = clap::ValueEnum::to_possible_value(&self).expect("no variant is skipped");
        format!("--rows-bug {}", value.get_name())
    }
}

/// A dimension of a run's size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Size {
    Nodes,
    Cores,
    Groups,
    Clients,
}

impl Size {
    /// All dimensions, in the order the minimiser tries them.
    pub const ALL: [Size; 4] = [Size::Nodes, Size::Cores, Size::Groups, Size::Clients];

    /// The smallest valid value.
    pub fn least(self) -> u32 {
        match self {
            Size::Nodes | Size::Cores | Size::Groups => 1,
            Size::Clients => 0,
        }
    }
}

/// All inputs of a run. Equal plans produce identical runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
    /// The mix of faults.
    pub profile: Profile,
    /// Nodes, `1..=NODES_MAX`.
    pub nodes: u32,
    /// Cores of each node, `1..=CORES_MAX`.
    pub cores: u32,
    /// Groups, `1..=GROUPS_MAX`.
    pub groups: u32,
    /// Clients.
    pub clients: u32,
    /// Length of the fault phase in simulated milliseconds.
    pub ticks: u64,
    /// State machine.
    pub machine: MachineKind,
    /// Faults that replace those drawn from the seed.
    pub list: Option<FaultList>,
    /// The subset of faults to inject; `None` for all.
    pub only: Option<FaultSet>,
    /// Command-line overrides needed to replay the run.
    pub overrides: Vec<String>,
}

/// Default length of the fault phase in simulated milliseconds.
pub const TICKS_DEFAULT: u64 = 20_000;

/// Every seventh seed takes its profile to the extreme: `disk` overwrites small logs all the time, and `membership` has more nodes than a
/// group has positions for.
fn is_extreme(seed: u64) -> bool {
    seed % 7 == 6
}

// The overrides that turn features on.
const DYNAMIC_GROUPS: &str = "--dynamic-groups";
const ON_DISK: &str = "--on-disk";
const BACKUPS: &str = "--backups";
const PROGRAMS: &str = "--programs";
const MERGES: &str = "--merges";
const AUTO_TIMING: &str = "--auto-timing";
const RECOVER: &str = "--recover";
const LINKS_ON_DEMAND: &str = "--links-on-demand";
const LONG_TASKS: &str = "--long-tasks";
const BURSTS: &str = "--bursts";
const COMPARISONS: &str = "--comparisons";
const CORE_MOVES: &str = "--core-moves";
const REGIONS: &str = "--regions";
const CATALOG: &str = "--catalog";
const ROWS: &str = "--rows";
const RESTORE: &str = "--restore";
const SHORTAGES: &str = "--shortages";
const FORGETTING: &str = "--forgetting";
const LEVELS: &str = "--levels ";

/// The highest feature level of each release.
const RELEASED_LEVELS: [u16; 4] = [1, 5, 6, 7];

/// The feature levels that a run goes through. Most have only the newest. The others begin at that of a release. Half of those
/// are upgraded to the newest, and half go through each later release.
pub(crate) fn draw_levels(random: &mut Random) -> Vec<u16> {
    let draw = random.below(24) as usize;
    match RELEASED_LEVELS.get(draw / 2) {
        Some(&first) if draw.is_multiple_of(2) => vec![first, LEVEL_MAX],
        Some(_) => RELEASED_LEVELS[draw / 2..].to_vec(),
        None => vec![LEVEL_MAX],
    }
}

impl Plan {
    /// The run of a profile and a seed.
    pub fn new(profile: Profile, seed: u64) -> Plan {
        let mut random = stream(seed, RandomPurpose::Shape, 0);
        let mut pick = |choices: &[u32]| choices[random.below(choices.len() as u64) as usize];
        let (nodes, cores, groups) = match profile {
            Profile::Disk if is_extreme(seed) => (3, 1, 8),
            Profile::Membership if is_extreme(seed) => (NODES_MAX, 1, 3),
            Profile::Default | Profile::Disk | Profile::Network => (3, 2, 32),
            Profile::Membership => (pick(&[4, 5, 5, 6]), 2, 12),
            Profile::Scale => (pick(&[3, 5, 7, 9]), pick(&[2, 3, 4]), pick(&[200, 500, 1_000])),
            Profile::Swarm => (pick(&[1, 3, 3, 4, 5, 5, 7]), pick(&[1, 1, 2, 3]), pick(&[1, 3, 8, 24])),
        };
        let machine = match pick(&[0, 1]) {
            0 => MachineKind::Register,
            // Only the register's commands vary in size.
            _ if profile == Profile::Disk && is_extreme(seed) => MachineKind::Register,
            _ => MachineKind::Kv,
        };
        let clients = match profile {
            Profile::Scale => 64,
            Profile::Swarm => pick(&[1, 4, 16, 40]),
            _ => 12,
        };
        let (list, only, overrides, ticks) = (None, None, Vec::new(), TICKS_DEFAULT);
        Plan { seed, profile, nodes, cores, groups, clients, ticks, machine, list, only, overrides }
    }

    /// The run of a profile and a seed in which groups are also created, moved, split and removed. The profile determines only the mix of
    /// faults. [`Plan::groups`] counts the configured groups, and only [`Plan::with_machine`] chooses the machine.
    pub fn with_dynamic_groups(profile: Profile, seed: u64) -> Plan {
        let mut random = stream(seed, RandomPurpose::Shape, 8);
        // The cost of a run grows with the number of links.
        let (nodes, cores) = match random.below(16) {
            0 => (4, 2),
            1 => (6, 1),
            2..4 => (3, 2),
            4..7 => (5, 1),
            7..9 => (3, 1),
            _ => (4, 1),
        };
        let overrides = vec![DYNAMIC_GROUPS.to_owned()];
        Plan { nodes, cores, groups: cores, clients: 6, overrides, ..Plan::new(profile, seed) }
    }

    /// Like [`Plan::with_dynamic_groups`], with a state machine on disk.
    pub fn on_disk(profile: Profile, seed: u64) -> Plan {
        Plan::with_dynamic_groups(profile, seed).with(ON_DISK)
    }

    fn with(mut self, option: &str) -> Plan {
        self.overrides.push(option.to_owned());
        self
    }

    fn has(&self, option: &str) -> bool {
        self.overrides.iter().any(|given| given == option)
    }

    /// The same run with backups during the faults and afterwards.
    #[must_use]
    pub fn with_backups(self) -> Plan {
        self.with(BACKUPS)
    }

    pub(crate) fn has_backups(&self) -> bool {
        self.has(BACKUPS)
    }

    /// The same run with programs that use pipelines, fenced writes, leases, bounded reads and feeds.
    #[must_use]
    pub fn with_programs(self) -> Plan {
        self.with(PROGRAMS)
    }

    pub(crate) fn has_programs(&self) -> bool {
        self.has(PROGRAMS)
    }

    /// The same run with merges, if it has dynamic groups.
    #[must_use]
    pub fn with_merges(self) -> Plan {
        self.with(MERGES)
    }

    pub(crate) fn has_merges(&self) -> bool {
        self.has(MERGES)
    }

    /// Whether a group may also absorb its lower neighbour, or a group of another family.
    pub(crate) fn merges_freely(&self) -> bool {
        self.has_merges() && !(self.has_slots() || self.is_on_disk() || self.has_catalog())
    }

    /// The same run, in which most nodes derive their timeouts from what they measure.
    #[must_use]
    pub fn with_auto_timing(self) -> Plan {
        self.with(AUTO_TIMING)
    }

    pub(crate) fn has_auto_timing(&self) -> bool {
        self.has(AUTO_TIMING)
    }

    /// The same run, in which most nodes are destroyed when the faults end, and the rest are recovered.
    #[must_use]
    pub fn with_recovery(self) -> Plan {
        self.with(RECOVER)
    }

    pub(crate) fn has_recovery(&self) -> bool {
        self.has(RECOVER)
    }

    /// The same run, in which links open, go quiet and close as groups need them.
    #[must_use]
    pub fn with_links_on_demand(self) -> Plan {
        self.with(LINKS_ON_DEMAND)
    }

    pub(crate) fn has_links_on_demand(&self) -> bool {
        self.has(LINKS_ON_DEMAND)
    }

    /// The same run, in which some commands and reads of a machine in memory wait for a helper.
    #[must_use]
    pub fn with_long_tasks(self) -> Plan {
        self.with(LONG_TASKS)
    }

    pub(crate) fn has_long_tasks(&self) -> bool {
        self.has(LONG_TASKS)
    }

    /// The same run with bursts of large writes.
    #[must_use]
    pub fn with_bursts(self) -> Plan {
        self.with(BURSTS)
    }

    pub(crate) fn has_bursts(&self) -> bool {
        self.has(BURSTS)
    }

    /// The same run, in which leaders compare their replicas all the time.
    #[must_use]
    pub fn with_comparisons(self) -> Plan {
        self.with(COMPARISONS)
    }

    pub(crate) fn has_comparisons(&self) -> bool {
        self.has(COMPARISONS)
    }

    /// The same run, if it has dynamic groups, in which replicas move between the cores of their nodes.
    #[must_use]
    pub fn with_core_moves(self) -> Plan {
        self.with(CORE_MOVES)
    }

    pub(crate) fn has_core_moves(&self) -> bool {
        self.has(CORE_MOVES)
    }

    /// The same run, if it has dynamic groups, in which nodes keep hardly any tombstones of those that have ended.
    #[must_use]
    pub fn with_forgetting(self) -> Plan {
        self.with(FORGETTING)
    }

    pub(crate) fn has_forgetting(&self) -> bool {
        self.has(FORGETTING)
    }

    /// The same run, if it has dynamic groups, in which they have copies. With the catalog, nodes have regions, and operators set rules.
    #[must_use]
    pub fn with_regions(self) -> Plan {
        self.with(REGIONS)
    }

    pub(crate) fn has_regions(&self) -> bool {
        self.has(REGIONS)
    }

    /// The same run, if it has merges, in which the catalog places the groups. It begins with one, which has all keys or slots.
    #[must_use]
    pub fn with_catalog(self) -> Plan {
        Plan { groups: 1, ..self }.with(CATALOG)
    }

    pub(crate) fn has_catalog(&self) -> bool {
        self.has(CATALOG)
    }

    /// The same run, if it has a catalog and is on disk, with the programs that use rows by key.
    pub(crate) fn with_rows(self) -> Plan {
        self.with(ROWS)
    }

    pub(crate) fn has_rows(&self) -> bool {
        self.has(ROWS)
    }

    /// The same run, if it has rows and backups, which goes on in a new cluster from one of those.
    pub(crate) fn with_restore(self) -> Plan {
        self.with(RESTORE)
    }

    pub(crate) fn has_restore(&self) -> bool {
        self.has(RESTORE)
    }

    /// The same run, in which nodes run short of memory and disk.
    pub(crate) fn with_shortages(self) -> Plan {
        self.with(SHORTAGES)
    }

    /// The disks of a heavy run are so small that a shortage would never end.
    pub(crate) fn has_shortages(&self) -> bool {
        self.has(SHORTAGES) && !self.is_heavy()
    }

    pub(crate) fn with_rows_bug(self, bug: RowsBug) -> Plan {
        self.with(&bug.option())
    }

    pub(crate) fn rows_bug(&self) -> Option<RowsBug> {
        <RowsBug as clap::ValueEnum>::value_variants().iter().copied().find(|bug| self.has(&bug.option()))
    }

    /// The same run with this state machine.
    #[must_use]
    pub fn with_machine(self, machine: MachineKind) -> Plan {
        Plan { machine, ..self }.with(&format!("--machine {}", machine.name()))
    }

    /// Whether the groups are dynamic, and hold hash slots of the key-value machine.
    pub(crate) fn has_slots(&self) -> bool {
        self.has_dynamic_groups() && self.has("--machine kv")
    }

    /// The same run, which begins at the first of these feature levels and is upgraded to the others during the faults.
    #[must_use]
    pub fn with_levels(self, levels: &[u16]) -> Plan {
        let levels: Vec<String> = levels.iter().map(u16::to_string).collect();
        self.with(&format!("{LEVELS}{}", levels.join(",")))
    }

    /// The feature levels that the run goes through. They are raised to what its other features need.
    pub(crate) fn levels(&self, random: &mut Random) -> Vec<u16> {
        let needs_all = self.has_dynamic_groups() || self.has_backups() || self.has_programs();
        let drawn = draw_levels(random);
        let mut levels = match self.overrides.iter().find_map(|option| option.strip_prefix(LEVELS)) {
            Some(given) => given.split(',').filter_map(|level| level.parse().ok()).collect(),
            None if needs_all => Vec::new(),
            None => drawn,
        };
        if levels.last().is_none_or(|last| needs_all && *last < LEVEL_WITH_ALL_FEATURES) {
            levels.push(LEVEL_MAX);
        }
        let least = match self.has_programs() {
            _ if self.has_rows() => LEVEL_WITH_ALL_FEATURES,
            true => SAVED_OUTCOMES,
            // This level lets streams be moved in parts.
            false if self.is_heavy() => LEVEL_WITH_REPLICAS,
            false => LEVEL_MIN,
        };
        levels.iter_mut().for_each(|level| *level = least.max(*level));
        levels.dedup();
        levels
    }

    /// The level that survivors are raised to before a recovery.
    pub(crate) fn recovery_level(&self) -> u16 {
        self.levels(&mut level_stream(self.seed)).into_iter().fold(LEVEL_WITH_ALL_FEATURES, Ord::max)
    }

    /// Whether the state machine is on disk.
    pub fn is_on_disk(&self) -> bool {
        self.has(ON_DISK)
    }

    /// Whether groups are created, moved, split and removed.
    pub fn has_dynamic_groups(&self) -> bool {
        self.has(DYNAMIC_GROUPS)
    }

    /// The number of cores of a node, from 0. A group needs a link on demand only between nodes that have several cores, but not equally
    /// many.
    pub(crate) fn cores_of(&self, node: usize) -> u32 {
        match self.has_links_on_demand() && self.has_dynamic_groups() {
            true => self.cores.max(2) + node as u32 % 2,
            false if self.has_core_moves() => self.cores.max([3, 2, 1, 2][node % 4]),
            false => self.cores,
        }
    }

    /// About how many groups exist at once.
    pub(crate) fn groups_expected(&self) -> u32 {
        self.groups + if self.has_dynamic_groups() { 12 } else { 0 }
    }

    /// Whether small logs are constantly overwritten; see `make_heavy` in `shape.rs`.
    pub(crate) fn is_heavy(&self) -> bool {
        self.profile == Profile::Disk && is_extreme(self.seed) && !self.has_dynamic_groups()
    }

    /// The world time at which the fault phase ends.
    pub fn faults_end(&self) -> Nanos {
        START + self.ticks * MILLISECOND
    }

    /// Overrides a size and records the matching command-line option.
    pub fn override_size(&mut self, size: Size, value: u32) {
        let (name, field) = match size {
            Size::Nodes => ("--nodes", &mut self.nodes),
            Size::Cores => ("--cores", &mut self.cores),
            Size::Groups => ("--groups", &mut self.groups),
            Size::Clients => ("--clients", &mut self.clients),
        };
        *field = value;
        self.overrides.retain(|option| !option.starts_with(name));
        self.overrides.push(format!("{name} {value}"));
    }

    /// One of the sizes.
    pub fn size(&self, size: Size) -> u32 {
        match size {
            Size::Nodes => self.nodes,
            Size::Cores => self.cores,
            Size::Groups => self.groups,
            Size::Clients => self.clients,
        }
    }

    /// The same run with its faults in a file.
    pub fn with_list(&self, path: &Path, faults: &[Fault]) -> Plan {
        let list = FaultList { path: path.to_owned(), faults: faults.into() };
        Plan { list: Some(list), only: None, ..self.clone() }
    }

    /// The command that replays the run.
    pub fn command(&self) -> String {
        let Plan { seed, profile, ticks, .. } = self;
        let mut command = format!("logdrive sim --seed {seed} --profile {profile}");
        if *ticks != TICKS_DEFAULT {
            command.push_str(&format!(" --ticks {ticks}"));
        }
        for option in &self.overrides {
            command.push(' ');
            command.push_str(option);
        }
        if let Some(list) = &self.list {
            command.push_str(&format!(" --faults {}", list.path.display()));
        }
        if let Some(only) = &self.only {
            command.push_str(&format!(" --only-faults {only}"));
        }
        command
    }
}

/// The initial world time. It is not 0, which code might use to mean "never".
pub const START: Nanos = 1_000 * MILLISECOND;

/// A range of seeds as on the command line: `A..B`, its end excluded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Seeds(pub std::ops::Range<u64>);

/// Not a range of seeds.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a non-empty range such as `1..1000`, found `{text}`")]
pub struct BadSeeds {
    text: String,
}

impl FromStr for Seeds {
    type Err = BadSeeds;

    fn from_str(text: &str) -> Result<Seeds, BadSeeds> {
        let bad = || BadSeeds { text: text.to_owned() };
        let (from, to) = text.split_once("..").ok_or_else(bad)?;
        let (from, to) = (from.parse().map_err(|_| bad())?, to.parse().map_err(|_| bad())?);
        if from < to { Ok(Seeds(from..to)) } else { Err(bad()) }
    }
}
