//! Tests of the frontend's ordering, parking, limits and errors, against a fake engine.

mod blocking;
mod blocking_races;
mod blocking_streams;
mod growth;
mod limits;
mod memory;
mod ordering;
mod properties;
mod pubsub;
mod splits;
mod streams;

use std::time::Duration;

use logdrive::api::{Busy, Error, ReadPolicy};
use logdrive_port::limits::Limits;
use logdrive_port::net::socket::Presence;
use logdrive_shard::{GroupId, NodeId};

use crate::connection::request_order::QUEUES;
use crate::fake::{BUSY, Fixture, GROUPS, NOBODY};
use crate::slots::{SlotMap, slot_of};

fn fixture() -> (Fixture, u32) {
    let mut fixture = Fixture::new(Limits::default());
    let key = fixture.connect();
    (fixture, key)
}

fn group_of(key: &str) -> GroupId {
    SlotMap::new(GROUPS).unwrap().group_of(slot_of(key.as_bytes()))
}

/// The `n`th key name of a group.
fn key_of(group: GroupId, n: usize) -> String {
    (0..).map(|i| format!("k{i}")).filter(|key| group_of(key) == group).nth(n).unwrap()
}
