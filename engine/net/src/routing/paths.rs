//! How a client that is no node reaches each node, and its cores.
//!
//! It dials the address that the cluster lists. If that fails, it looks for a *detour*: another address, whose node relays to the wanted
//! one or is it. Either way the router gets a connection to that node. Searches run beside the dials, and so never delay a failover.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::FutureExt;
use logdrive_shard::{GroupId, NodeId};

use super::dial::{DIAL_PATIENCE, Dial, Dialler};
use super::remote::{Cluster, Goal};
use crate::connection::Connection;
use crate::executor::{self, clock, sleep};
use crate::handshake::{HandshakeFailed, within};
use crate::ids::CoreId;
use crate::settings::Settings;
use crate::wire::requests::{GroupCores, Message, Target};

/// How long a dial may take before the search for another path begins, and the mean pause between searches.
const SEARCH_PAUSE: Duration = Duration::from_secs(1);
/// A search that takes longer has met a silent address.
const SEARCH_MAX: Duration = Duration::from_secs(5);
/// Searches for a node that stays away back off to one in this many pauses. One that answered at its listed address will probably
/// return there; any other may need a search within a call's timeout.
const BACKOFF_MAX: u64 = 4;
const DIRECT_BACKOFF_MAX: u64 = 16;
/// How many dials one search makes.
const RELAYS_TRIED: usize = 2;
/// The pause after a connection to a core has ended, or was refused.
const CORE_PAUSE: Duration = Duration::from_secs(5);
/// The most groups of one node whose core is remembered.
const GROUPS_MAX: usize = 1 << 14;

pub(super) struct Paths {
    pub(super) cluster: Arc<Cluster>,
    nodes: RefCell<BTreeMap<NodeId, Rc<Path>>>,
}

/// The path to one node.
struct Path {
    cluster: Arc<Cluster>,
    node: NodeId,
    listed: String,
    detour: RefCell<Option<String>>,
    /// The connection with which a search has found the detour, for the next dial.
    spare: Cell<Option<(Connection, u16)>>,
    /// Whether a dial has succeeded since the latest search began.
    is_found: Cell<bool>,
    is_searching: Cell<bool>,
    backoff: RefCell<Backoff>,
    cores: RefCell<BTreeMap<GroupId, CoreId>>,
}

/// Thins out the searches for a detour, since each costs other nodes a login. A dial that succeeds resets it.
#[derive(Default)]
struct Backoff {
    turns: u64,
    was_direct: bool,
}

impl Backoff {
    /// Returns whether to search this time.
    fn take_turn(&mut self) -> bool {
        self.turns += 1;
        let period = if self.was_direct { DIRECT_BACKOFF_MAX } else { BACKOFF_MAX };
        self.turns < BACKOFF_MAX || self.turns.is_power_of_two() || self.turns.is_multiple_of(period)
    }
}

impl Paths {
    pub(super) fn new(cluster: Arc<Cluster>) -> Paths {
        Paths { cluster, nodes: RefCell::default() }
    }

    /// The core on which `node` wants the requests for `group`, if it has said so.
    pub(super) fn core(&self, node: NodeId, group: GroupId) -> Option<CoreId> {
        self.nodes.borrow().get(&node)?.cores.borrow().get(&group).copied()
    }

    pub(super) fn dialler(&self, node: NodeId, core: Option<CoreId>) -> Option<Box<dyn Dialler>> {
        let (listed, mut nodes) = (self.cluster.address(node)?, self.nodes.borrow_mut());
        if nodes.get(&node).is_none_or(|path| path.listed != listed) {
            let (cluster, (detour, spare, is_found, is_searching, backoff, cores)) =
                (self.cluster.clone(), Default::default());
            nodes.insert(
                node,
                Rc::new(Path {
                    cluster,
                    node,
                    listed,
                    detour,
                    spare,
                    is_found,
                    is_searching,
                    backoff,
                    cores,
                }),
            );
        }
        let path = nodes.get(&node)?.clone();
        let detour = path.detour.borrow().clone();
        Some(Box::new(ClientDialler { path, core, detour }))
    }
}

impl Path {
    /// Runs `search` unless one runs, or has just ended.
    fn search(self: &Rc<Path>, search: impl AsyncFnOnce(&Path) + 'static) {
        if self.is_searching.replace(true) {
            return;
        }
        let path = self.clone();
        executor::current().spawn(async move {
            search(&path).or(sleep(SEARCH_MAX)).await;
            // Searches that keep in step could always get the same node from a load balancer.
            let eighths = 4 + RandomState::new().hash_one(()) as u32 % 8;
            sleep(SEARCH_PAUSE * eighths / 8).await;
            path.spare.take();
            path.is_searching.set(false);
        });
    }

    async fn find_detour(&self) {
        if !self.backoff.borrow_mut().take_turn() {
            return;
        }
        self.is_found.set(false);
        let (relays, order) = (self.cluster.relays(), RandomState::new());
        let unasked =
            self.cluster.seeds().iter().filter(|seed| !relays.contains(seed) && **seed != self.listed);
        let seed = unasked.min_by_key(|address| order.hash_one(address));
        // A load balancer may choose another node the second time.
        let relays = Vec::from_iter(relays.iter().cycle().take(RELAYS_TRIED).cloned());
        let find = async {
            let goal = Goal::Target(Target { node: self.node, core: None });
            Ok(self.cluster.find(&relays, goal).await)
        };
        match (within(SEARCH_MAX / 2, find).await, seed) {
            _ if self.is_found.get() => {}
            (Ok(Some((address, dialled))), _) => {
                self.detour.replace(Some(address.clone()));
                self.spare.set(Some(dialled));
            }
            // It may relay for the next search.
            (_, Some(seed)) => _ = self.cluster.log_in(seed, Goal::Any, 0).await,
            _ => {}
        }
    }

    async fn try_listed(&self) {
        if self.cluster.log_in(&self.listed, Goal::Node(self.node), 0).await.is_ok() {
            self.detour.take();
        } else {
            self.cluster.on_detour(&self.listed);
            sleep(SEARCH_PAUSE).await;
        }
    }
}

struct ClientDialler {
    path: Rc<Path>,
    core: Option<CoreId>,
    detour: Option<String>,
}

impl ClientDialler {
    async fn log_in(&self, failures: usize) -> Result<(Connection, u16), HandshakeFailed> {
        let Path { cluster, node, listed, .. } = &*self.path;
        let goal = match (&self.detour, self.core) {
            (None, None) => Goal::Node(*node),
            (_, core) => Goal::Target(Target { node: *node, core }),
        };
        let login = cluster.log_in(self.detour.as_ref().unwrap_or(listed), goal, failures);
        if self.core.is_some() {
            return login.await.inspect_err(|_| self.path.cores.borrow_mut().clear());
        }
        let result = match self.detour.as_ref().and_then(|_| self.path.spare.take()) {
            Some(dialled) => Ok(dialled),
            None => login.or(self.await_other_path()).await,
        };
        if result.is_ok() {
            self.path.is_found.set(true);
            self.path.backoff.replace(Backoff { turns: 0, was_direct: self.detour.is_none() });
            self.path.detour.replace(self.detour.clone());
            cluster.on_detour(listed);
        } else if self.is_current() {
            self.path.detour.take();
            self.path.search(async |path| path.find_detour().await);
        }
        result
    }

    /// Ends a dial that meets silence.
    async fn await_other_path<T>(&self) -> Result<T, HandshakeFailed> {
        let began = clock::now();
        sleep(SEARCH_PAUSE).await;
        // The listed address may work again.
        while self.is_current() && (self.detour.is_none() || clock::now().since(began) < SEARCH_MAX) {
            self.path.search(async |path| path.find_detour().await);
            sleep(DIAL_PATIENCE).await;
        }
        Err(HandshakeFailed::TimedOut)
    }

    fn is_current(&self) -> bool {
        *self.path.detour.borrow() == self.detour
    }
}

impl Dialler for ClientDialler {
    fn node(&self) -> NodeId {
        self.path.node
    }

    fn settings(&self) -> Settings {
        let settings = self.path.cluster.settings;
        self.core.map_or(settings, |_| Settings {
            dial_backoff_min: CORE_PAUSE,
            dial_backoff_max: CORE_PAUSE,
            ..settings
        })
    }

    fn dial(&self, failures: usize) -> Dial<'_> {
        Box::pin(self.log_in(failures))
    }

    fn election_timeout(&self) -> Duration {
        self.path.cluster.election_timeout()
    }

    fn is_outdated(&self, _: &Connection) -> bool {
        let path = &self.path;
        // The listed address itself is a detour if it is a load balancer's.
        if self.is_current() && self.detour.as_ref().is_some_and(|detour| *detour != path.listed) {
            path.search(async |path| path.try_listed().await);
        }
        !self.is_current() || path.cluster.address(path.node).is_none_or(|listed| listed != path.listed)
    }

    fn on_message(&self, message: &Message, data: &[u8]) -> Result<(), HandshakeFailed> {
        if let Message::Welcome { welcome } = message {
            return Ok(self.path.cluster.learn(welcome)?);
        }
        let mut cores = self.path.cores.borrow_mut();
        if cores.len() >= GROUPS_MAX {
            cores.clear();
        }
        cores.extend(GroupCores::decode(message, data).ok_or(HandshakeFailed::Unexpected)?.0);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn searches_for_a_dead_node_become_rare_but_go_on() {
        let searches = |was_direct, turns: u64| {
            let mut backoff = Backoff { turns: 0, was_direct };
            Vec::from_iter((1..=turns).filter(|_| backoff.take_turn()))
        };
        assert_eq!(searches(true, 50), [1, 2, 3, 4, 8, 16, 32, 48]);
        assert_eq!(searches(false, 20), [1, 2, 3, 4, 8, 12, 16, 20]);
    }
}
