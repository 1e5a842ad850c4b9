//! The operator who creates, moves, splits, merges and removes groups, at random and just before faults. Requests may go to the wrong node,
//! and are repeated or abandoned whatever their answers were.

use logdrive::api::{Error, GroupOperation, MergeRefusal};
use logdrive_shard::{GroupId, NodeId, Random};

use super::history::RequestHistory;
use super::slots::split_argument;
use super::user::Generator;
use crate::check::{CheckResult, Violation, ensure};
use crate::clock::{MILLISECOND, Nanos};
use crate::cluster::active_faults::ActiveFaults;
use crate::cluster::directory::{CATALOG, Stage};
use crate::cluster::node::CoreAt;
use crate::cluster::state::Cluster;
use crate::cluster::timeline::{Timeline, WorldEvent};
use crate::counts::{Counts, Tally};
use crate::machine::keys::encode_split;
use crate::plan::setup::Setup;
use crate::random::{RandomPurpose, chance, stream};
use crate::trace::{Trace, TraceEvent};

/// Marks the token of an operation. The other bits hold the number of its request.
const OPERATION: u64 = 1 << 62;

/// The longest pause between two requests.
const PAUSE_MAX: Nanos = 200 * MILLISECOND;

/// About as long as an undisturbed operation takes.
const OPERATION_TAKES: Nanos = 40 * MILLISECOND;

/// With this many live dynamic groups, the operator only moves and removes.
const GROUPS_MAX: usize = 6;

/// The operator's state.
pub(crate) struct GroupOperator {
    random: Random,
    requests: Vec<(GroupId, GroupOperation)>,
    /// Draws the arguments of splits if the machine is a user's. The operator then creates and removes no groups.
    user_splits: Option<Generator>,
}

impl GroupOperator {
    pub(crate) fn new(seed: u64, user_splits: Option<Generator>) -> GroupOperator {
        GroupOperator { random: stream(seed, RandomPurpose::Clients, 1), requests: Vec::new(), user_splits }
    }

    pub(crate) fn random(&mut self) -> &mut Random {
        &mut self.random
    }

    fn below(&mut self, count: usize) -> usize {
        self.random.below(count as u64) as usize
    }

    /// Schedules all requests of the fault phase.
    pub(crate) fn start(&mut self, setup: &Setup, timeline: &mut Timeline, faults: &ActiveFaults) {
        let random = &mut self.random;
        let mut at = timeline.now() + random.below(PAUSE_MAX);
        while at < setup.plan.faults_end() {
            timeline.put(at, WorldEvent::Operate);
            at += random.below(PAUSE_MAX);
        }
        for fault in faults.listed() {
            if chance(random, 2) {
                timeline.put(fault.at.saturating_sub(random.below(OPERATION_TAKES)), WorldEvent::Operate);
            }
        }
    }
}

/// Requests operations on groups, and checks their answers.
pub(crate) struct GroupOperations<'a> {
    pub(crate) setup: &'a Setup,
    pub(crate) now: Nanos,
    pub(crate) cluster: &'a mut Cluster,
    pub(crate) history: &'a RequestHistory,
    pub(crate) group_operator: &'a mut GroupOperator,
    pub(crate) trace: &'a mut Trace,
    pub(crate) reached: &'a mut Counts,
}

impl GroupOperations<'_> {
    /// Makes a new request, or repeats an earlier one.
    pub(crate) fn operate(&mut self) {
        let (live, requests) = (self.cluster.directory.live(), self.group_operator.requests.len());
        let group = live[self.group_operator.below(live.len())];
        let is_crowded = live.len() >= self.setup.plan.groups as usize + GROUPS_MAX;
        let is_user = self.group_operator.user_splits.is_some();
        if self.setup.shape.has_catalog {
            // The catalog allocates the ids, but must follow a move that it knows nothing of. Group 1 must stay until it is founded.
            let is_founded = self.cluster.directory[CATALOG].stage >= Stage::Established;
            if chance(&mut self.group_operator.random, 8) && is_founded {
                let voters = self.choose_voters();
                self.request(group, GroupOperation::Move { voters });
            }
            return;
        }
        if self.setup.plan.has_regions() && chance(&mut self.group_operator.random, 4) {
            let random = &mut self.group_operator.random;
            let nodes =
                self.cluster.nodes.iter().map(|node| node.id).filter(|_| chance(random, 2)).take(4).collect();
            return self.request(group, GroupOperation::SetCopies { nodes });
        }
        if self.setup.plan.has_merges() && chance(&mut self.group_operator.random, 2) {
            return self.work_towards_merge(group);
        }
        match self.group_operator.below(16) {
            0..3 if requests > 0 => {
                let request = self.group_operator.below(requests);
                self.send_request(request);
            }
            0..12 if is_user && !is_crowded => self.request_split(group),
            0..5 if !is_crowded => self.request_creation(),
            5..10 if !is_crowded => self.request_split(group),
            0..12 if !is_user && self.cluster.is_dynamic(group) => {
                self.cluster.directory[group].is_removal_requested = true;
                self.request(group, GroupOperation::Remove);
            }
            _ => {
                let voters = self.choose_voters();
                self.request(group, GroupOperation::Move { voters });
            }
        }
    }

    /// Prefers any node as a group's leader, or none.
    pub(crate) fn prefer_leader(&mut self, group: GroupId) {
        let node = NodeId(self.group_operator.below(self.cluster.nodes.len() + 1) as u32);
        self.cluster.directory[group].is_leader_requested = true;
        self.request(group, GroupOperation::PreferLeader { node });
    }

    fn request_creation(&mut self) {
        let (group, voters) = (self.cluster.directory.add(None), self.choose_voters());
        self.cluster.directory[group].founders.clone_from(&voters);
        let outsider = self.cluster.nodes.iter().map(|node| node.id).find(|node| !voters.contains(node));
        if let Some(outsider) = outsider.filter(|_| chance(&mut self.group_operator.random, 6)) {
            // With one more voter, each majority of the rival overlaps each of the original.
            self.cluster.directory[group].is_contested = true;
            self.reached.tally("group ids contested");
            self.request(group, GroupOperation::Create { voters: [&voters[..], &[outsider]].concat() });
        }
        self.request(group, GroupOperation::Create { voters });
    }

    /// Merges two groups, mostly neighbours. If they have other voters, or there are none, it prepares for that.
    fn work_towards_merge(&mut self, group: GroupId) {
        let (directory, random) = (&self.cluster.directory, &mut self.group_operator.random);
        // Programs would follow `Moved` with keys that the other family does not have.
        let is_free = self.setup.plan.merges_freely();
        let (is_careless, takes_guest) =
            (chance(random, 10), chance(random, 3) && !self.setup.shape.has_programs && is_free);
        let has_family =
            |group| directory.ids().any(|it| it != group && directory[it].root == directory[group].root);
        let fits = |&(left, right): &(GroupId, GroupId)| {
            let (own, other) = (directory[left].owned(), directory[right].owned());
            let is_next = own.end == other.start || (other.end == own.start && is_free);
            match directory[left].root == directory[right].root {
                true => !takes_guest && (is_next || is_careless),
                false => takes_guest && !has_family(right),
            }
        };
        let live = directory.live();
        let pairs = live.iter().flat_map(|left| live.iter().map(move |right| (*left, *right)));
        let pairs: Vec<_> = pairs.filter(|pair| self.cluster.is_dynamic(pair.1)).filter(fits).collect();
        let voters = |group| {
            let (core, slot) = self.cluster.replica(self.cluster.leader_of(group)?, group)?;
            Some(core.membership(slot).0.voters().to_vec())
        };
        let draws = (0..if pairs.is_empty() { 0 } else { 3 })
            .map(|_| pairs[random.below(pairs.len() as u64) as usize]);
        let Some((left, right)) = draws.min_by_key(|(left, right)| voters(*left) != voters(*right)) else {
            let Some(voters) = voters(group).filter(|_| takes_guest) else {
                return self.request_split(group);
            };
            let guest = self.cluster.directory.add(None);
            self.cluster.directory[guest].founders.clone_from(&voters);
            return self.request(guest, GroupOperation::Create { voters });
        };
        match voters(left).filter(|wanted| !is_careless && voters(right).as_ref() != Some(wanted)) {
            Some(voters) => self.request(right, GroupOperation::Move { voters }),
            None => {
                let is_guest = directory[left].root != directory[right].root;
                self.cluster.directory[right].is_guest |= is_guest;
                self.request(left, GroupOperation::Merge { right });
            }
        }
    }

    pub(crate) fn request_split(&mut self, group: GroupId) {
        if self.cluster.directory[group].is_guest {
            return;
        }
        let owned = self.cluster.directory[group].owned();
        let argument = match &self.group_operator.user_splits {
            Some(draw) => draw(&mut self.group_operator.random),
            None if self.setup.shape.has_slots => {
                let key = owned.start + self.group_operator.below(owned.len()) as u32;
                split_argument(owned, key)
            }
            None => {
                let key = owned.start + self.group_operator.below(owned.len()) as u32;
                encode_split(key, self.setup.plan.merges_freely().then_some(group))
            }
        };
        let child = self.cluster.directory.add(Some(group));
        self.request(group, GroupOperation::Split { child, argument });
    }

    fn choose_voters(&mut self) -> Vec<NodeId> {
        let counts = if self.setup.shape.has_small_groups { [1, 1, 2, 3] } else { [3, 3, 3, 4] };
        let count = counts[self.group_operator.below(counts.len())];
        let mut voters: Vec<NodeId> = self.cluster.nodes.iter().map(|node| node.id).collect();
        while voters.len() > count {
            voters.remove(self.group_operator.below(voters.len()));
        }
        voters
    }

    fn request(&mut self, group: GroupId, operation: GroupOperation) {
        self.group_operator.requests.push((group, operation));
        self.send_request(self.group_operator.requests.len() - 1);
    }

    /// Passes an operation of the catalog's service to its node. Returns the token of the answer.
    pub(crate) fn relay(
        &mut self,
        node: usize,
        group: GroupId,
        operation: GroupOperation,
    ) -> Result<u64, Box<Violation>> {
        let directory = &mut self.cluster.directory;
        let is_sound = match &operation {
            GroupOperation::Create { voters } => {
                let is_new = directory.claim(group, None);
                let record = &mut directory[group];
                if record.founders.is_empty() {
                    record.founders.clone_from(voters);
                }
                // Two leaders of group 1 may each found the catalog, with the voters that they know.
                record.is_contested |= record.founders != *voters && record.stage < Stage::Established;
                is_new && (record.founders == *voters || group == CATALOG)
            }
            GroupOperation::Split { child, .. } => {
                let is_rival = |earlier: &GroupOperation| {
                    matches!(earlier, GroupOperation::Split { child: same, .. } if same == child)
                        && *earlier != operation
                };
                directory.claim(*child, Some(group))
                    && !self.group_operator.requests.iter().any(|(_, it)| is_rival(it))
            }
            GroupOperation::Remove => {
                directory[group].is_removal_requested = true;
                ![GroupId(1), CATALOG].contains(&directory[group].root)
            }
            _ => true,
        };
        ensure(
            is_sound || self.cluster.disaster.keeps_catalog,
            "the catalog uses an id once, and removes no keys",
            || format!("{operation:?}"),
        )
        .map_err(|broken| broken.in_group(group).on_node(self.cluster.nodes[node].id))?;
        let request = self.group_operator.requests.len();
        self.group_operator.requests.push((group, operation));
        self.send_request_to(node, request);
        Ok(OPERATION | request as u64)
    }

    fn send_request(&mut self, request: usize) {
        let (group, _) = self.group_operator.requests[request];
        let leader = self.cluster.leader_of(group).filter(|_| !chance(&mut self.group_operator.random, 10));
        let node = leader.unwrap_or(self.group_operator.below(self.cluster.nodes.len()));
        // Only the parent's voters check a child's id, so it must not be used again once the parent has moved to others.
        let is_reused = |child: &GroupId| {
            let knows = |node: usize| self.cluster.nodes[node].registry.get(*child).is_some();
            self.setup.shape.has_small_groups && self.cluster.directory[*child].cut.is_some() && !knows(node)
        };
        if !matches!(&self.group_operator.requests[request].1, GroupOperation::Split { child, .. } if is_reused(child))
        {
            self.send_request_to(node, request);
        }
    }

    fn send_request_to(&mut self, node: usize, request: usize) {
        let (group, operation) = self.group_operator.requests[request].clone();
        let (at, _) = self.cluster.home(node, group);
        let state = &mut self.cluster.cores[at.0];
        let Some(live) = &mut state.live else { return };
        self.trace.record(
            self.now,
            self.cluster.nodes[node].id,
            Some(group),
            TraceEvent::Note(format!("{operation:?}")),
        );
        live.core.operate(state.read_clock, live.port, OPERATION | request as u64, group, operation);
        self.cluster.wake(self.now, at);
    }

    /// Checks that the answer to an operation is true.
    pub(crate) fn operation_answered(
        &mut self,
        at: CoreAt,
        token: u64,
        result: Result<(), Error>,
    ) -> CheckResult {
        let (group, operation) = self.group_operator.requests[(token & !OPERATION) as usize].clone();
        let (node, text) = (self.cluster.node_id(at), format!("{operation:?}: {result:?}"));
        self.trace.record(self.now, node, Some(group), TraceEvent::Note(text.clone()));
        let is_born = |group| self.cluster.directory[group].stage >= Stage::Established;
        let (path, is_true) = match (&operation, result) {
            (GroupOperation::Create { .. }, Ok(())) => ("operations: created", is_born(group)),
            (GroupOperation::Split { child, .. }, Ok(())) => ("operations: split", is_born(*child)),
            (GroupOperation::Remove, Ok(())) => {
                let record = &mut self.cluster.directory[group];
                record.removed_after_ops.get_or_insert(self.history.client_history().ops.len() as u64);
                ("operations: removed", record.stage == Stage::Removed)
            }
            (GroupOperation::Merge { right }, Ok(())) => (
                "operations: merged",
                self.cluster.directory[*right].successor.is_some_and(|it| it.0 == group),
            ),
            (_, Err(Error::MergeRefused { why: MergeRefusal::Stalled })) => {
                ("operations: merges called off", true)
            }
            (GroupOperation::Move { voters }, Ok(())) => {
                ("operations: moved", self.cluster.directory[group].voter_sets.contains(voters))
            }
            (GroupOperation::Split { child, .. }, Err(Error::SplitCancelled { .. })) => {
                ("operations: splits cancelled", self.cluster.directory[*child].cut.is_none())
            }
            (GroupOperation::Create { voters }, Err(Error::GroupExists { .. }))
                if self.cluster.founders(group) != voters =>
            {
                ("operations: refused", true)
            }
            (_, Err(Error::GroupExists { group, .. } | Error::GroupContested { group })) => {
                ("operations: refused", self.cluster.directory[group].is_contested)
            }
            (GroupOperation::PreferLeader { .. }, Ok(())) => ("operations: leaders preferred", true),
            (GroupOperation::SetCopies { .. }, Ok(())) => ("operations: copies set", true),
            (_, Err(Error::Indeterminate)) => ("operations: indeterminate", true),
            _ => ("operations: refused", true),
        };
        self.reached.tally(path);
        ensure(is_true || self.cluster.disaster.keeps_catalog, "the answer to an operation is true", || text)
            .map_err(|broken| broken.in_group(group).on_node(node))
    }
}

/// Whether a token belongs to an operation on a group.
pub(crate) fn is_operation(token: u64) -> bool {
    token >> 62 == 1
}
