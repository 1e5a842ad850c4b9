//! Sorting by group keeps every order that recovery depends on.

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug, PartialEq)]
enum Call {
    Entry(StreamId, EntryHeader, Vec<u8>),
    State(StreamId, Vec<u8>),
    Compacted(StreamId, u64),
    Damaged(StreamId, u64, u64),
    Repaired(StreamId, EntryHeader, Vec<u8>),
    UnknownLostHere,
    StateInDoubt(StreamId),
    StreamsUnknown,
}

impl Call {
    /// The group of a record that may be moved.
    fn group(&self) -> Option<u64> {
        let (Call::Entry(stream, ..) | Call::State(stream, _) | Call::Compacted(stream, _)) = self else {
            return None;
        };
        Some(generation_of(*stream).0.0)
    }

    fn make(&self, to: &mut dyn Recovery) {
        match self.clone() {
            Call::Entry(stream, header, payload) => to.entry(stream, header, &payload),
            Call::State(stream, state) => to.state(stream, &state),
            Call::Compacted(stream, index) => to.compacted(stream, index),
            Call::Damaged(stream, first, last) => to.damaged(stream, first, last),
            Call::Repaired(stream, header, payload) => to.repaired(stream, header, &payload),
            Call::UnknownLostHere => to.unknown_lost_here(),
            Call::StateInDoubt(stream) => to.state_in_doubt(stream),
            Call::StreamsUnknown => to.streams_unknown(),
        }
    }
}

#[derive(Default)]
struct Calls(Vec<Call>);

impl Recovery for Calls {
    fn entry(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        self.0.push(Call::Entry(stream, header, payload.to_vec()));
    }
    fn state(&mut self, stream: StreamId, state: &[u8]) {
        self.0.push(Call::State(stream, state.to_vec()));
    }
    fn compacted(&mut self, stream: StreamId, index: u64) {
        self.0.push(Call::Compacted(stream, index));
    }
    fn damaged(&mut self, stream: StreamId, first: u64, last: u64) {
        self.0.push(Call::Damaged(stream, first, last));
    }
    fn repaired(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        self.0.push(Call::Repaired(stream, header, payload.to_vec()));
    }
    fn unknown_lost_here(&mut self) {
        self.0.push(Call::UnknownLostHere);
    }
    fn state_in_doubt(&mut self, stream: StreamId) {
        self.0.push(Call::StateInDoubt(stream));
    }
    fn streams_unknown(&mut self) {
        self.0.push(Call::StreamsUnknown);
    }
}

fn passed_on(calls: &[Call], window_bytes: usize) -> Vec<Call> {
    let mut received = Calls::default();
    let mut by_group = ByGroup::new(&mut received, window_bytes);
    for call in calls {
        call.make(&mut by_group);
        assert!(by_group.records.len() <= window_bytes);
    }
    by_group.flush();
    received.0
}

/// Sorts the records between the reports of damage, keeping each group's order.
fn sorted(mut calls: Vec<Call>) -> Vec<Call> {
    calls.split_mut(|call| call.group().is_none()).for_each(|run| run.sort_by_key(Call::group));
    calls
}

fn call() -> impl Strategy<Value = Call> {
    let group = prop_oneof![0..3_u64, Just(u64::from(u32::MAX))];
    let parts = (0..40, group, 0..3_u64, any::<[u64; 3]>(), prop::collection::vec(any::<u8>(), 0..200));
    parts.prop_map(|(kind, group, generation, [index, tag, note], payload)| {
        let (stream, header) = (StreamId(generation << 47 | group), EntryHeader { index, tag, note });
        match kind {
            0 => Call::Damaged(stream, index, tag),
            1 => Call::Repaired(stream, header, payload),
            2 => Call::UnknownLostHere,
            3 => Call::StateInDoubt(stream),
            4 => Call::StreamsUnknown,
            5..10 => Call::Compacted(stream, index),
            10..15 => Call::State(stream, payload),
            _ => Call::Entry(stream, header, payload),
        }
    })
}

#[test]
fn window_stays_small_on_a_core_with_few_groups() {
    assert_eq!([1, 64, 256, usize::MAX].map(window_bytes), [2 << 20, 2 << 20, 8 << 20, WINDOW_BYTES]);
}

proptest! {
    #[test]
    fn grouping_records_never_reorders_across_damage_report(
        calls in prop::collection::vec(call(), 0..80),
        small_window in 0..1_000_usize,
    ) {
        let expected = sorted(calls.clone());
        prop_assert_eq!(&passed_on(&calls, WINDOW_BYTES), &expected);
        prop_assert_eq!(&sorted(passed_on(&calls, small_window)), &expected);
    }
}
