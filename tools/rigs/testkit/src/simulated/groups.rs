//! Creating, moving, splitting and removing the groups of a [`Cluster`]. These helpers address groups by id.

use logdrive::api::{Error, GroupOperation, ReadPolicy, Retry};
use logdrive::core::{Event, GroupStatus, LEVEL_WITH_GROUPS, Slot};
use logdrive_shard::{GroupId, Intent, Moment, NodeId};

use super::{Answer, Cluster, Setup, TestCore, ms};

/// One configured group on the first three nodes, and support for more.
pub fn dynamic(nodes: u32) -> Setup {
    Setup { nodes, founders: 3, groups: 1, level: LEVEL_WITH_GROUPS, is_dynamic: true, ..Setup::default() }
}

pub fn create(voters: &[u32]) -> GroupOperation {
    GroupOperation::Create { voters: voters.iter().copied().map(NodeId).collect() }
}

pub fn move_to(voters: &[u32]) -> GroupOperation {
    GroupOperation::Move { voters: voters.iter().copied().map(NodeId).collect() }
}

pub fn split(child: u64, key: u8) -> GroupOperation {
    GroupOperation::Split { child: GroupId(child), argument: vec![key] }
}

pub fn merge(right: u64) -> GroupOperation {
    GroupOperation::Merge { right: GroupId(right) }
}

pub fn by_id(group: u64) -> Slot {
    Slot::by_id(GroupId(group))
}

/// The slot of a group, if the core has a replica of it.
pub fn replica_slot(core: &TestCore, group: u64) -> Option<Slot> {
    core.resolve(by_id(group)).filter(|slot| core.replica(*slot).0.is_some())
}

impl Cluster {
    /// A cluster in which node 1 leads group 10 on nodes 1 to 3. The group has one write each for the keys 1 and 9.
    pub fn with_group(setup: Setup) -> Cluster {
        let mut cluster = Cluster::new(setup);
        cluster.run_for(ms(500));
        assert_eq!(cluster.operate(1, 10, create(&[1, 2, 3])), Ok(()));
        cluster.put(10, 1);
        cluster.put(10, 9);
        cluster.run_for(ms(2_000));
        assert_eq!(cluster.leading(10), Some(1));
        cluster
    }

    /// Requests an operation and returns the request's token.
    pub fn begin(&mut self, node: u32, group: u64, operation: GroupOperation) -> u64 {
        let (now, port, token) = (Moment(self.now), self.node(node).port, self.token());
        self.core(node).operate(now, port, token, GroupId(group), operation);
        self.wake(node);
        token
    }

    pub fn operate(&mut self, node: u32, group: u64, operation: GroupOperation) -> Result<(), Error> {
        let token = self.begin(node, group, operation);
        self.wait(node, token).result.map(drop)
    }

    #[track_caller]
    pub fn must_operate(&mut self, group: u64, operation: GroupOperation) {
        self.at_leader(group, |cluster, node| cluster.begin(node, group, operation.clone())).result.unwrap();
    }

    /// Sends a request to the leader, and retries refusals.
    pub fn at_leader(&mut self, group: u64, ask: impl Fn(&mut Cluster, u32) -> u64) -> Answer {
        for _ in 0..400 {
            if let Some(leader) = self.leading(group) {
                let token = ask(self, leader);
                let answer = self.wait(leader, token);
                if !answer.result.is_err_and(|error| matches!(error.retry(), Retry::At(_) | Retry::After(_)))
                {
                    return answer;
                }
            }
            self.run_for(ms(50));
        }
        panic!("group {group} does not serve:\n{}", self.describe(group));
    }

    pub fn begin_put(&mut self, node: u32, group: u64, key: u8) -> u64 {
        let payload = &[b'#', key];
        self.ask(node, |port, token| Event::Propose { port, token, slot: by_id(group), payload })
    }

    #[track_caller]
    pub fn put(&mut self, group: u64, key: u8) {
        self.at_leader(group, |cluster, node| cluster.begin_put(node, group, key)).result.unwrap();
    }

    /// Reads how often a key was written.
    pub fn begin_count(&mut self, node: u32, group: u64, key: u8, policy: ReadPolicy) -> u64 {
        let request = &[b'#', key];
        self.ask(node, |port, token| Event::Read { port, token, slot: by_id(group), policy, request })
    }

    pub fn count(&mut self, group: u64, key: u8) -> Result<u64, Error> {
        let answer = self.at_leader(group, |cluster, node| {
            cluster.begin_count(node, group, key, ReadPolicy::Linearizable)
        });
        answer.result.map(|_| u64::from_le_bytes(answer.reply.try_into().unwrap()))
    }

    /// The core of a running node.
    pub fn running_core(&self, node: u32) -> Option<&TestCore> {
        self.nodes[node as usize - 1].core.as_ref()
    }

    /// The status of a node's replica, if it runs and has one.
    pub fn replica_status(&self, node: u32, group: u64) -> Option<GroupStatus> {
        let core = self.running_core(node)?;
        Some(core.group_status(replica_slot(core, group)?))
    }

    /// Whether a node's replica has stopped because its state machine panicked.
    pub fn has_stopped(&self, node: u32, group: u64) -> bool {
        let core = self.running_core(node).unwrap();
        core.apply_failure(core.resolve(by_id(group)).unwrap()).is_some()
    }

    /// The intent of the newest configuration on a node.
    pub fn intent(&self, node: u32, group: u64) -> Option<Intent> {
        self.replica_status(node, group)?.raft.membership.intent().cloned()
    }

    /// The running nodes that have a replica.
    pub fn hosts(&self, group: u64) -> Vec<u32> {
        self.running().into_iter().filter(|node| self.replica_status(*node, group).is_some()).collect()
    }

    /// The running node that leads the group in the highest term.
    pub fn leading(&self, group: u64) -> Option<u32> {
        let term = |node| {
            self.replica_status(node, group)
                .filter(|status| status.raft.leader.0 == node)
                .map(|status| (status.raft.term, node))
        };
        self.running().into_iter().filter_map(term).max().map(|(_, node)| node)
    }

    pub fn describe(&self, group: u64) -> String {
        let line = |node| {
            let GroupStatus { raft, applied, snapshot, transfers, .. } = self.replica_status(node, group)?;
            Some(format!("node {node}: applied {applied}, {raft:?}, {snapshot:?}, {transfers:?}\n"))
        };
        self.running().into_iter().filter_map(line).collect()
    }

    /// Whether exactly the group's members have a replica, all with the same state, and other nodes keep no slot or file of it.
    pub fn is_settled(&mut self, group: u64) -> bool {
        let hosts = self.hosts(group);
        for node in self.running().into_iter().filter(|node| !hosts.contains(node)) {
            let has_files = self
                .node(node)
                .snapshots
                .list()
                .iter()
                .any(|(name, _)| name.starts_with(&format!("{group:016x}")));
            if has_files || (group > self.setup.groups && self.core(node).slot_of(GroupId(group)).is_some()) {
                return false;
            }
        }
        let Some(leader) = self.leading(group) else { return hosts.is_empty() };
        let raft = self.replica_status(leader, group).unwrap().raft;
        let mut members: Vec<u32> =
            raft.membership.members().map(|node| node.0).filter(|node| self.is_up(*node)).collect();
        members.sort_unstable();
        let mut digest = |node| {
            let core = self.core(node);
            core.group_digest(core.resolve(by_id(group)).unwrap())
        };
        let expected = digest(leader);
        members == hosts
            && raft.membership.intent().is_none()
            && expected.applied == raft.last
            && hosts.into_iter().all(|node| digest(node) == expected)
    }

    /// Runs until the group is settled, and returns the nodes that have it.
    #[track_caller]
    pub fn settle_group(&mut self, group: u64) -> Vec<u32> {
        for _ in 0..600 {
            if self.is_settled(group) {
                return self.hosts(group);
            }
            self.run_for(ms(200));
        }
        panic!("group {group} does not settle:\n{}", self.describe(group));
    }

    /// Cuts the power of all running nodes, and starts them again.
    pub fn power_cycle(&mut self) {
        let running = self.running();
        running.iter().for_each(|node| self.power_loss(*node));
        running.iter().for_each(|node| self.start(*node));
    }
}
