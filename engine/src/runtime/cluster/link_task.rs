//! The task that runs a link: it reads frames, finishes blocked writes and detects silence.

use std::io;
use std::time::Duration;

use logdrive_shard::Moment;

use super::gossip;
use crate::core::Event;
use crate::runtime::executor::clock;
use crate::runtime::executor::notify::yield_once;
use crate::runtime::identity::authenticator::Connector;
use crate::runtime::identity::node_identity::LearnError;
use crate::runtime::net::links::Link;
use crate::runtime::net::read_buffer::{InvalidMessage, Message, ReadBuffer};
use crate::runtime::net::retransmit::shorten_timeout;
use crate::runtime::task::core_task::CoreTask;

/// Runs a link until its connection ends.
pub(crate) async fn run_link(task: &CoreTask, connector: &Connector, link: &Link) -> LinkEnd {
    let run = futures_lite::future::or(read_link(task, connector, link), write_link(task, link));
    let election_base = task.base.node.settings.core.shard.election_base;
    shorten_timeout(std::os::fd::AsFd::as_fd(&link.connection.socket), election_base);
    let silence = election_base.max(SILENCE_MIN);
    futures_lite::future::or(run, watch_silence(task, link, silence)).await
}

/// How often per timeout a connection is checked. A pause of this process counts as two checks at most.
const SILENCE_CHECKS: u32 = 4;

/// The shortest silence that ends a connection.
const SILENCE_MIN: Duration = Duration::from_millis(500);

/// Ends a connection that has been silent for an election timeout, although the peer sends pulses
/// continuously. After an outage, TCP's backoff can last as long as the outage did, up to minutes. A new
/// connection works immediately.
async fn watch_silence(task: &CoreTask, link: &Link, silence: Duration) -> LinkEnd {
    let (period, mut before, mut silent) = (silence / SILENCE_CHECKS, 0, Duration::ZERO);
    let grace = || task.with_core(|core| core.link_grace(link.id)).unwrap_or_default();
    // A check can come slightly early, and then the next one would be late by a whole period.
    while silent + period / 2 < silence + grace() {
        let began = clock::now();
        task.base.coarse_timers.tick(period).await;
        // Count bytes rather than pulses: a large frame takes a while on a slow link.
        let received = link.connection.received_bytes();
        let is_silent = received == before && link.is_listening.get();
        silent = if is_silent { silent + clock::now().since(began).min(2 * period) } else { Duration::ZERO };
        before = received;
    }
    LinkEnd::Silent { silence: silence + grace() }
}

/// Finishes writes that did not fit into the socket at once.
async fn write_link(task: &CoreTask, link: &Link) -> LinkEnd {
    loop {
        link.write_wanted.notified().await;
        if !link.blocked.get() {
            continue;
        }
        if let Err(error) = link.send_rest().await {
            return LinkEnd::Io(error);
        }
        link.blocked.set(false);
        // The next turn sends the messages that accumulated meanwhile.
        task.base.turn.notify();
    }
}

/// Why a link ended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkEnd {
    #[error("the peer closed the connection")]
    Closed,
    #[error("the two nodes share no group")]
    Unused { since: Moment },
    #[error("the peer reads too slowly: too many messages about groups were waiting for it")]
    Overrun,
    #[error("the connection is unencrypted, and TLS is now required")]
    TlsRequired,
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    #[error("nothing received for {} ms", silence.as_millis())]
    Silent { silence: Duration },
    #[error("the peer sent invalid data: {0}")]
    InvalidMessage(#[from] InvalidMessage),
    #[error("{0}")]
    NotLearned(#[from] LearnError),
}

/// Reads frames and gives them to the core, until the connection ends.
async fn read_link(task: &CoreTask, connector: &Connector, link: &Link) -> LinkEnd {
    let mut buffer = ReadBuffer::new();
    let mut without_pause = 0;
    loop {
        task.admitted().await;
        link.is_listening.set(true);
        let read = link.connection.read(buffer.free()).await;
        link.is_listening.set(false);
        let read = match read {
            Ok(0) => return LinkEnd::Closed,
            Ok(read) => read,
            Err(error) => return LinkEnd::Io(error),
        };
        if link.closed.get() {
            return LinkEnd::Closed;
        }
        buffer.filled(read);
        loop {
            let gossip = match buffer.message(link.version) {
                Ok(Some(Message::Frame(bytes))) => {
                    if let Err(error) = task.input(Event::Frame { link: link.id, bytes }) {
                        return LinkEnd::InvalidMessage(error.into());
                    }
                    continue;
                }
                Ok(Some(Message::Gossip(gossip))) => gossip,
                Ok(None) => break,
                Err(error) => return LinkEnd::InvalidMessage(error),
            };
            // Finish this first: later frames may need the announced level.
            if let Err(error) = gossip::learn(task, connector, link.peer.0, gossip).await {
                return LinkEnd::NotLearned(error);
            }
        }
        // A sender faster than this core must not keep the turn from running.
        without_pause += read;
        if without_pause >= READ_AT_ONCE {
            without_pause = 0;
            yield_once().await;
        }
    }
}

/// Bytes read from one link before others get their turn.
const READ_AT_ONCE: usize = 1 << 20;
