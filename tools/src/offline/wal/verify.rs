//! `logdrive wal verify`: whether a log is sound, and if not, what is lost.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use logdrive::node::log_extents;
use logdrive::runtime::check_drives;
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output;
use logdrive_server::base::units::Bytes;
use logdrive_wal::OpenError;
use logdrive_wal::offline::{Damage, Summary, Survey, check_extent, in_use};
use serde_json::{Value, json};

use super::survey::print_json;
use super::{NamedLog, group_name, group_of, open};

/// How many records and ranges the text lists per damaged region. The JSON has all of them.
const NAMED_MAX: usize = 20;

/// Arguments of `wal verify`.
#[derive(Debug, clap::Args)]
pub(crate) struct VerifyArgs {
    /// The data directory of a node, or the log directory of one core.
    dir: PathBuf,
    /// Print JSON instead of text.
    #[arg(long)]
    json: bool,
}

pub(super) fn verify(args: &VerifyArgs) -> Result<Exit, Failure> {
    check_drives(&args.dir).map_err(|error| Failure::with_help(Exit::Directory, error.to_string(), ""))?;
    let mut lacking = held_against_manifest(&args.dir);
    let opened =
        open(&args.dir).or_else(|failure| if lacking.is_empty() { Err(failure) } else { Ok(Vec::new()) })?;
    let (mut is_sound, mut logs) = (lacking.is_empty(), Vec::new());
    for NamedLog { name, log } in opened {
        let (mut summary, survey) = (log.verify(), log.survey());
        let lack =
            lacking.extract_if(.., |(dir, lack)| *dir == Path::new(&name) && lack.is::<OpenError>()).next();
        summary.damage = summary.damage.or(lack.and_then(|(_, lack)| lack.downcast().ok().map(|lack| *lack)));
        let sound = summary.is_sound() && !survey.damages.iter().any(|d| d.acknowledged);
        is_sound &= sound;
        if args.json {
            logs.push(to_json(&name, &summary, &survey, sound));
        } else {
            output::print(&describe(&name, &summary, &survey, sound))?;
        }
    }
    for (dir, lack) in lacking {
        let name = dir.display().to_string();
        match args.json {
            true => logs.push(json!({ "log": name, "sound": false, "refused": lack.to_string() })),
            false => {
                output::print(&format!("{name}: DAMAGED: {lack}\n{name}: not sound; nothing was changed\n"))?
            }
        }
    }
    if args.json {
        print_json(&Value::Array(logs))?;
    }
    Ok(if is_sound { Exit::Done } else { Exit::Unhealthy })
}

/// What the logs in `dir` lack according to their node's manifest, which may be one level up.
fn held_against_manifest(dir: &Path) -> Vec<(PathBuf, Box<dyn std::error::Error>)> {
    let absolute = std::path::absolute(dir).unwrap_or_default();
    let only =
        absolute.file_name().and_then(|name| name.to_str()?.strip_prefix("core-")?.parse::<usize>().ok());
    let root = absolute.parent().filter(|_| only.is_some()).unwrap_or(dir);
    let extents = match root.join("identity").exists().then(|| log_extents(root)).transpose() {
        Ok(extents) => extents.unwrap_or_default(),
        Err(error) => return vec![(root.to_owned(), error.into())],
    };
    let wanted = extents
        .into_iter()
        .enumerate()
        .filter(|(core, extent)| extent.segment > 0 && only.is_none_or(|only| only == *core));
    let lack = |(core, extent)| {
        let log = if only.is_some() { dir.to_owned() } else { dir.join(format!("core-{core}")) };
        let error = (!in_use(&log)).then(|| check_extent(&log, extent))?.err()?;
        Some((log, error.into()))
    };
    wanted.filter_map(lack).collect()
}

/// Formats the findings for one log.
fn describe(name: &str, summary: &Summary, survey: &Survey, sound: bool) -> String {
    let Summary { segments, batches, records, streams, bytes, .. } = summary;
    let bytes = Bytes(*bytes);
    let mut text = format!(
        "{name}: {segments} segments, {batches} batches, {records} records of {streams} groups, {bytes} of batches\n"
    );
    if let Some((segment, offset)) = &summary.end {
        // Writing to a string cannot fail; the same holds below.
        let _ = writeln!(text, "{name}: the log ends in {segment} at byte {offset}");
    }
    for (segment, bad) in &summary.bad_records {
        let _ = writeln!(text, "{name}: DAMAGED: {segment}: {bad}");
    }
    if let Some(damage) = &summary.damage {
        let _ = writeln!(text, "{name}: DAMAGED: {damage}");
    }
    for damage in &survey.damages {
        describe_damage(&mut text, name, damage);
    }
    for (id, stream) in survey.streams.iter().filter(|(_, stream)| !stream.missing.is_empty()) {
        let ranges = stream.missing.iter().map(|(first, last)| range(*first, *last));
        let _ = writeln!(text, "{name}: group {} lost {}", group_name(*id), listed(ranges));
    }
    let verdict = if sound { "sound" } else { "not sound; nothing was changed" };
    let _ = writeln!(text, "{name}: {verdict}");
    text
}

fn describe_damage(text: &mut String, name: &str, damage: &Damage) {
    let Damage { segment, offset, bytes, what, acknowledged, claims } = damage;
    let bytes = Bytes(*bytes);
    if !acknowledged {
        let _ = writeln!(text, "{name}: torn tail in {segment} at byte {offset}, never acknowledged: {what}");
        return;
    }
    let _ = writeln!(text, "{name}: DAMAGED: {segment} at byte {offset}, {bytes}: {what}");
    if !claims.is_empty() {
        let records = claims
            .iter()
            .map(|(at, id, index)| format!("group {} index {index} at byte {at}", group_name(*id)));
        let _ = writeln!(
            text,
            "{name}:   affected records, according to their unverified headers: {}",
            listed(records)
        );
    }
}

fn range(first: u64, last: u64) -> String {
    if first == last { format!("index {first}") } else { format!("indexes {first} to {last}") }
}

/// The first few, and how many more there are.
fn listed(names: impl Iterator<Item = String>) -> String {
    let mut names: Vec<String> = names.collect();
    let more = names.len().saturating_sub(NAMED_MAX);
    names.truncate(NAMED_MAX);
    let mut text = names.join(", ");
    if more > 0 {
        let _ = write!(text, " and {more} more (--json lists them all)");
    }
    text
}

fn to_json(name: &str, summary: &Summary, survey: &Survey, sound: bool) -> Value {
    let damage = |damage: &Damage| {
        let claim = |(at, id, index): &(u64, u64, u64)| json!({ "offset": at, "group": group_of(*id), "stream": id, "index": index });
        json!({
            "segment": damage.segment,
            "offset": damage.offset,
            "bytes": damage.bytes,
            "what": damage.what,
            "acknowledged": damage.acknowledged,
            "records": damage.claims.iter().map(claim).collect::<Value>(),
        })
    };
    let lost = survey.streams.iter().flat_map(|(id, stream)| {
        stream
            .missing
            .iter()
            .map(move |(first, last)| json!({ "group": group_of(*id), "stream": id, "first": first, "last": last }))
    });
    json!({
        "log": name,
        "sound": sound,
        "segments": summary.segments,
        "batches": summary.batches,
        "records": summary.records,
        "groups": summary.streams,
        "bytes": summary.bytes,
        "end": summary.end.as_ref().map(|(segment, offset)| json!({ "segment": segment, "offset": offset })),
        "refused": summary.damage.as_ref().map(ToString::to_string),
        "bad_records": summary.bad_records.iter().map(|(s, bad)| json!({ "segment": s, "lsn": bad.lsn, "what": bad.why })).collect::<Value>(),
        "damages": survey.damages.iter().map(damage).collect::<Value>(),
        "lost": lost.collect::<Value>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_stream_is_named_after_its_group() {
        assert_eq!([2, (1 << 47) + 2].map(group_name), ["2", "2 (stream 140737488355330)"]);
    }
}
