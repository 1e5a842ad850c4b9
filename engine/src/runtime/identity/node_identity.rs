//! This node's side of a handshake: what it says about itself, and what it knows and saves about its peers.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, OnceLock};

use logdrive_shard::NodeId;

use super::directory_writer::{ClusterState, SharedPeers, WriterRequest, merge_gossip};
use super::known_nodes::KnownNodes;
use crate::ids::{CoreId, PeerAddress};
use crate::node::{Identity, LEVEL_MAX, NodeError, Own, Remember, judge, may_replace, versions_at};
use crate::runtime::base::admin_error::{AddNodeError, RemoveNodeError};
use crate::runtime::executor::reply::{ReplyReceiver, reply};
use crate::wire::gossip::{Gossip, GossipNode, Greeting, Introduction, Lineage};
use crate::wire::history::Standing;
use crate::wire::{BootNames, Hello, Reject};

/// This node's identity and its records of other nodes, shared by the handshakes of all cores.
pub(crate) struct NodeIdentity {
    pub(super) identity: Identity,
    /// Each core's boot names and log ends. Set before the first handshake.
    pub(super) names: OnceLock<Vec<BootNames>>,
    /// The start has found replicas of dynamic groups, which a cluster of only joined nodes may have.
    pub(crate) has_groups: AtomicBool,
    pub(super) cores: u16,
    pub(super) known_nodes: Arc<KnownNodes>,
    pub(crate) peers: Arc<SharedPeers>,
    pub(super) known: Arc<ClusterState>,
    pub(super) requests: Sender<WriterRequest>,
}

/// The peer records could not be saved, so no peer can be accepted.
#[derive(Debug, thiserror::Error)]
#[error("cannot save the peers file")]
pub(crate) struct NotSaved;

/// Why a peer's gossip could not be applied.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LearnError {
    /// The disk failed.
    #[error("cannot save the cluster's level or node list")]
    NotSaved,
    /// A newer build raised the level.
    #[error(
        "the cluster is at level {level}, but this build supports levels up to {LEVEL_MAX}: run the same \
         version as the other nodes"
    )]
    LaterLevel { level: u16 },
}

impl NodeIdentity {
    /// Sets the boot names once all logs are open.
    pub(crate) fn begin(&self, names: Vec<BootNames>) {
        // Once, when the node starts.
        let _ = self.names.set(names);
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.identity.incarnation
    }

    /// See [`crate::node::NodeDirectory::log_base`].
    pub(crate) fn log_base(&self) -> u64 {
        self.known.log_base.load(Ordering::Acquire)
    }

    fn names(&self, core: CoreId) -> &BootNames {
        let names = self.names.get().and_then(|names| names.get(usize::from(core.0)));
        names.unwrap_or(&self.identity.names)
    }

    /// Builds the `Hello` from a local core to a peer core.
    pub(crate) fn hello(&self, core: CoreId, durable_end: u64, to_node: NodeId, to_core: CoreId) -> Hello {
        Hello {
            versions: versions_at(self.level()),
            cluster: self.identity.cluster,
            node: self.identity.node,
            core,
            cores: self.cores,
            incarnation: self.identity.incarnation,
            boot: self.identity.boot,
            names: *self.names(core),
            durable_end,
            to_node,
            to_core,
            remembered: self.peers.lock().remembered(to_node, to_core),
        }
    }

    /// Builds the introduction that follows a `Hello`.
    pub(crate) fn introduction(&self, is_announcement: bool) -> Introduction {
        let own = self.known_nodes.configured().into_iter().find(|node| node.node == self.identity.node);
        let (peer, client) = own.map_or_else(Default::default, |own| (own.peer, own.client));
        let list_version = self.known.saved_nodes().version();
        Introduction {
            level: self.level(),
            is_announcement,
            forwards_requests: false,
            is_new: self.is_new(),
            wants_echo_delay: true,
            list_version,
            peer,
            client,
            lineage: self.lineage(),
            cores_changes: self.known.cores_changes.get().cloned().unwrap_or_default(),
            history: Some(self.standing().claim(self.is_unconnected())),
            build: Some(self.peers.program.build.clone()),
        }
    }

    pub(crate) fn standing(&self) -> Standing {
        self.known.standing().clone()
    }

    /// See [`Standing::keeps`].
    pub(crate) fn keeps(&self, peer: NodeId, claim: &crate::wire::history::Claim) -> bool {
        self.known.standing().keeps(peer, claim)
    }

    /// Whether this node was created to join, and has never accepted a member.
    pub(crate) fn is_unconnected(&self) -> bool {
        let knows_only_joiners =
            self.known.standing().knows_only_joiners && !self.has_groups.load(Ordering::Acquire);
        self.lineage() == Lineage::Joined
            && (self.peers.lock().is_empty() || knows_only_joiners)
            && !self.known.was_copy.load(Ordering::Acquire)
    }

    /// Durably replaces the standing with what `change` makes of it, if anything.
    pub(crate) async fn change_standing(
        &self,
        change: impl FnOnce(&Standing) -> Option<Standing> + Send + 'static,
    ) -> Result<(), String> {
        let (sender, saved) = reply();
        // If the writer has stopped, there is no reply.
        let _ = self.requests.send(WriterRequest::Stand(Box::new(change), sender));
        saved.await.ok_or("the node is stopping")?.map_err(|error| error.to_string())
    }

    /// Has the agreement on the program saved, whether or not the caller waits.
    pub(crate) fn save_agreement(&self) -> ReplyReceiver<Result<(), NodeError>> {
        let (sender, saved) = reply();
        // If the writer has stopped, there is no reply.
        let _ = self.requests.send(WriterRequest::SaveAgreement(sender));
        saved
    }

    /// Whether this node has met another data directory under that id.
    pub(crate) fn knows_another(&self, node: NodeId, incarnation: u64) -> bool {
        ![0, incarnation].contains(&self.peers.lock().remembered(node, CoreId(0)).incarnation)
    }

    pub(crate) fn lineage(&self) -> Lineage {
        match self.known.restore.get() {
            Some(fingerprint) => Lineage::Restored(*fingerprint),
            None if self.known.saved_nodes().roster.founders.is_empty() => Lineage::Joined,
            None => Lineage::Founded,
        }
    }

    /// Whether this node is a founder that has never connected to a peer.
    pub(crate) fn is_new(&self) -> bool {
        !self.known.saved_nodes().roster.founders.is_empty() && self.peers.lock().is_empty()
    }

    /// How many of the `configured` groups have their leaders spread over the cores. A new founder expects the highest level, so that
    /// the first elections already choose the leaders that stay.
    pub(crate) fn spread_groups(&self, configured: u64) -> u64 {
        if self.level() >= crate::levels::LEADER_SPREAD || self.is_new() { configured } else { 0 }
    }

    /// The feature level stored in the directory.
    pub(crate) fn level(&self) -> u16 {
        self.known.level.load(Ordering::Acquire)
    }

    /// Builds gossip that lists all known and removed nodes.
    pub(crate) fn to_gossip(&self) -> Gossip {
        let configured = self.known_nodes.configured();
        let saved_nodes = self.known.saved_nodes();
        Gossip {
            bulletin: None,
            agreement: None,
            level: self.level(),
            nodes: saved_nodes.to_gossip(&configured),
            removed: saved_nodes.removed().iter().copied().collect(),
        }
    }

    /// Turns the addresses that a peer gives for itself into gossip. An added node may have moved since `node add` recorded it.
    ///
    /// Its peers may have to use another route than the one that it knows, so its peer address counts only if we have just reached
    /// it there, or our configuration agrees. An announcement means that our dials do not arrive: they then try the other address.
    pub(crate) fn on_introduction(
        &self,
        own: PeerAddress,
        was_dialled: bool,
        is_announcement: bool,
    ) -> GossipNode {
        let configured = self.known_nodes.configured().into_iter().find(|known| known.node == own.node);
        let is_used = self.known_nodes.peer_address(own.node).is_some_and(|used| used == own.peer);
        let is_confirmed =
            is_used && (was_dialled || configured.as_ref().is_some_and(|known| known.peer == own.peer));
        let saved_nodes = self.known.saved_nodes().clone();
        let recorded = saved_nodes.roster.added.iter().find(|known| known.node == own.node);
        if let Some(recorded) =
            recorded.filter(|it| is_announcement && configured.is_none() && may_replace(&it.peer, &own.peer))
        {
            self.known_nodes.try_peer_address(own.node, if is_used { &recorded.peer } else { &own.peer });
        }
        saved_nodes.correction(own, is_confirmed)
    }

    /// Saves a peer's gossip and updates the known nodes. Returns true if anything was new.
    pub(crate) async fn learn(&self, by: NodeId, mut gossip: Gossip) -> Result<bool, LearnError> {
        if gossip.level > LEVEL_MAX {
            return Err(LearnError::LaterLevel { level: gossip.level });
        }
        let configured = self.known_nodes.configured();
        let is_configured =
            |node: &GossipNode| configured.iter().any(|known| known.node == node.address.node);
        gossip.nodes.retain(|node| node.version > 0 || !is_configured(node));
        // A node never removes itself. It learns of its removal when peers refuse its handshakes.
        gossip.removed.retain(|node| *node != self.identity.node);
        let is_new =
            gossip.level > self.level() || merge_gossip(&mut self.known.saved_nodes().clone(), by, &gossip);
        if is_new {
            let (sender, saved) = reply();
            self.requests.send(WriterRequest::Learn(by, gossip, sender)).map_err(|_| LearnError::NotSaved)?;
            if saved.await != Some(true) {
                return Err(LearnError::NotSaved);
            }
            self.known_nodes.merge(&self.known.saved_nodes());
        }
        Ok(is_new)
    }

    /// Durably records an added node.
    pub(crate) async fn add_node(&self, node: PeerAddress) -> Result<(), AddNodeError> {
        let (sender, saved) = reply();
        self.requests.send(WriterRequest::AddNode(node, sender)).map_err(|_| AddNodeError::NotSaved)?;
        saved.await.unwrap_or(Err(AddNodeError::NotSaved))
    }

    /// Durably records a removal and updates the known nodes.
    pub(crate) async fn remove_node(&self, node: NodeId) -> Result<(), RemoveNodeError> {
        let (sender, saved) = reply();
        self.requests.send(WriterRequest::RemoveNode(node, sender)).map_err(|_| RemoveNodeError::NotSaved)?;
        saved.await.unwrap_or(Err(RemoveNodeError::NotSaved))?;
        self.known_nodes.merge(&self.known.saved_nodes());
        Ok(())
    }

    /// Durably records that the groups of a copied directory are recovered.
    pub(crate) async fn end_copy(&self) -> Result<(), String> {
        let (sender, saved) = reply();
        // If the writer has stopped, there is no reply.
        let _ = self.requests.send(WriterRequest::EndCopy(sender));
        saved.await.ok_or("the node is stopping")?.map_err(|error| error.to_string())
    }

    /// Checks a peer's greeting and returns the negotiated frame version.
    ///
    /// An unknown node is accepted if its node list is at least as new as ours. Only members receive the
    /// list, and ours may predate that node's addition.
    pub(crate) fn judge(
        &self,
        greeting: &Greeting,
        durable_end: u64,
        dialled: Option<(NodeId, CoreId)>,
    ) -> Result<u16, Reject> {
        let Greeting { hello, introduction } = greeting;
        if hello.cluster == self.identity.cluster && self.known_nodes.is_removed(hello.node) {
            return Err(Reject::Removed { node: hello.node });
        }
        let lineage = introduction.as_ref().map_or(Lineage::Joined, |introduction| introduction.lineage);
        if hello.cluster == self.identity.cluster && self.lineage().conflicts_with(lineage) {
            return Err(Reject::OtherRestore { node: hello.node });
        }
        let mut members = self.known_nodes.ids();
        let own_list = self.known.saved_nodes().version().max(1);
        if introduction.as_ref().is_some_and(|introduction| introduction.list_version >= own_list) {
            members.push(hello.node);
        }
        let own = Own {
            cluster: self.identity.cluster,
            node: self.identity.node,
            incarnation: self.identity.incarnation,
            boot: self.identity.boot,
            names: self.names(hello.to_core),
            cores: self.cores,
            durable_end,
            members: &members,
            dialled,
        };
        let peers = self.peers.lock();
        judge(&own, &peers, hello)?;
        peers.check_old_logs(hello.node, introduction.as_ref().map_or(&[], |it| &it.cores_changes))?;
        if !peers.has_room_for(hello.node) {
            return Err(Reject::UnknownNode { node: hello.node });
        }
        drop(peers);
        if let Some(theirs) = greeting.build() {
            let is_founding = self.is_new() || introduction.as_ref().is_some_and(|it| it.is_new);
            self.peers.program.judge(hello.node, theirs, is_founding)?;
        }
        let ours = versions_at(self.level());
        ours.highest_common(hello.versions).ok_or(Reject::VersionMismatch {
            ours_min: ours.min,
            ours_max: ours.max,
            theirs_min: hello.versions.min,
            theirs_max: hello.versions.max,
        })
    }

    /// Records an admitted peer, and waits for the save if the handshake depends on it.
    pub(crate) async fn remember(&self, hello: &Hello) -> Result<(), NotSaved> {
        {
            let mut memory = self.peers.lock();
            match memory.remember(hello) {
                Remember::Unchanged => {}
                Remember::Later => self.peers.changed.store(true, Ordering::Release),
                Remember::Now => {
                    self.peers.urgent.fetch_add(1, Ordering::AcqRel);
                }
            }
        }
        // Another core's handshake may have made the change and still be waiting for the save. Wait for it
        // too.
        let urgent = self.peers.urgent.load(Ordering::Acquire);
        if self.peers.urgent_saved.load(Ordering::Acquire) >= urgent {
            return Ok(());
        }
        let (sender, saved) = reply();
        self.requests.send(WriterRequest::Save(sender)).map_err(|_| NotSaved)?;
        if saved.await == Some(true) { Ok(()) } else { Err(NotSaved) }
    }

    /// Remembers how far a peer's log was durable in one of its boots.
    pub(crate) fn remember_end(&self, node: NodeId, core: CoreId, boot: u64, durable_end: u64) {
        let change = self.peers.lock().remember_end(node, core, boot, durable_end);
        if change != Remember::Unchanged {
            self.peers.changed.store(true, Ordering::Release);
            self.peers.save_times_soon();
        }
    }
}
