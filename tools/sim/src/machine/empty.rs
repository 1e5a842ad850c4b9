//! The inner machine of runs that only count commands.

use logdrive::api::{ApplyEntry, BadSnapshot, DigestScheme, Replies, StateMachine};
use logdrive_shard::GroupId;

/// It has no state, and its replies are empty.
pub(super) struct Empty;

impl StateMachine for Empty {
    type View = ();
    type Loading = ();

    fn open(&mut self, _: &[GroupId]) {}
    fn forget(&mut self, _: u32) {}
    fn query(&self, _: u32, _: &[u8], _: &mut Vec<u8>) {}
    fn freeze(&mut self, _: u32) {}
    fn release(&mut self, (): ()) {}
    fn begin_load(&mut self, _: u32) {}

    fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        entries.iter().for_each(|_| replies.push(&[]));
    }

    fn digest(&self, _: u32) -> u64 {
        0
    }

    fn digest_scheme(&self, _: u32) -> DigestScheme {
        DigestScheme::SnapshotBytes { version: 1 }
    }

    fn write_view(&self, (): &mut (), _: usize, _: &mut Vec<u8>) -> bool {
        true
    }

    fn load_part(&mut self, (): &mut (), _: &[u8]) -> Result<(), BadSnapshot> {
        Err(BadSnapshot::Trailing { at: 0 })
    }

    fn finish_load(&mut self, _: u32, (): ()) -> Result<(), BadSnapshot> {
        Ok(())
    }

    fn may_grow(&self, _: &[u8]) -> bool {
        true
    }
}
