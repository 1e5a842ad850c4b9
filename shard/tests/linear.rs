//! Linearizability, checked with `todc-utils` (Wing and Gong's algorithm, as extended by Lowe). During random
//! runs, clients write, add and read with every read policy, some in sessions with retries.
//!
//! `LOGDRIVE_SEED=n` runs one seed with its trace, and `LOGDRIVE_SEEDS=n` runs n seeds.

use crate::clients::history::Expected;
use crate::clients::{Clients, Counted};
use crate::common::chaos::{Chaos, for_seeds_of};

const STEPS: u32 = 1_500;

#[test]
fn client_history_is_linearizable() {
    judge(Chaos::new, 1_000, |_| None, Chaos::heal);
}

/// While members come and go, disks are damaged, and nodes fail and return.
#[test]
fn client_history_is_linearizable_under_all_faults() {
    let faults = |chaos: &mut Chaos| match chaos.dice.below(80) {
        0..8 => Some(chaos.change()),
        8 => Some(chaos.fail_and_return()),
        _ => None,
    };
    judge(Chaos::with_everything, 400, faults, Chaos::heal_members);
}

/// Runs with clients; `faults` may take a turn of theirs.
fn judge(
    new: fn(u64) -> Chaos,
    seeds: u64,
    faults: impl Fn(&mut Chaos) -> Option<Option<()>>,
    heal: fn(&mut Chaos),
) {
    let (mut counted, mut runs) = (Counted::default(), 0);
    for_seeds_of(new, "linear::", seeds, |chaos| {
        let mut clients = Clients::new(4);
        for _ in 0..STEPS {
            chaos.step(&mut |chaos| faults(chaos).unwrap_or_else(|| clients.turn(chaos)));
            clients.watch(chaos);
        }
        heal(chaos);
        clients.watch(chaos);
        clients.assert_linearizable();
        counted.add(&clients.counted);
        runs += 1;
    });
    println!("{runs} runs: {counted:?}");
    if runs > 1 {
        assert!(counted.all_happened(runs), "too little happens to prove anything: {counted:?}");
    }
}

#[test]
fn checker_detects_stale_read() {
    assert!(Expected::sees_through_a_stale_read());
}
