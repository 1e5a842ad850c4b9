//! Steps of the system clocks, with and without a start at the wrong time.

use std::path::Path;

use logdrive_sim::clock::SECOND;
use logdrive_sim::faults::{Fault, FaultId, FaultKind};
use logdrive_sim::plan::{MachineKind, Plan, Profile, START};

use crate::common::run_clean;

#[test]
fn time_recovers_after_all_clocks_step_by_a_day() {
    for (by_ms, reboots) in
        [(86_400_000, false), (86_400_000, true), (-86_400_000, false), (-86_400_000, true)]
    {
        let what = FaultKind::WallStep { nodes: u32::MAX, by_ms, reboots };
        let step = Fault { id: FaultId(0), at: START + 4 * SECOND, span: 6 * SECOND, what };
        let plan = Plan {
            nodes: 3,
            groups: 4,
            ticks: 11_000,
            machine: MachineKind::Kv,
            ..Plan::new(Profile::Default, 1)
        };
        let outcome = run_clean(&plan.with_list(Path::new("step"), &[step]));
        assert_eq!(outcome.injected.get("system clock step"), Some(&1));
        assert_eq!(outcome.reached.contains_key("starts with a stepped clock"), reboots);
    }
}
