//! A user's machine passes if it is correct. Each kind of bug is caught, and caught again from its seed.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Mutex;

use logdrive::GroupId;
use logdrive::api::{
    ApplyEntry, BadSnapshot, DiskMachine, DiskResult, GroupState, PerGroup, RecordWrite, Replies,
    SnapshotStream, StateMachine, exactly,
};
use logdrive_sim::{Failure, Random, Simulation};

const CORRECT: u8 = 0;
const READS_CLOCK: u8 = 1;
const LOSSY_SNAPSHOT: u8 = 2;
const USES_SLOT: u8 = 3;
const STALE_CACHE: u8 = 4;
const PANICS: u8 = 5;

thread_local! {
    static CLOCK: Cell<u64> = const { Cell::new(0) };
}

/// Adds up its commands, and replies with the sum and the previous command.
#[derive(Default)]
struct Sum<const BUG: u8> {
    sum: u64,
    previous: u8,
    cached: Cell<Option<u64>>,
}

impl<const BUG: u8> GroupState for Sum<BUG> {
    fn apply(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>) {
        self.sum += match (BUG, entry.payload[0]) {
            (READS_CLOCK, 7) => CLOCK.replace(CLOCK.get() + 1),
            (USES_SLOT, 7) => entry.slot.into(),
            (PANICS, 7) => panic!("seven"),
            (_, number) => number.into(),
        };
        reply.extend(self.sum.to_le_bytes());
        reply.push(std::mem::replace(&mut self.previous, entry.payload[0]));
    }

    fn query(&self, _: &[u8], reply: &mut Vec<u8>) {
        let sum = self.cached.get().filter(|_| BUG == STALE_CACHE).unwrap_or(self.sum);
        self.cached.set(Some(sum));
        reply.extend(sum.to_le_bytes());
    }

    fn save(&self, out: &mut Vec<u8>) {
        out.push(if BUG == LOSSY_SNAPSHOT { 0 } else { self.previous });
        out.extend(self.sum.to_le_bytes());
    }

    fn load(bytes: &[u8]) -> Result<Self, BadSnapshot> {
        let [previous, sum @ ..] = exactly::<9>(bytes)?;
        Ok(Sum { sum: u64::from_le_bytes(sum), previous, ..Sum::default() })
    }
}

fn command(random: &mut Random) -> Vec<u8> {
    vec![random.below(16) as u8]
}

fn sums<const BUG: u8>() -> Simulation<PerGroup<Sum<BUG>>> {
    Simulation::new(PerGroup::default, command).queries(|_| Vec::new())
}

#[track_caller]
pub(crate) fn caught<M: StateMachine>(simulation: &Simulation<M>, assertion: &str) -> Failure {
    let failure = simulation.run_seeds(0..50).unwrap_err();
    assert_eq!(failure.violation.assertion, assertion, "{failure}");
    assert!(failure.to_string().ends_with(&format!("simulation.run({})", failure.seed)));
    let again = simulation.run(failure.seed).unwrap_err();
    assert_eq!(
        (again.violation.assertion, again.violation.at, again.outcome.hash),
        (assertion, failure.violation.at, failure.outcome.hash)
    );
    failure
}

#[test]
#[ignore = "long"]
fn a_correct_machine_passes_under_faults() {
    let summary = sums::<CORRECT>().run_seeds(0..7).unwrap();
    assert!(summary.struck.len() >= 10, "{}", summary.table());
    for path in ["commands acknowledged", "reads", "starts from a snapshot", "snapshots installed"] {
        assert!(summary.reached.contains_key(path), "{path}");
    }
}

#[test]
fn a_machine_that_reads_a_clock_is_caught() {
    caught(&sums::<READS_CLOCK>(), "the machine is deterministic");
}

#[test]
fn a_lossy_snapshot_is_caught_even_if_the_digest_misses_the_loss() {
    caught(&sums::<LOSSY_SNAPSHOT>(), "a snapshot restores the state");
}

#[test]
fn a_machine_that_depends_on_its_slot_is_caught() {
    caught(&sums::<USES_SLOT>(), "replicas match a sequential replay");
}

#[test]
fn a_stale_read_is_caught() {
    caught(&sums::<STALE_CACHE>(), "reads match a sequential replay");
}

#[test]
fn a_panic_is_reported_with_its_message() {
    assert!(caught(&sums::<PANICS>(), "production code does not panic").violation.what.starts_with("seven"));
}

#[test]
fn an_oversized_command_is_reported() {
    caught(
        &Simulation::new(PerGroup::<Sum<CORRECT>>::default, |_| vec![0; 9_000]),
        "each request can be served",
    );
}

#[test]
fn a_broken_invariant_is_caught_and_minimised() {
    let simulation = sums::<CORRECT>().invariant(|machine, slot| match machine.state(slot).unwrap().sum {
        ..30 => Ok(()),
        sum => Err(format!("the sum is {sum}")),
    });
    let small = simulation.minimise(caught(&simulation, "the invariant holds"));
    assert!(small.violation.what.starts_with("the sum is"), "{small}");
    assert_eq!((small.outcome.plan.nodes, small.outcome.faults.len()), (1, 0));
}

/// Sums on disk.
#[derive(Default)]
struct StoredSums {
    /// The bug: `apply` writes instead of staging.
    writes_early: bool,
    sums: Mutex<BTreeMap<GroupId, u64>>,
    records: Mutex<BTreeMap<Vec<u8>, Option<Vec<u8>>>>,
}

impl DiskMachine for StoredSums {
    type Group = (GroupId, u64);

    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        let records = self.records.lock().unwrap().clone().into_iter();
        Ok(records
            .filter(|(key, _)| key.starts_with(prefix))
            .filter_map(|(key, value)| Some((key, value?)))
            .collect())
    }

    fn open(&self, group: GroupId) -> DiskResult<(GroupId, u64)> {
        Ok((group, self.sums.lock().unwrap().get(&group).copied().unwrap_or(0)))
    }

    fn apply(
        &self,
        group: &mut (GroupId, u64),
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        for entry in entries {
            group.1 += u64::from(entry.payload[0]);
            replies.push(&group.1.to_le_bytes());
        }
        if self.writes_early { self.commit(&mut [group], &[]) } else { Ok(()) }
    }

    fn commit(&self, groups: &mut [&mut (GroupId, u64)], records: &[RecordWrite]) -> DiskResult<()> {
        self.sums.lock().unwrap().extend(groups.iter().map(|group| **group));
        self.records.lock().unwrap().extend(records.iter().cloned());
        Ok(())
    }

    fn sync(&self) -> DiskResult<()> {
        Ok(())
    }

    fn query(&self, group: &(GroupId, u64), _: &[u8], reply: &mut Vec<u8>) -> DiskResult<()> {
        reply.extend(group.1.to_le_bytes());
        Ok(())
    }

    fn snapshot(&self, group: &(GroupId, u64)) -> DiskResult<SnapshotStream> {
        Ok(Box::new(std::iter::once(Ok(group.1.to_le_bytes().to_vec()))))
    }

    fn load(&self, group: &mut (GroupId, u64), bytes: &[u8]) -> DiskResult<usize> {
        let Some(sum) = bytes.first_chunk() else { return Ok(0) };
        group.1 = u64::from_le_bytes(*sum);
        Ok(sum.len())
    }

    fn destroy(&self, group: GroupId) -> DiskResult<()> {
        self.sums.lock().unwrap().remove(&group);
        Ok(())
    }
}

#[test]
#[ignore = "long"]
fn a_correct_machine_on_disk_survives_the_loss_of_unsynced_commits() {
    let summary = Simulation::on_disk(StoredSums::default, command).queries(command).run_seeds(0..7).unwrap();
    assert!(summary.reached.contains_key("store: unsynced calls lost"), "{}", summary.table());
}

#[test]
fn a_machine_on_disk_that_writes_before_its_commit_is_caught() {
    let machine = || StoredSums { writes_early: true, ..StoredSums::default() };
    caught(&Simulation::on_disk(machine, command), "replicas match a sequential replay");
}
