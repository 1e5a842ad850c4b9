//! `compare`: decides whether NEW is better than OLD on one figure, chosen in advance.

mod files;
pub(crate) mod pairs;
pub(crate) mod side;
mod verdict;

use anyhow::{Result, bail};
use serde_json::json;

use self::pairs::Pairs;
use self::side::{LaunchMode, Side, parse_options};
use self::verdict::{SIDES, conclude, require_interval};
use crate::cli::{self, CompareArgs};
use crate::format::plural;
use crate::load::endpoint::redact;
use crate::progress::ProgressDisplay;
use crate::report::CheckFailed;
use crate::results::{Figure, Point, Results};
use crate::run::target;
use crate::stats::{Interval, Verdict};
use crate::{clock, signals};

/// `logdrive-bench compare`.
pub(crate) fn run(arguments: &CompareArgs) -> Result<Verdict> {
    arguments.output.check()?;
    let has_workload = arguments.options.iter().any(|option| option.starts_with("--workload"));
    let detect = |path| LaunchMode::detect(path, has_workload);
    match (detect(&arguments.old)?, detect(&arguments.new)?) {
        (None, None) => files::compare(arguments),
        (Some(old), Some(new)) if old == new => compare_binaries(arguments, old),
        // Both sides must be measured in the same way.
        (Some(LaunchMode::Worker | LaunchMode::Restart), Some(LaunchMode::Worker | LaunchMode::Restart)) => {
            compare_binaries(arguments, LaunchMode::Restart)
        }
        _ => bail!(
            "OLD and NEW must be two results, two logdrive-bench binaries or two logdrive binaries, or two logdrive-db programs"
        ),
    }
}

fn compare_binaries(arguments: &CompareArgs, mode: LaunchMode) -> Result<Verdict> {
    let (binaries, own) =
        ([&arguments.old, &arguments.new], [&arguments.old_options, &arguments.new_options]);
    let own = own.map(|options| options.as_deref().unwrap_or_default());
    let mut options = own.map(|own| [arguments.options.clone(), cli::words(own)].concat());
    let parsed = [parse_options(&options[0])?, parse_options(&options[1])?];
    // Different programs have their own nodes in `--data` anyway.
    let is_same =
        mode != LaunchMode::Database || binaries[0].canonicalize()? == binaries[1].canonicalize()?;
    let shared = parsed[1].db.data.as_ref().filter(|_| is_same && parsed[0].db.data == parsed[1].db.data);
    options[1].extend(shared.map(|data| format!("--data={}", data.join(SIDES[1]).display())));
    let warnings = [target::validate(&parsed[0])?, target::validate(&parsed[1])?].concat();
    let workload = parsed[0].workload();
    let figure =
        arguments.figure.unwrap_or(if workload.rate.is_some() { Figure::P99 } else { Figure::Throughput });
    let directory = crate::run::prepare_directory(&parsed[0], arguments.output.data.dir.as_deref())?;
    let local = parsed.iter().any(|side| !side.is_remote()).then_some(&directory);
    let mut results = crate::run::describe_machines("compare", &parsed[0], local)?;
    warnings.into_iter().for_each(|warning| results.warn(warning));
    results.title = format!("{}; rounds of {} s", workload.describe(), arguments.round);
    let mut progress = ProgressDisplay::new(2 * arguments.pairs);
    progress.say(&format!("comparing {figure} in at most {} pairs of rounds", arguments.pairs));
    signals::keep_results();
    let start = |side: usize| {
        Side::start(SIDES[side], binaries[side], mode, &options[side], directory.path().join(SIDES[side]))
    };
    let mut sides = [start(0)?, start(1)?];
    if mode == LaunchMode::Restart {
        results.warn("a binary cannot stay up between rounds, so both were restarted for each".to_owned());
    } else {
        progress.status("warming up");
        sides.iter_mut().try_for_each(|subject| subject.measure(arguments.round, None).map(drop))?;
    }
    let mut pairs = Pairs::new(clock::shared_nanos());
    let mut measure = |side: usize| {
        let run = sides[side].measure(arguments.round, None)?;
        let (value, runs) = (figure.of(&run), &mut sides[side].point.runs);
        progress.round(&format!("pair {}, {}: {}", runs.len() + 1, SIDES[side], run.line()));
        runs.push(run);
        Ok(value)
    };
    let outcome =
        pairs.decide(arguments.pairs, &mut measure, &|change| change.verdict() != Verdict::CannotTell);
    let outcome = outcome.and_then(|()| sides.iter_mut().try_for_each(Side::finish));
    drop(progress);
    if pairs.ratios.is_empty() {
        return outcome.map(|()| Verdict::CannotTell);
    }
    for (side, subject) in sides.into_iter().enumerate() {
        let parts = [
            binaries[side].display().to_string(),
            redact(own[side]),
            subject.build,
            subject.point.target.clone(),
        ];
        results.fact(
            SIDES[side],
            parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join("; "),
        );
        results.add(subject.point);
    }
    let check = match &outcome {
        Ok(()) => "ok on both sides",
        Err(error) if error.is::<CheckFailed>() => "not passed",
        Err(_) => "skipped, because the comparison ended early",
    };
    results.fact("check", check.to_owned());
    let change = pairs.interval().unless_void(results.points.iter().any(Point::is_unfit_to_compare));
    let verdict = conclude_pairs(&mut results, figure, change, pairs.judged());
    results.deliver_after(outcome, &arguments.output)?;
    require_interval(arguments, change).map(|()| verdict)
}

fn conclude_pairs(results: &mut Results, figure: Figure, change: Interval, pairs: usize) -> Verdict {
    results.fields.insert("pairs".to_owned(), json!(pairs));
    results.warn_if_busy();
    results.note(
        "each pair's rounds ran in random order; the interval is Wilcoxon's signed-rank interval of the \
         pairs' log ratios, with 99 % confidence across the checks after 10, 20 and 40 pairs",
    );
    results.note("the interval covers noise between rounds, not between starts: repeat a comparison whose verdict is close");
    let verdict = conclude(results, figure, change, &format!("after {}", plural(pairs as u64, "pair")));
    if verdict == Verdict::CannotTell && change.low.is_finite() {
        results.verdict += " A longer --round or a quieter machine would narrow the interval.";
    }
    verdict
}
