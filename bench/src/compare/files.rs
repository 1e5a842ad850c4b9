//! Compares two result files. Their runs are not paired, so machine drift looks like a real difference.

use anyhow::{Context, Result, bail, ensure};

use super::verdict::{SIDES, conclude, require_interval};
use crate::cli::CompareArgs;
use crate::report::CheckFailed;
use crate::results::{self, Figure, Point, Results};
use crate::stats::{self, Interval, Verdict};

/// Bounds the work, which grows with the product of both sides' runs.
const RUNS_MAX: usize = 1000;

pub(super) fn compare(arguments: &CompareArgs) -> Result<Verdict> {
    let has_options =
        !arguments.options.is_empty() || arguments.old_options.is_some() || arguments.new_options.is_some();
    ensure!(!has_options, "options of `run` apply only to binaries; these are results");
    let (old, new) = (results::load(&arguments.old)?, results::load(&arguments.new)?);
    let limits =
        |results: &Results| results.searches.iter().map(|search| search.limit.clone()).collect::<Vec<_>>();
    ensure!(limits(&old) == limits(&new), "the results were not measured with the same --limit");
    let is_search = !old.searches.is_empty();
    let figure =
        arguments.figure.unwrap_or(if is_search { Figure::Throughput } else { old.points[0].figure() });
    ensure!(
        !is_search || figure == Figure::Throughput,
        "searches under a --limit are compared by throughput"
    );
    let mut results = Results::new("compare", new.environment.clone());
    results.title = format!("{} against {}", arguments.new.display(), arguments.old.display());
    results.table.push(["", "old", "new", "change", "from", "to", ""].map(str::to_owned).to_vec());
    let (news, mut changes) = (samples(&new, figure), Vec::new());
    for (label, old) in samples(&old, figure) {
        let Some((_, new)) = news.iter().find(|(other, _)| *other == label) else {
            results.warn("points that only one result has were left out".to_owned());
            continue;
        };
        let change = Interval::unpaired(&old, new);
        let mut row = vec![if label.is_empty() { figure.to_string() } else { label.to_owned() }];
        row.extend([&old, new].map(|runs| {
            if runs.is_empty() { "void".to_owned() } else { figure.show(stats::median(runs.clone())) }
        }));
        row.extend([change.estimate, change.low, change.high].map(stats::percent));
        row.push(figure.gain(change).verdict().to_string());
        results.table.push(row);
        let place = if label.is_empty() { String::new() } else { format!(" at {label}") };
        changes.push((change, format!("from {} and {} valid runs{place}", old.len(), new.len())));
    }
    if changes.len() > 1 {
        results.note(
            "each point has its own 99 % interval, so more points raise the chance of one wrong verdict",
        );
    }
    let worst = changes.into_iter().min_by_key(|(change, _)| figure.gain(*change).verdict());
    let (change, basis) =
        worst.context("the results have no point in common: run both with the same lists")?;
    let caveats = caveats(&old, &new);
    for (side, file) in SIDES.into_iter().zip([old, new]) {
        if let Some(reason) = file.failed_check() {
            bail!(CheckFailed(format!("{side}: {reason}")));
        }
        results.fact(side, format!("{}; {}", file.environment.describe_build(), file.title));
        for point in file.points.into_iter().filter(|point| !point.extra) {
            let [label, series] =
                [&point.label, &point.series].map(|name| format!("{side} {name}").trim_end().to_owned());
            results.add(Point { label, series, ..point });
        }
    }
    results.note(
        "the interval is Wilcoxon's rank-sum interval; it cannot separate machine drift from a software \
         change, so compare two binaries if you can",
    );
    let verdict = conclude(&mut results, figure, change, &basis);
    results.verdict.extend(caveats);
    if results.points.iter().any(Point::is_unfit_to_compare) && !is_search {
        results.verdict += " Void points cannot be compared.";
    } else if change.low.is_infinite() {
        results.verdict += " Measure both with --repeat 5 or more.";
    }
    results.deliver(&arguments.output)?;
    require_interval(arguments, change).map(|()| verdict)
}

/// The figures of the runs by label; none for a void point.
fn samples(results: &Results, figure: Figure) -> Vec<(&str, Vec<f64>)> {
    let valid = |point: &Point| if point.is_unfit_to_compare() { Vec::new() } else { point.values(figure) };
    let mut samples: Vec<_> = match &results.searches[..] {
        [] => results.main_points().into_iter().map(|point| (point.label.as_str(), valid(point))).collect(),
        searches => searches.iter().map(|search| (search.label.as_str(), search.rates.clone())).collect(),
    };
    samples.iter_mut().for_each(|(_, values)| values.truncate(RUNS_MAX));
    samples
}

/// Other explanations for a difference, as sentences for the verdict.
fn caveats(old: &Results, new: &Results) -> Vec<&'static str> {
    let (a, b) = (&old.environment, &new.environment);
    let is_elsewhere =
        (&a.cpu_model, a.cores, &a.disk, &a.build) != (&b.cpu_model, b.cores, &b.disk, &b.build);
    let loads = old.points[0].workload.zip(new.points[0].workload).filter(|_| old.searches.is_empty());
    let caveats = [
        (is_elsewhere, " The machines, disks or build profiles differ."),
        (loads.is_some_and(|(a, b)| a.describe() != b.describe()), " The loads differ."),
        (old.interrupted || new.interrupted, " A result was interrupted."),
    ];
    caveats.into_iter().filter_map(|(applies, text)| applies.then_some(text)).collect()
}
