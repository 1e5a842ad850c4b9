//! `logdrive wal`: read-only inspection of a stopped node's logs.

mod dump;
mod survey;
mod verify;

use std::path::{Path, PathBuf};

use logdrive::runtime::check_drives;
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_wal::offline::{Log, OfflineError, SegmentUse};

/// Subcommands of `wal`. All are read-only and work on a stopped node or a copy of its files.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Show each segment's id, range of positions, written bytes and live bytes.
    Inspect(survey::InspectArgs),
    /// Print batches and records, one line each.
    Dump(dump::DumpArgs),
    /// Check every segment, batch and record. Exits with 5 and reports the affected records if anything is damaged.
    Verify(verify::VerifyArgs),
    /// Show space usage: live bytes, padding, batches, and the share of each group.
    Stats(survey::StatsArgs),
}

/// Runs a subcommand.
pub(crate) fn run(command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::Inspect(args) => survey::inspect(args),
        Command::Dump(args) => dump::dump(args),
        Command::Verify(args) => verify::verify(args),
        Command::Stats(args) => survey::stats(args),
    }
}

/// A log and the name it is shown under.
struct NamedLog {
    name: String,
    log: Log,
}

fn describe_use(state: SegmentUse) -> String {
    match state {
        SegmentUse::Prepared => "prepared, not used yet".to_owned(),
        SegmentUse::Started { incarnation, start, predecessor, durable_end, log_id } => format!(
            "segment {incarnation} of log {log_id:#x}, starts at {start} after segment {predecessor}, durable end {durable_end}"
        ),
        SegmentUse::Damaged { expected_crc, found_crc } => {
            format!("DAMAGED header (expected crc {expected_crc:#010x}, found {found_crc:#010x})")
        }
        SegmentUse::Version(version) => {
            format!("unsupported format version {version}")
        }
        SegmentUse::Foreign => "not a segment".to_owned(),
    }
}

/// The log of a directory, or those of its subdirectories (a node has one per core), in order of their names.
fn open(dir: &Path) -> Result<Vec<NamedLog>, Failure> {
    check_drives(dir).map_err(|error| Failure::with_help(Exit::Directory, error.to_string(), ""))?;
    let listed = std::fs::read_dir(dir).map_err(|error| Failure::io(dir.display(), &error))?;
    let mut paths: Vec<PathBuf> =
        listed.filter_map(|entry| Some(entry.ok()?.path())).filter(|path| path.is_dir()).collect();
    paths.sort();
    let mut logs = Vec::new();
    for path in std::iter::once(dir.to_owned()).chain(paths) {
        match Log::open(&path) {
            Ok(log) => logs.push(NamedLog { name: path.display().to_string(), log }),
            Err(OfflineError::NoLog { .. }) => {}
            Err(error) => return Err(Failure::with_help(Exit::Failed, error.to_string(), "")),
        }
    }
    if logs.is_empty() {
        let what = format!("{} holds no log, and neither do its subdirectories", dir.display());
        return Err(Failure::with_help(
            Exit::Directory,
            what,
            "pass a node's data directory or a core's log directory",
        ));
    }
    if let Some(used) = logs.iter().find(|named| named.log.in_use()) {
        let what = format!("{} is in use by another process", used.name);
        return Err(Failure::with_help(
            Exit::Directory,
            what,
            "stop the node first: its log changes while it runs",
        ));
    }
    Ok(logs)
}

/// The upper half of a stream's id counts the generations of its group.
fn group_of(stream: u64) -> u64 {
    stream & u64::from(u32::MAX)
}

/// The group's id, and the stream's if that differs, since the node's messages name streams.
fn group_name(stream: u64) -> String {
    match group_of(stream) {
        group if group == stream => group.to_string(),
        group => format!("{group} (stream {stream})"),
    }
}
