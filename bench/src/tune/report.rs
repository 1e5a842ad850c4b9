//! The verdict of a search, its table, and its evidence in `node.toml`.

use std::path::Path;

use anyhow::Result;
use serde_json::json;

use super::clusters::has_snapshots;
use super::file::NodeToml;
use super::knobs::{Knob, Settings};
use super::selection::{Disqualification, Selection, Trial};
use crate::format::plural;
use crate::results::{Figure, Results};
use crate::stats;

/// A larger spread among the first baseline's rounds can hide a gain.
const SPREAD_MAX: f64 = 0.5;
pub(super) const WRITTEN: &str = "the settings; `logdrive settings` shows which of them wait for a restart";

/// Both sides' medians, and the gain that follows from them.
fn figures(trial: &Trial, figure: Figure) -> [String; 3] {
    if trial.pairs == 0 {
        return Default::default();
    }
    let [before, after] = trial.medians.map(|median| figure.show(median));
    [before, after, stats::percent(trial.gain(figure))]
}

fn evidence(trial: &Trial, figure: Figure) -> String {
    let ([before, after, gain], interval) = (figures(trial, figure), figure.gain(trial.change));
    format!(
        "{figure} went from {before} to {after}, a gain of {gain} (99 % interval {} to {}) in {}",
        stats::percent(interval.low),
        stats::percent(interval.high),
        plural(trial.pairs as u64, "fresh pair")
    )
}

fn outcome(trial: &Trial) -> &'static str {
    if trial.is_kept { "kept" } else { trial.flaw.map_or("", Disqualification::describe) }
}

fn verdict(selection: &Selection, is_complete: bool) -> String {
    let (figure, screened) = (selection.figure, &selection.screened);
    let start = if selection.start == Settings::default() { "the defaults" } else { "your settings" };
    let all = |flaw| screened.iter().all(|trial| trial.flaw == Some(flaw));
    let misses = |trial: &Trial| trial.flaw == Some(Disqualification::MissesLimit);
    let reason = match &selection.confirmation {
        Some(trial) if selection.recommended().is_some() => {
            return format!(
                "Recommendation: set {}. Against {start}, {}.",
                trial.name(),
                evidence(trial, figure)
            );
        }
        Some(trial) if trial.pairs == 0 => {
            format!("{} looked better but could not be confirmed", trial.name())
        }
        Some(trial) => {
            let flaw = trial.flaw.map_or("is not clearly more than 5 % better", Disqualification::describe);
            format!("The best candidate, {}, {flaw}: {}", trial.name(), evidence(trial, figure))
        }
        None if !is_complete => "Tuning ended before a candidate was confirmed".to_owned(),
        None if all(Disqualification::Void) => {
            "The generator sent too late to judge any candidate".to_owned()
        }
        None if screened.iter().any(misses) && screened.iter().all(|trial| trial.flaw.is_some()) => {
            "No candidate meets the limit".to_owned()
        }
        None => {
            format!("None of {} was clearly more than 5 % better", plural(screened.len() as u64, "candidate"))
        }
    };
    format!("Recommendation: keep {start}. {reason}.")
}

pub(super) fn conclude(results: &mut Results, selection: &Selection, is_complete: bool) {
    let (figure, screened) = (selection.figure, &selection.screened);
    results.verdict = verdict(selection, is_complete);
    let noise = results.points.first().map_or(0.0, |point| stats::spread(&point.values(figure)));
    if noise > SPREAD_MAX && selection.recommended().is_none() {
        results.verdict +=
            &format!(" Their own rounds varied by {:.0} %, which may hide a gain.", 100.0 * noise);
    }
    let head = [&format!("screening of {figure}"), "before", "after", "gain", "pairs", ""];
    results.table.push(head.map(str::to_owned).to_vec());
    for trial in screened {
        let [before, after, gain] = figures(trial, figure);
        let (pairs, outcome) = (trial.pairs.to_string(), outcome(trial).to_owned());
        results.table.push(vec![trial.name(), before, after, gain, pairs, outcome]);
    }
    let changes =
        selection.recommended().into_iter().flat_map(|trial| trial.sides[1].changes_from(&selection.start));
    let fields = [
        ("recommended", changes.map(|(knob, value)| (knob.key(), value)).collect()),
        ("figure", json!(figure.to_string())),
        ("ratio", json!(selection.confirmation.as_ref().map(|trial| trial.change.to_json()))),
    ];
    results.fields.extend(fields.map(|(name, value)| (name.to_owned(), value)));
    explain(results, selection);
}

fn explain(results: &mut Results, selection: &Selection) {
    results.warn_if_busy();
    if selection.is_out_of_time {
        results.warn("the --budget was too short to try and confirm every candidate".to_owned());
    }
    let mut trials = selection.screened.iter().chain(&selection.confirmation);
    if trials.any(|trial| trial.flaw == Some(Disqualification::NoSnapshots)) {
        results.note("a change that lacks snapshots was not judged, because one side took too few: raise --budget, or use --for snapshots");
    }
    let takes_snapshots = results.points.iter().flat_map(|point| &point.runs).any(has_snapshots);
    if takes_snapshots
        && selection.recommended().is_some_and(|trial| trial.sides[0].differ_in_snapshots(&trial.sides[1]))
    {
        results.note(
            "rarer snapshots make a restart longer and take more disk space; --for snapshots measures both",
        );
    }
    results.note("each change is made to the settings kept so far, and measured beside them; a positive gain is better, also for a latency");
    results.note("the screening only picks settings; they are recommended if fresh runs put the whole 99 % interval of their gain beyond 5 %");
    results.explain_runs();
}

pub(super) fn write(path: &Path, selection: &Selection, results: &mut Results) -> Result<()> {
    // Read again: the file may have been edited while the clusters ran.
    let (mut file, machine) = (NodeToml::read(path)?, &results.environment);
    let mut evidence = vec![
        results.verdict.clone(),
        format!("Tuned {}.", results.title),
        format!(
            "On {} x {}, disk {}; {}.",
            machine.cores,
            machine.cpu_model,
            machine.disk,
            machine.describe_build()
        ),
    ];
    for trial in &selection.screened {
        let gain =
            (trial.pairs > 0).then(|| format!("gain {}", stats::percent(trial.gain(selection.figure))));
        let words: Vec<&str> =
            gain.as_deref().into_iter().chain([outcome(trial)]).filter(|word| !word.is_empty()).collect();
        evidence.push(format!("Rough screening of {}: {}", trial.name(), words.join(", ")));
    }
    let (written, mut settings) = (Settings::of_node(&file.config), Vec::new());
    let changes = selection.recommended().into_iter().flat_map(|trial| trial.sides[1].changes_from(&written));
    let mut has_other_cores = false;
    for (knob, value) in changes {
        // Keep the operator's choice of CPUs, even if the nodes that were measured had no room for it.
        if knob == Knob::Pin && file.has(knob) {
            continue;
        }
        // These may have been fitted to the machine that the nodes shared.
        let is_fitted = Knob::ON_DISK.contains(&knob)
            || knob == Knob::Spin && value == 0
            || knob == Knob::Cores && file.config.auto_cores;
        if is_fitted && value == selection.start[knob] {
            continue;
        }
        if let Some(reason) = file.protects(&knob.setting(value)) {
            has_other_cores |= knob == Knob::Cores;
            results.warn(reason);
            continue;
        }
        if knob == Knob::StoreMemory
            && let Some(reason) = file.lacks_memory(value)
        {
            results.warn(reason);
            continue;
        }
        // A node refuses to pin more cores than it has CPUs.
        if has_other_cores && matches!(knob, Knob::Pin | Knob::Spin) {
            results.warn(format!("{} was not written: set it together with `cores`", knob.setting(value)));
            continue;
        }
        // Without its key, a setting follows the defaults of later releases too.
        if value == Settings::default()[knob] {
            file.remove(knob)
        } else {
            settings.push(knob.setting(value))
        }
    }
    file.write(&settings, &evidence)?;
    let what = match selection.recommended() {
        Some(_) => WRITTEN,
        None => "the evidence; no setting was changed",
    };
    results.fact("written", format!("{} has {what}", path.display()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::environment::Environment;
    use crate::stats::Interval;

    /// A search for a lower p99, which went from 1,000 us to 800 us.
    fn selection(start: Settings, best: Settings) -> Selection {
        let change = Interval::paired(&[0.8_f64.ln(); 10]);
        let trial = Trial {
            sides: [start, best],
            medians: [1e3, 800.0],
            change,
            pairs: 10,
            flaw: None,
            is_kept: true,
        };
        let mut selection = Selection::new(Figure::P99, start, 1);
        (selection.screened, selection.confirmation) = (vec![trial.clone()], Some(trial));
        selection
    }

    #[test]
    fn faster_row_shows_a_positive_gain() {
        let mut results = Results::new("tune", Environment::without_disk());
        let best = Settings::default().with(&[(Knob::Writes, 1)]);
        conclude(&mut results, &selection(Settings::default(), best), true);
        assert_eq!((&*results.table[1][0], &*results.table[1][3]), ("writes_in_flight=1", "+25.0 %"));
        assert!(results.verdict.contains("gain of +25.0 % (99 % interval +25.0 %"), "{}", results.verdict);
        assert_eq!(results.fields["recommended"], json!({ "writes_in_flight": 1 }));
    }

    #[test]
    fn file_keeps_its_variables_and_stays_valid() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "cores = '${env:LOGDRIVE_UNSET:-1}'\nlog.segment_bytes = '2MiB'\n";
        std::fs::write(&file, text).unwrap();
        let (start, mut results) = (Settings::default(), Results::new("tune", Environment::without_disk()));
        let pinned = start.with(&[(Knob::Cores, 2), (Knob::Pin, 0), (Knob::Spin, 50)]);
        write(file.path(), &selection(start, pinned), &mut results).unwrap();
        assert!(results.warnings.concat().contains("cores=2 was not written"));
        write(file.path(), &selection(start, start.with(&[(Knob::Batch, 4 << 20)])), &mut results)
            .unwrap_err();
        assert!(std::fs::read_to_string(&file).unwrap().ends_with(text));
    }

    #[test]
    fn store_gets_more_memory_only_below_a_known_limit() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let [start, best] =
            [8 << 20, 2 << 30].map(|bytes| Settings::default().with(&[(Knob::StoreMemory, bytes)]));
        for (limit, expected) in [
            (None, start),
            (Some("2GiB"), start),
            (Some("${env:LOGDRIVE_UNSET:-4GiB}"), start),
            (Some("4GiB"), best),
        ] {
            let line = limit.map(|it| format!("clients.memory_bytes_max = '{it}'")).unwrap_or_default();
            std::fs::write(&file, format!("store.memory_bytes = '8MiB'\n{line}")).unwrap();
            let mut results = Results::new("tune", Environment::without_disk());
            write(file.path(), &selection(start, best), &mut results).unwrap();
            let written = Settings::of_node(&NodeToml::read(file.path()).unwrap().config);
            assert_eq!(written[Knob::StoreMemory], expected[Knob::StoreMemory], "{line}");
        }
    }

    #[test]
    fn file_loses_the_keys_that_return_to_their_defaults() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "pin_from = 8\n[log]\nbatch_bytes = \"1MiB\"\nwrites_in_flight = 9\n[snapshots]\nevery_entries = 20\nkept = 2\n";
        std::fs::write(&file, text).unwrap();
        let start = Settings::of_node(&NodeToml::read(file.path()).unwrap().config);
        let best = Settings::default().with(&[(Knob::Writes, 1), (Knob::Batch, 1 << 20), (Knob::Pin, 0)]);
        let mut results = Results::new("tune", Environment::without_disk());
        write(file.path(), &selection(start, best), &mut results).unwrap();
        let written = std::fs::read_to_string(&file).unwrap();
        let expected =
            "pin_from = 8\n[log]\nbatch_bytes = \"1MiB\"\nwrites_in_flight = 1\n[snapshots]\nkept = 2\n";
        assert!(written.ends_with(expected), "{written}");
    }
}
