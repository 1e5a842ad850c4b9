use stateright::{Checker, Expectation, HasDiscoveries, Model};

use crate::Rule::*;
use crate::{Program, Protocol};

const BOTH: [bool; 2] = [true; 2];
const PUT_BOTH: Program = Program { reads: BOTH, writes: BOTH, deletes: false };
const PUT_FIRST: Program = Program { writes: [true, false], ..PUT_BOTH };
const PUT_SECOND: Program = Program { writes: [false, true], ..PUT_BOTH };
const DELETE_FIRST: Program = Program { reads: [false; 2], deletes: true, ..PUT_FIRST };

const TRANSFERS: Protocol = Protocol { programs: [PUT_BOTH; 2], is_filled: true, sweepers: 1, without: None };
const PHANTOMS: Protocol = Protocol { programs: [PUT_FIRST, PUT_SECOND], is_filled: false, ..TRANSFERS };
const DELETE_OF_READ: Protocol = Protocol { programs: [DELETE_FIRST, PUT_SECOND], ..TRANSFERS };
const DELETE_OF_WRITTEN: Protocol = Protocol { programs: [DELETE_FIRST, PUT_BOTH], ..TRANSFERS };
const DELETE_OF_ABSENT: Protocol = Protocol { is_filled: false, ..DELETE_OF_WRITTEN };

#[test]
fn protocol_holds() {
    for model in [TRANSFERS, PHANTOMS, DELETE_OF_READ, DELETE_OF_WRITTEN, DELETE_OF_ABSENT] {
        let checker = Protocol { sweepers: 2, ..model }.checker().spawn_bfs().join();
        println!("{} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[test]
fn each_rule_is_needed() {
    let cases = [
        (TRANSFERS, &[LockBeforeNumber, LockChecksVersion, LockWaits, Increment, StoreOutcome][..]),
        (TRANSFERS, &[FirstOutcomeStands, OutcomeChecksFloor, MissingIsUnknown, KeepLocksUntilOutcome]),
        (TRANSFERS, &[UnlockWritesVersion, UnlockChecksOwner, OthersMayAbort, ReadWaits, ReadChecksFloor]),
        (TRANSFERS, &[SweepRaisesFloors, SweepEndsLocks, SplitCopiesFloor, MergeTakesHigherFloor]),
        (PHANTOMS, &[CheckVersions, CheckLocks]),
        (DELETE_OF_READ, &[CheckFloor, TombstoneStays]),
        (DELETE_OF_WRITTEN, &[LockChecksFloor]),
    ];
    for (model, rules) in cases {
        for rule in rules {
            let model = Protocol { without: Some(*rule), ..model };
            let checker = model.checker().finish_when(HasDiscoveries::AnyFailures).spawn_bfs().join();
            let mut invariants =
                model.properties().into_iter().filter(|it| it.expectation == Expectation::Always);
            let (name, path) = invariants
                .find_map(|it| Some((it.name, checker.discovery(it.name)?)))
                .unwrap_or_else(|| panic!("the protocol holds without {rule:?}"));
            println!("without {rule:?}, \"{name}\" fails after {:?}", path.into_actions());
        }
    }
}
