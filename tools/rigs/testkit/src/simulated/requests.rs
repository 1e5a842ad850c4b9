//! Requests that run the [`Cluster`] until they are answered.

use std::ops::Range;

use logdrive::api::ReadPolicy;
use logdrive::core::{Event, PortId, Slot};
use logdrive_shard::{LogIndex, MembershipChange, SessionOp};

use super::{Answer, Cluster, payload};

impl Cluster {
    /// Sends a request to a node and waits for the answer.
    pub fn call<'e>(&mut self, node: u32, event: impl FnOnce(PortId, u64) -> Event<'e>) -> Answer {
        let token = self.ask(node, event);
        self.wait(node, token)
    }

    /// Sends a request to the leader, and retries refusals.
    pub fn call_leader<'e>(&mut self, group: u64, event: impl Fn(PortId, u64) -> Event<'e>) -> Answer {
        self.at_leader(group, |cluster, node| cluster.ask(node, &event))
    }

    pub fn write_at(&mut self, node: u32, group: u64, payload: &[u8]) -> Answer {
        let token = self.propose(node, group, payload);
        self.wait(node, token)
    }

    pub fn read_at(&mut self, node: u32, group: u64, policy: ReadPolicy) -> Answer {
        let token = self.read(node, group, policy);
        self.wait(node, token)
    }

    pub fn session_at(&mut self, node: u32, group: u64, op: SessionOp<'_>) -> Answer {
        let token = self.session(node, group, op);
        self.wait(node, token)
    }

    pub fn change_at(&mut self, node: u32, group: u64, change: &MembershipChange) -> Answer {
        let token = self.change(node, group, change);
        self.wait(node, token)
    }

    pub fn transfer_at(&mut self, node: u32, group: u64, to: u32) -> Answer {
        let token = self.transfer(node, group, to);
        self.wait(node, token)
    }

    /// Proposes at the leader, and requires success.
    #[track_caller]
    pub fn must_write(&mut self, group: u64, payload: &[u8]) -> LogIndex {
        self.write(group, payload).result.unwrap()
    }

    /// Writes successfully, and runs until all running nodes have caught up.
    #[track_caller]
    pub fn replicate(&mut self, group: u64, payload: &[u8]) {
        self.must_write(group, payload);
        self.settle();
    }

    /// Writes the [`payload`] of each number, one after the other.
    #[track_caller]
    pub fn write_payloads(&mut self, group: u64, numbers: Range<u64>) {
        for n in numbers {
            assert_eq!(self.write(group, &payload(n)).result.err(), None, "payload {n} of group {group}");
        }
    }

    /// Transfers the leadership to a node, unless it leads already.
    #[track_caller]
    pub fn make_leader(&mut self, node: u32, group: u64) {
        let leader = self.leader(group);
        if leader != node {
            self.transfer_at(leader, group, node).result.unwrap();
        }
    }

    /// Takes a snapshot on a node, and returns its index.
    #[track_caller]
    pub fn snapshot(&mut self, node: u32, slot: Slot) -> LogIndex {
        self.call(node, |port, token| Event::Snapshot { port, token, slot }).result.unwrap()
    }

    /// Waits for each answer, and requires success.
    #[track_caller]
    pub fn all_succeed(&mut self, node: u32, tokens: impl IntoIterator<Item = u64>) {
        for token in tokens {
            self.wait(node, token).result.unwrap();
        }
    }
}
