//! The programs of `--rows`. They use leases, fences, request ids, feeds and positions by key, and compare what they are told with what the machine
//! has executed. `oracle::by_key` checks that record itself.

mod feeds;
mod ids;
mod leadership;
mod positions;
mod program;

use std::cell::RefCell;
use std::rc::Rc;

use self::program::{Program, Saved};
use super::shared::{SharedRef, handles_of};
use crate::check::CheckResult;
use crate::plan::shape::Shape;
use crate::workload::programs::state::UserPrograms;
use crate::workload::programs::task::{Logic, logic};

pub(super) fn add_programs(programs: &mut UserPrograms, shared: &SharedRef, shape: &Shape) {
    let saved = Rc::default();
    programs.clients.extend([
        program(shared, &saved, shape, leadership::serve_under_leases),
        program(shared, &saved, shape, leadership::write_fenced),
        program(shared, &saved, shape, ids::write_with_ids),
        program(shared, &saved, shape, feeds::consume),
    ]);
    programs
        .clients
        .extend(shape.has_regions.then(|| program(shared, &saved, shape, positions::read_nearby)));
    programs.finally.push(program(shared, &saved, shape, async |mut program: Program| {
        ids::repeat_all(&mut program).await?;
        feeds::drain_all(&program).await
    }));
}

fn program<F: Future<Output = CheckResult> + 'static>(
    shared: &SharedRef,
    saved: &Rc<RefCell<Saved>>,
    shape: &Shape,
    run: impl Fn(Program) -> F + 'static,
) -> Logic {
    let (shared, saved) = (Rc::clone(shared), Rc::clone(saved));
    let (leases_hold, bug) = (shape.leases_hold, shape.rows_bug);
    let (has_roomy_log, is_faultless) = (shape.has_roomy_log(), shape.is_faultless);
    logic(move |client| {
        let handles = handles_of(&shared, &client).or_else(|| shared.borrow().nodes.values().next().cloned());
        let running = handles.and_then(|handles| {
            let (ranges, random) = (handles.ranges.clone()?, client.random());
            let (shared, saved) = (Rc::clone(&shared), Rc::clone(&saved));
            Some(run(Program {
                client,
                handles,
                ranges,
                random,
                shared,
                saved,
                leases_hold,
                has_roomy_log,
                is_faultless,
                bug,
            }))
        });
        async {
            let Some(running) = running else { return Ok(()) };
            running.await.map_err(|broken| broken as Box<dyn std::error::Error>)
        }
    })
}
