//! Requests and checks for a [`Cluster`] whose machines are on disk, and whose nodes may crash at any step.

use logdrive::api::{Error, GroupOperation, ReadPolicy, Retry};
use logdrive::core::{Event, GroupDigest};
use logdrive_shard::SessionOp;

use super::counting_machine::{Backend, data_prefix, number};
use super::groups::by_id;
use super::{Answer, Cluster, MS, ms};

impl Cluster {
    /// Repeats a request through crashes until it has a definite answer.
    pub fn insist(&mut self, group: u64, ask: impl Fn(&mut Cluster, u32) -> u64) -> Answer {
        for _ in 0..600 {
            if let Some(node) = self.leading(group) {
                let (boot, token, end) = (self.node(node).boot, ask(self, node), self.now + 1_000 * MS);
                while self.answer(node, token).is_none() && self.node(node).boot == boot && self.advance(end)
                {
                }
                let is_definite =
                    |answer: &Answer| answer.result.err().is_none_or(|error| error.retry() == Retry::Never);
                if let Some(answer) = self.answer(node, token).filter(is_definite) {
                    return answer;
                }
            }
            self.run_for(ms(50));
        }
        panic!("group {group} does not serve:\n{}", self.describe(group));
    }

    pub fn insist_on(&mut self, group: u64, operation: GroupOperation) {
        self.insist(group, |cluster, node| cluster.begin(node, group, operation.clone())).result.unwrap();
    }

    pub fn in_session(&mut self, group: u64, op: SessionOp<'_>) -> Result<u64, Error> {
        let slot = by_id(group);
        let answer = self.insist(group, |cluster, node| {
            cluster.ask(node, |port, token| Event::Session { port, token, slot, op })
        });
        answer.result.map(|_| number(&answer.reply))
    }

    pub fn local_count(&mut self, node: u32, group: u64, key: u8) -> Result<u64, Error> {
        let token = self.begin_count(
            node,
            group,
            key,
            ReadPolicy::Local { min_index: Default::default(), max_wait: ms(0) },
        );
        let answer = self.wait(node, token);
        answer.result.map(|_| number(&answer.reply))
    }

    pub fn stored_digest(&mut self, node: u32, group: u64) -> Option<GroupDigest> {
        let (sender, digest) = std::sync::mpsc::channel();
        self.core(node).request_digest(by_id(group), move |digest| sender.send(digest).unwrap_or(()));
        self.run_for(ms(20));
        digest.try_recv().ok()?.ok()
    }

    pub fn failure(&mut self, node: u32, group: u64) -> Option<String> {
        let slot = self.core(node).resolve(by_id(group))?;
        self.core(node).apply_failure(slot).map(ToString::to_string)
    }

    pub fn has_stored(&mut self, node: u32, group: u64) -> bool {
        let records = [b"r\0\0", &group.to_be_bytes()[..]].concat();
        [data_prefix(group), records].iter().any(|prefix| !self.node(node).store.scan(prefix).is_empty())
    }

    fn has_converged(&mut self, group: u64) -> Option<bool> {
        let leader = self.leading(group)?;
        let (raft, expected) = (self.replica_status(leader, group)?.raft, self.stored_digest(leader, group)?);
        let agree = self.running().into_iter().all(|node| {
            assert_eq!(self.failure(node, group), None, "node {node}");
            match raft.membership.contains(logdrive::NodeId(node)) {
                true => self.stored_digest(node, group) == Some(expected),
                false => !self.has_stored(node, group),
            }
        });
        Some(agree && expected.applied == raft.last && raft.membership.intent().is_none())
    }

    /// Runs until the members have the same data and sessions, and other nodes have nothing of the group.
    #[track_caller]
    pub fn converge(&mut self, group: u64) {
        for _ in 0..300 {
            if self.has_converged(group) == Some(true) {
                return;
            }
            self.run_for(ms(200));
        }
        panic!("group {group} does not converge:\n{}", self.describe(group));
    }
}
