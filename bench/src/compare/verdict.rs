//! The verdict of a comparison of binaries or of results.

use anyhow::{Result, ensure};
use serde_json::json;

use crate::cli::CompareArgs;
use crate::results::{Figure, Results};
use crate::stats::{Interval, Verdict};

pub(super) const SIDES: [&str; 2] = ["old", "new"];

/// `--fail-if-worse` must not pass when there is too little data to detect a regression.
pub(super) fn require_interval(arguments: &CompareArgs, change: Interval) -> Result<()> {
    ensure!(
        change.low.is_finite() || !arguments.fail_if_worse,
        "--fail-if-worse: too few valid runs to judge"
    );
    Ok(())
}

/// Records the verdict on a change of the figure from old to new.
pub(super) fn conclude(results: &mut Results, figure: Figure, change: Interval, basis: &str) -> Verdict {
    let verdict = figure.gain(change).verdict();
    let opening = match verdict {
        Verdict::CannotTell => "Cannot tell".to_owned(),
        Verdict::Equal => format!("Old and new are {verdict}"),
        _ => format!("New is {verdict}"),
    };
    results.verdict = format!("{opening}: {figure} {change} {basis}.");
    let fields = [
        ("outcome", json!(verdict.to_string())),
        ("figure", json!(figure.to_string())),
        ("ratio", change.to_json()),
    ];
    results.fields.extend(fields.map(|(name, value)| (name.to_owned(), value)));
    results.explain_runs();
    verdict
}
