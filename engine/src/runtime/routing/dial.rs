//! Opens a connection for forwarded requests to another node.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use logdrive_net::routing::dial::{DIAL_PATIENCE, Dial, Dialler};
use logdrive_net::settings::Settings;
use logdrive_shard::NodeId;

use crate::ids::CoreId;
use crate::runtime::cluster::handshake::{admit_peer, durable_end};
use crate::runtime::executor;
use crate::runtime::identity::authenticator::Authenticator;
use crate::runtime::identity::handshake_io::{HandshakeFailed, receive_greeting};
use crate::runtime::net::connection::Connection;
use crate::runtime::net::resolve::look_up;
use crate::runtime::net::tls::TlsMode;
use crate::runtime::shared::node::Node;
use crate::runtime::shared::peer::Peer;
use crate::runtime::task::core_task::CoreTask;
use crate::wire::Handshake;
use crate::wire::gossip::{Greeting, Introduction};

pub(super) struct PeerDialler {
    pub(super) task: Rc<CoreTask>,
    pub(super) authenticator: Arc<Authenticator>,
    pub(super) peer: Arc<Peer>,
}

impl Dialler for PeerDialler {
    fn node(&self) -> NodeId {
        self.peer.node
    }

    fn settings(&self) -> Settings {
        self.task.base.node.settings.runtime.for_calls()
    }

    fn dial(&self, failures: usize) -> Dial<'_> {
        Box::pin(connect(&self.task, &self.authenticator, &self.peer, failures))
    }

    fn election_timeout(&self) -> Duration {
        self.task.base.node.settings.core.shard.election_base
    }

    fn is_outdated(&self, connection: &Connection) -> bool {
        let needs_tls = connection.is_plain() && self.authenticator.tls_from(TlsMode::Dial).is_some();
        needs_tls || self.task.base.node.known_nodes.is_removed(self.peer.node)
    }
}

/// Dials a peer after `failures` failed dials in a row. Returns the connection and its frame version.
pub(super) async fn connect(
    task: &Rc<CoreTask>,
    authenticator: &Arc<Authenticator>,
    peer: &Peer,
    failures: usize,
) -> Result<(Connection, u16), HandshakeFailed> {
    let from = (task.base.id, durable_end(task));
    let (connection, greeting, core) = greet(&task.base.node, from, authenticator, peer, failures).await?;
    let version = admit_peer(task, authenticator, &connection, &greeting, Some((peer.node, core))).await?;
    Ok((connection, version))
}

/// Exchanges greetings in the name of a core, whose log has reached `end`. The caller checks the peer's. Also returns the dialled core.
pub(super) async fn greet(
    node: &Node,
    (from, end): (CoreId, u64),
    authenticator: &Authenticator,
    peer: &Peer,
    failures: usize,
) -> Result<(Connection, Greeting, CoreId), HandshakeFailed> {
    let (to, runtime) = (peer.node, &node.settings.runtime);
    let name = node.known_nodes.peer_address(to).unwrap_or_default();
    let addresses = look_up(&peer.addresses, name, DIAL_PATIENCE).await?;
    let address = addresses[failures % addresses.len()];
    let mut connection = Connection::new(
        executor::connect(address, runtime.connect_timeout).await?,
        runtime.socket_buffer_bytes,
    )?;
    authenticator.secure_dialled(&mut connection, to).await?;

    // Any core will do. This choice spreads the load, and between equal nodes it is usually the core that has the group.
    let core = CoreId(from.0 % peer.cores.load(Ordering::Relaxed).max(1));
    let mut hello = Vec::new();
    Handshake::Hello(authenticator.identity.hello(from, end, to, core)).encode(&mut hello);
    // An older build sees only the announcement, and answers with its versions.
    Introduction { forwards_requests: true, ..authenticator.identity.introduction(true) }
        .append_to(&mut hello);
    connection.write_all(hello).await?;
    let greeting = receive_greeting(&connection).await?;
    Ok((connection, greeting, core))
}
