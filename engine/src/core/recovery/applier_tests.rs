//! How recovered entries are batched for the state machine.

use super::*;
use crate::kv::{AnyCommand, KvMachine};

#[test]
fn short_entries_about_long_values_are_applied_a_few_at_once_when_the_log_is_read_back() {
    let (ids, mut machine) = ([GroupId(5)], KvMachine::new());
    machine.open(&ids);
    let mut applier = Applier::new(machine, Sessions::new(1), Moment(0), false);
    let mut payload = Vec::new();
    AnyCommand::GetDelete { key: b"k" }.encode(&mut payload);
    let entry = TailEntry { kind: EntryKind::Payload, payload: payload.into(), term: Term(1) };
    for index in 1..=100 {
        applier.push(&ids, 0, index, &entry);
        assert!(applier.entries.len() < 8, "{} entries wait for one call", applier.entries.len());
    }
    applier.flush(&ids);
    assert_eq!(applier.applied, 100);
}
