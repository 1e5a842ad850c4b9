//! How recovered entries are batched for the state machine.

use super::*;
use crate::api::BadSnapshot;

/// A machine without state, for which every entry is costly.
struct Costly;

impl StateMachine for Costly {
    type View = ();
    type Loading = ();

    fn open(&mut self, _: &[GroupId]) {}
    fn forget(&mut self, _: u32) {}
    fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        entries.iter().for_each(|_| replies.push(&[]));
    }
    fn costly(&self) -> Option<fn(&[u8]) -> bool> {
        Some(|_| true)
    }
    fn query(&self, _: u32, _: &[u8], _: &mut Vec<u8>) {}
    fn digest(&self, _: u32) -> u64 {
        0
    }
    fn freeze(&mut self, _: u32) {}
    fn write_view(&self, _: &mut (), _: usize, _: &mut Vec<u8>) -> bool {
        true
    }
    fn release(&mut self, _: ()) {}
    fn begin_load(&mut self, _: u32) {}
    fn load_part(&mut self, _: &mut (), _: &[u8]) -> Result<(), BadSnapshot> {
        Ok(())
    }
    fn finish_load(&mut self, _: u32, _: ()) -> Result<(), BadSnapshot> {
        Ok(())
    }
}

#[test]
fn replay_applies_costly_entries_in_small_batches() {
    let ids = [GroupId(5)];
    let mut applier = Applier::new(ErasedMachine::new(Costly), Sessions::new(1), Moment(0), false);
    let entry = TailEntry { kind: EntryKind::Payload, payload: b"short".to_vec().into(), term: Term(1) };
    for index in 1..=100 {
        applier.push(&ids, 0, index, &entry);
        assert!(applier.entries.len() < 8, "{} entries wait for one call", applier.entries.len());
    }
    applier.flush(&ids);
    assert_eq!(applier.applied, 100);
}
