//! The state of publish and subscribe. No message enters a log.
//!
//! A publisher's core puts a message into the inbox of each core that may have subscribers, and sends it to every other node, which
//! does the same. Each core takes its inbox in order and in slices. Changes of subscriptions queue behind the messages, so a
//! subscriber gets exactly the messages that reached its node while it was subscribed.
//!
//! - `publication`: a message, and the names that clients subscribe to.
//! - `hub`: what the cores of a node share. `inbox`: one core's queue.
//! - `local`: one core's subscribers, and its share of work. `subscriber`: one connection's subscriptions.
//!
//! `commands::pubsub` has the commands, `connection::{publisher, subscriber}` carry them out, and `frontend::delivery` runs the slices.

mod hub;
mod inbox;
mod local;
mod publication;
mod subscriber;

pub(crate) use hub::{Hub, SUBSCRIPTION_BYTES, Table};
pub(crate) use inbox::{ConnectionRef, Item};
pub(crate) use local::{CHANGE_WORK, Deliveries, LocalChannels, SLICE_WORK};
pub(crate) use publication::{Kind, Publication, Topic, match_work, matches};
pub(crate) use subscriber::{Action, Change, Subscriber};

/// The topic of the [messages between nodes](logdrive::runtime::CoreClient::send_message) that carry publications.
pub(crate) const PEER_TOPIC: u32 = 1 << 31;
