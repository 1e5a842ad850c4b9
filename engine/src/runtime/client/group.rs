//! A thread-safe handle to one group.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use logdrive_shard::{GroupId, LogIndex, MembershipChange, NodeId, Term};

use super::changes::Changes;
use super::group_client::GroupClient;
use super::lease::Lease;
use crate::api::{
    Action, Answer, ApplyFailure, Consumer, Error, GroupCounters, ReadPolicy, Session, SessionCall, Special,
};
use crate::core::{Comparison, DigestHash, GroupDigest, GroupStatus};
use crate::ids::GroupLocation;
use crate::mesh::SessionKind;
use crate::runtime::executor::reply::{ReplyReceiver, reply};
use crate::runtime::shared::inbox::{InboxItem, Outcome, SessionRequest};
use crate::runtime::shared::node::Node;
use crate::runtime::shared::requests::{change_members, index_reply, node_reply};

/// A lower-level handle to one replica, usable from any thread and any async runtime. It is cheap to clone.
///
/// It acts on this node's replica, in single attempts. For writes, retries, sessions and batches, use its [client](Group::client).
///
/// Its futures are `Send` and borrow nothing. Each sends its request when first polled. A future may be
/// dropped at any time, but the request may still take effect. Every request fails with `Stopped` once the
/// engine has stopped.
#[derive(Clone)]
pub struct Group {
    node: Arc<Node>,
    id: GroupId,
    location: GroupLocation,
}

impl Group {
    pub(crate) fn new(node: Arc<Node>, id: GroupId) -> Result<Group, Error> {
        let location = node.hosted(id)?;
        Ok(Group { node, id, location })
    }

    /// Its id.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// The leader, as last known here. `NONE` if unknown.
    pub fn leader(&self) -> NodeId {
        self.node.leader_of(self.id)
    }

    /// A client that takes requests to the group's leader, on whichever node that is.
    pub fn client(&self) -> GroupClient {
        GroupClient::new(self.node.clone(), self.id)
    }

    /// Proposes at the leader, waiting through elections until `deadline`. See [`GroupClient::propose_by`].
    #[doc(hidden)]
    pub fn propose_by(
        &self,
        payload: Vec<u8>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Answer, Error>> + Send + use<> {
        self.client().plain_call(Action::Propose, payload, deadline)
    }

    /// Reads on a node that can serve `policy`, waiting through elections until `deadline`. See [`GroupClient::read_by`].
    #[doc(hidden)]
    pub fn read_by(
        &self,
        policy: ReadPolicy,
        request: Vec<u8>,
        deadline: Instant,
    ) -> impl Future<Output = Result<Answer, Error>> + Send + use<> {
        self.client().plain_call(Action::Read { policy }, request, deadline)
    }

    /// Proposes and waits for the reply of the state machine. Fails with `NotLeader` unless this node leads the group.
    #[doc(hidden)]
    pub fn propose(&self, payload: Vec<u8>) -> impl Future<Output = Result<Vec<u8>, Error>> + Send + use<> {
        let batch = self.propose_batch(vec![payload]);
        async move { batch.await.pop().unwrap_or(Err(Error::Stopped)) }
    }

    /// Like [`Group::propose`], but appends the payload only while this node leads in `term`. In a later term it fails with `TermEnded`.
    #[doc(hidden)]
    pub fn propose_in_term(
        &self,
        term: Term,
        payload: Vec<u8>,
    ) -> impl Future<Output = Result<Vec<u8>, Error>> + Send + use<> {
        self.propose_in_session(Special::InTerm(term).into(), payload)
    }

    /// Takes a lease on the group, of most of an election timeout. Take another before it ends: that costs no message.
    ///
    /// A lease is binding. A transfer, a change of the voters, a split, a removal or a merge into another group waits for its end,
    /// and no new one is given meanwhile.
    ///
    /// # Errors
    ///
    /// - `NotLeader`: this node is not the leader.
    /// - `Busy`: one of those changes is in progress, or no quorum has confirmed the leader within an election timeout.
    pub fn lease(&self) -> impl Future<Output = Result<Lease, Error>> + Send + use<> {
        let group = self.clone();
        async move {
            let (sender, waiting) = reply();
            group.put(InboxItem::Lease(group.location.slot, sender))?;
            Ok(Lease { pledged: waiting.await.ok_or(Error::Stopped)??, node: group.node })
        }
    }

    /// Proposes several payloads and returns one result for each. They are appended in order but succeed
    /// independently: a later one can succeed after an earlier one fails.
    #[doc(hidden)]
    pub fn propose_batch(
        &self,
        payloads: Vec<Vec<u8>>,
    ) -> impl Future<Output = Vec<Result<Vec<u8>, Error>>> + Send + use<> {
        let group = self.clone();
        async move {
            let count = payloads.len();
            let (sender, waiting) = reply();
            let item = InboxItem::Propose { slot: group.location.slot, payloads, reply: sender };
            let refusal = match group.put(item) {
                Err(error) => error,
                Ok(()) => match waiting.await {
                    Some(outcomes) => return outcomes,
                    // Dropped before the core took it.
                    None => Error::Stopped,
                },
            };
            vec![Err(refusal); count]
        }
    }

    /// Opens a session, whose commands execute exactly once however often they are retried. If the answer is
    /// lost, the session eventually expires.
    #[doc(hidden)]
    pub fn open_session(&self) -> impl Future<Output = Result<Session, Error>> + Send + use<> {
        let opened = self.session(SessionKind::Open.into());
        async move {
            let id = opened.await?;
            let id = id.try_into().map(u64::from_le_bytes).map_err(|_| Error::SessionFormat)?;
            Ok(Session::new(id))
        }
    }

    /// Proposes a session command and returns the reply of its first execution. After `Indeterminate`,
    /// `Timeout`, `NotLeader` or a lost connection, retry at the leader with the same `call`.
    ///
    /// Fails with `UnknownSession` if the session has ended, or `SessionSequence` if the sequence number is
    /// outside its window.
    #[doc(hidden)]
    pub fn propose_in_session(
        &self,
        call: SessionCall,
        payload: Vec<u8>,
    ) -> impl Future<Output = Result<Vec<u8>, Error>> + Send + use<> {
        self.session(SessionRequest { kind: SessionKind::Command(call), command: payload })
    }

    /// Keeps a session from expiring.
    #[doc(hidden)]
    pub fn keep_session(&self, session: u64) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let kept = self.session(SessionKind::KeepAlive(session).into());
        async move { kept.await.map(drop) }
    }

    /// Closes a session and discards its stored replies.
    #[doc(hidden)]
    pub fn close_session(&self, session: u64) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let closed = self.session(SessionKind::Close(session).into());
        async move { closed.await.map(drop) }
    }

    fn session(&self, op: SessionRequest) -> impl Future<Output = Outcome> + Send + use<> {
        let group = self.clone();
        async move {
            let (sender, waiting): (_, ReplyReceiver<Vec<Outcome>>) = reply();
            group.put(InboxItem::Session { slot: group.location.slot, op, reply: sender })?;
            waiting.await.and_then(|mut outcomes| outcomes.pop()).unwrap_or(Err(Error::Stopped))
        }
    }

    /// Queries the state machine. `policy` determines how fresh the answer must be.
    pub fn read(
        &self,
        policy: ReadPolicy,
        request: Vec<u8>,
    ) -> impl Future<Output = Result<Vec<u8>, Error>> + Send + use<> {
        let group = self.clone();
        async move {
            let (sender, waiting): (_, ReplyReceiver<Vec<Outcome>>) = reply();
            group.put(InboxItem::Read { slot: group.location.slot, policy, request, reply: sender })?;
            let mut reply =
                waiting.await.and_then(|mut outcomes| outcomes.pop()).unwrap_or(Err(Error::Stopped))?;
            reply.truncate(policy.split_age(&reply).0.len());
            Ok(reply)
        }
    }

    /// The group's committed changes from index `from` on, in order, as this replica applies them. Any replica will do.
    ///
    /// The feed reads the log one batch at a time, as it is polled. It delays neither writes nor compaction:
    /// [`SnapshotSettings::keep_trailing_entries`](crate::api::SnapshotSettings::keep_trailing_entries) sets how far it may lag, unless
    /// its consumer [holds the log](GroupClient::hold_changes_by). A feed whose position is held goes on from other nodes if this
    /// node loses its replica.
    pub fn changes(&self, from: LogIndex) -> Changes {
        Changes::new(self.node.clone(), self.id, from)
    }

    /// The consumers that hold the group's log, with their positions, as far as this replica has applied.
    pub fn consumers(&self) -> impl Future<Output = Result<Vec<Consumer>, Error>> + Send + use<> {
        let group = self.clone();
        async move {
            let (sender, waiting) = reply();
            group.put(InboxItem::Consumers(group.location.slot, sender))?;
            waiting.await.ok_or(Error::Stopped)?
        }
    }

    /// The group's state on this node.
    pub fn status(&self) -> impl Future<Output = Result<GroupStatus, Error>> + Send + use<> {
        let group = self.clone();
        async move {
            let (sender, waiting) = reply();
            group.put(InboxItem::GroupStatus(group.location.slot, sender))?;
            waiting.await.ok_or(Error::Stopped)?
        }
    }

    /// The entry at which the state machine panicked on this node, if any. The group has stopped before it.
    pub fn apply_failure(
        &self,
    ) -> impl Future<Output = Result<Option<&'static ApplyFailure>, Error>> + Send + use<> {
        let group = self.clone();
        async move {
            let (sender, waiting) = reply();
            group.put(InboxItem::ApplyFailure(group.location.slot, sender))?;
            waiting.await.ok_or(Error::Stopped)?
        }
    }

    /// The group's load on this node. Counting starts with the first call.
    pub fn counters(&self) -> impl Future<Output = Result<GroupCounters, Error>> + Send + use<> {
        let group = self.clone();
        async move {
            let (sender, waiting) = reply();
            group.put(InboxItem::GroupCounters(group.location.slot, sender))?;
            waiting.await.ok_or(Error::Stopped)?
        }
    }

    /// The digest of the group's state on this node, for comparing nodes at the same applied index: see
    /// [`StateMachine::digest`](crate::api::StateMachine::digest). It may cost a pass over the state, during which the core of
    /// the group does nothing else. [`Group::compare`] avoids that, works under load, and uses a stronger hash.
    pub fn digest(&self) -> impl Future<Output = Result<GroupDigest, Error>> + Send + use<> {
        self.digest_by(DigestHash::Crc32c)
    }

    /// [`Group::digest`] by any hash.
    #[doc(hidden)]
    pub fn digest_by(
        &self,
        hash: DigestHash,
    ) -> impl Future<Output = Result<GroupDigest, Error>> + Send + use<> {
        let group = self.clone();
        async move {
            let (sender, waiting) = reply();
            group.put(InboxItem::GroupDigest(group.location.slot, hash, sender))?;
            waiting.await.ok_or(Error::Stopped)?
        }
    }

    /// Compares the states of all members at one index, while the group goes on serving. The engine also does this by itself: see
    /// [`StartOptions::compare_interval`](crate::runtime::StartOptions::compare_interval).
    ///
    /// A member is quarantined if it differs from the `trusted` one. Without one, that takes a majority of the voters and a
    /// [`DigestScheme`](crate::api::DigestScheme) with a version. A comparison that finds it equal again ends its quarantine.
    ///
    /// # Errors
    ///
    /// - `NotLeader`: this node is not the leader.
    /// - `NeedsLevel`: the cluster is below feature level 7.
    /// - `NotMember`, `NodeUnreachable`: the `trusted` node gave no digest.
    pub fn compare(
        &self,
        trusted: Option<NodeId>,
    ) -> impl Future<Output = Result<Comparison, Error>> + Send + use<> {
        let group = self.clone();
        async move {
            let (sender, waiting) = reply();
            group.put(InboxItem::Compare(group.location.slot, trusted.unwrap_or(NodeId::NONE), sender))?;
            waiting.await.ok_or(Error::Stopped)?
        }
    }

    /// Replaces the state of this node's quarantined replica by a snapshot from its leader. Call [`Group::compare`] afterwards, to end the
    /// quarantine. The old state is first written to a snapshot file that the engine never loads or removes; this returns its path.
    ///
    /// # Errors
    ///
    /// - `NotQuarantined`: only a comparison decides that a replica is wrong.
    /// - `SnapshotFailed`, `RefillStalled`: the file could not be written, or no snapshot came. The replica keeps its state.
    pub fn refill(&self) -> impl Future<Output = Result<PathBuf, Error>> + Send + use<> {
        let group = self.clone();
        async move {
            let (sender, waiting) = reply();
            group.put(InboxItem::Refill(group.location.slot, sender))?;
            waiting.await.ok_or(Error::Stopped)?.map(PathBuf::from)
        }
    }

    /// Transfers leadership from this node to another voter and waits for the outcome. Proposals fail with
    /// `Busy` in the meantime.
    ///
    /// # Errors
    ///
    /// - `NotLeader`: this node is not the leader.
    /// - `BadTransferee`: `to` is not a voter.
    /// - `Busy`: a transfer to another node is in progress.
    /// - `TransferTimedOut`: `to` did not take over in time, and this node still leads.
    /// - `TransferCancelled`: for example, `to` is no longer a voter.
    /// - `TransferElsewhere`: a different node leads now, or none does.
    pub fn transfer_leadership(&self, to: NodeId) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let group = self.clone();
        async move {
            let (sender, waiting) = reply();
            group.put(InboxItem::Transfer { slot: group.location.slot, to, reply: sender })?;
            node_reply(waiting).await.map(drop)
        }
    }

    /// Changes the group's membership and waits for the change to commit. Returns the new configuration's
    /// index, which a later change can pass as its expected index. If the change goes through a joint
    /// configuration that the leader leaves automatically, this waits for the final configuration.
    ///
    /// # Errors
    ///
    /// - `NotLeader`: this node is not the leader.
    /// - `MembershipMismatch`: the current configuration is not the expected one.
    /// - `LearnerBehind`, `LearnerUnknown`, `NoQuorum`: the change would keep the group from committing.
    /// - `NoRoomForGroup`: a new member has no [room](crate::runtime::Engine::set_state_room) for the group.
    /// - `Busy`: an earlier change or a transfer is in progress, or other groups hold the room.
    /// - `Indeterminate`: leadership was lost before the final configuration committed.
    pub fn change_membership(
        &self,
        change: MembershipChange,
    ) -> impl Future<Output = Result<LogIndex, Error>> + Send + use<> {
        let group = self.clone();
        async move { change_members(&group.node, group.id, change).await }
    }

    /// Transfers leadership to the best voter and returns the new leader. It looks for a reachable voter that
    /// is not draining and has all committed entries, then favours the preferred leader, then the longest
    /// log.
    ///
    /// Fails like [`Group::transfer_leadership`], or with `NobodyToTakeOver`.
    pub fn transfer_to_best(&self) -> impl Future<Output = Result<NodeId, Error>> + Send + use<> {
        let group = self.clone();
        async move {
            let (sender, waiting) = reply();
            group.put(InboxItem::Transfer { slot: group.location.slot, to: NodeId::NONE, reply: sender })?;
            node_reply(waiting).await
        }
    }

    /// Cancels the current leader transfer, however it was started, and returns its target, or `None` if
    /// there was no transfer. Proposals are accepted again, and callers waiting for the transfer get
    /// `TransferCancelled`.
    ///
    /// A target that was already told to campaign may still take over. An automatic transfer, for balancing
    /// or draining, starts again after a while.
    ///
    /// Fails with `NotLeader` unless this node leads.
    pub fn cancel_transfer(&self) -> impl Future<Output = Result<Option<NodeId>, Error>> + Send + use<> {
        let group = self.clone();
        async move {
            let (sender, waiting) = reply();
            group.put(InboxItem::CancelTransfer { slot: group.location.slot, reply: sender })?;
            node_reply(waiting).await.map(|to| to.is_some().then_some(to))
        }
    }

    /// Takes a snapshot on this node, whatever its role, and waits until it is durable. Returns the last
    /// index that it covers. If nothing was applied since the last snapshot, that one is reused. The log may
    /// then discard entries that it no longer needs.
    ///
    /// Fails with `SnapshotFailed` if the snapshot could not be written.
    pub fn snapshot(&self) -> impl Future<Output = Result<LogIndex, Error>> + Send + use<> {
        let group = self.clone();
        async move {
            let (sender, waiting) = reply();
            group.put(InboxItem::Snapshot { slot: group.location.slot, reply: sender })?;
            index_reply(waiting).await
        }
    }

    /// Starts a campaign on this node and waits until it leads. Meant for tests and repairs. Fails with
    /// `Timeout` if it is not elected; no node votes for it while a leader is in contact with a quorum.
    pub fn campaign(&self) -> impl Future<Output = Result<(), Error>> + Send + use<> {
        let group = self.clone();
        async move {
            let (sender, waiting) = reply();
            group.put(InboxItem::Campaign { slot: group.location.slot, reply: sender })?;
            waiting.await.ok_or(Error::Stopped)?
        }
    }

    fn put(&self, item: InboxItem) -> Result<(), Error> {
        let core =
            if self.node.registry.has_moves() { self.node.core_for(self.id) } else { self.location.core };
        self.node.inbox(core).put(item)
    }
}

impl fmt::Debug for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Group").field("id", &self.id).field("place", &self.location).finish()
    }
}
