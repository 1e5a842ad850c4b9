//! Describes the clocks of nodes, and what is wrong with them.

use logdrive::api::ClockStatus;
use logdrive_tls::Timestamp;

use crate::base::output::count;

pub const CLOCK_REMEDY: &str =
    "Check `timedatectl` on the machines, and turn synchronisation on with `timedatectl set-ntp true`.";

/// A line with the cluster's time and its largest distance from a system clock; `None` if no node reports a time.
pub fn summary(nodes: impl Iterator<Item = ClockStatus>) -> Option<String> {
    let all = nodes.reduce(ClockStatus::merge).filter(|all| all.time_ms > 0)?;
    let (time, distance) = (Timestamp(all.time_ms / 1_000), span(all.system_ahead_ms.unsigned_abs()));
    Some(format!("the cluster's time is {time}, at most {distance} from the system clocks\n"))
}

/// What is wrong with a node's clocks.
pub fn problems(clock: &ClockStatus) -> impl Iterator<Item = String> {
    system_clock_problem(clock).into_iter().chain(group_problem(clock))
}

pub fn system_clock_problem(clock: &ClockStatus) -> Option<String> {
    let side = if clock.system_ahead_ms > 0 { "ahead of" } else { "behind" };
    let distance = span(clock.system_ahead_ms.unsigned_abs());
    (!clock.agrees_with_system()).then(|| format!("its system clock is {distance} {side} the cluster's time"))
}

pub fn group_problem(clock: &ClockStatus) -> Option<String> {
    let (groups, distance) = (count(clock.groups_ahead.into(), "group"), span(clock.groups_ahead_ms));
    (clock.groups_ahead > 0)
        .then(|| format!("the time of {groups} is up to {distance} ahead of the cluster's"))
}

fn span(millis: u64) -> String {
    match millis {
        ..10_000 => format!("{millis} ms"),
        10_000..600_000 => format!("{} s", millis / 1_000),
        600_000..7_200_000 => format!("{} min", millis / 60_000),
        _ => format!("{:.1} h", millis as f64 / 3.6e6),
    }
}
