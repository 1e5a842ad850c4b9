//! Passes a client's connection on to a node that the client cannot reach.
//!
//! Each gets a connection of its own to that node's peer address, so its deadlines, cancellations, share and backpressure are those of a
//! direct one. The relay checks the client's rights. It keeps nothing for a request and repeats none, and the other node forwards none.

use std::cell::Cell;
use std::io;

use futures_lite::FutureExt;
use logdrive_shard::NodeId;
use rustix::net::{Shutdown, shutdown};

use super::channel::{Duplex, Ended, Outbox, read_from};
use super::incoming::{FULL_PAUSE, LINGER_MAX, Origin};
use crate::api::Error;
use crate::runtime::executor::sleep;
use crate::runtime::identity::handshake_io::{HandshakeFailed, within};
use crate::runtime::net::connection::Connection;
use crate::runtime::task::context::TaskContext;
use crate::wire::requests::{Message, VERSION_WITH_CANCELS, VERSION_WITH_CLIENTS};

pub(super) struct Relay {
    peer: Connection,
    /// The frame version of that connection.
    pub(super) version: u16,
    pub(super) to_client: Outbox,
    to_peer: Outbox,
    /// The incomplete request, and the incomplete answer.
    unread_bytes: [Cell<usize>; 2],
}

impl Relay {
    pub(super) async fn dial(base: &TaskContext, to: NodeId) -> Result<Relay, HandshakeFailed> {
        let dialler = base.router.borrow().upgrade().and_then(|router| router.dialler(to).ok());
        let dialler = dialler.ok_or_else(|| io::Error::other("it is not in the cluster"))?;
        // A name may have an address of each family.
        let dial = async {
            match dialler.dial(0).await {
                Err(HandshakeFailed::Io(_)) => dialler.dial(1).await,
                result => result,
            }
        };
        let (peer, version) = within(dialler.settings().handshake_timeout, dial).await?;
        if version < VERSION_WITH_CLIENTS {
            return Err(io::Error::other("its build is too old for clients").into());
        }
        let (to_client, to_peer, unread_bytes) = Default::default();
        Ok(Relay { peer, version, to_client, to_peer, unread_bytes })
    }

    pub(super) async fn run(&self, stream: &dyn Duplex, client: &dyn Origin) -> Ended {
        let on_unread = |side: usize, bytes| {
            self.unread_bytes[side].set(bytes);
            self.report_memory(client)
        };
        let requests = async {
            let pass = async |message, payload: &[u8]| self.pass_request(client, message, payload).await;
            let Err(error) = read_from(stream, |bytes| on_unread(0, bytes), pass)
                .or(self.to_peer.write_to(&self.peer, drop))
                .await;
            // The other node still answers what it has taken. This fails only if it has gone.
            if matches!(&error, HandshakeFailed::Io(error) if error.kind() != io::ErrorKind::InvalidData) {
                let _ = shutdown(self.peer.fd(), Shutdown::Write);
                sleep(LINGER_MAX).await;
            }
            Err(error)
        };
        let answers = async {
            let pass = async |message, data: &[u8]| {
                pause_while(|| self.to_client.is_full()).await;
                self.to_client.push(&message, data);
                Ok(())
            };
            let Err(error) = read_from(&self.peer, |bytes| on_unread(1, bytes), pass).await;
            pause_while(|| self.to_client.held_bytes() > 0).or(sleep(LINGER_MAX)).await;
            Err(error)
        };
        requests.or(answers).or(self.to_client.write_to(stream, drop)).await
    }

    pub(super) fn report_memory(&self, client: &dyn Origin) -> Result<(), HandshakeFailed> {
        let [request, answer] = self.unread_bytes.each_ref().map(Cell::get);
        client.on_held(request, self.to_peer.held_bytes(), self.to_client.held_bytes() + answer)
    }

    async fn pass_request(
        &self,
        client: &dyn Origin,
        mut message: Message,
        payload: &[u8],
    ) -> Result<(), HandshakeFailed> {
        pause_while(|| self.to_peer.is_full() || self.to_client.is_full()).await;
        match &mut message {
            Message::Request { id, group, action, .. } => match client.admit(*group, action, payload) {
                true => self.to_peer.push(&message, payload),
                false => self.to_client.push_answer(*id, Err(Error::Denied)),
            },
            Message::Failure { .. } if self.version >= VERSION_WITH_CANCELS => {
                self.to_peer.push(&message, &[])
            }
            _ => return Err(HandshakeFailed::Unexpected),
        }
        Ok(())
    }
}

async fn pause_while(is_blocked: impl Fn() -> bool) {
    while is_blocked() {
        sleep(FULL_PAUSE).await;
    }
}
