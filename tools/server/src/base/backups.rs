//! What the commands that write and read backups have in common.

use std::time::{Duration, Instant};

use logdrive::maintenance::archive::{ArchiveError, BackupInfo};
use serde_json::{Value, json};

use crate::base::failure::{Exit, Failure};
use crate::base::output::note;
use crate::base::units::Bytes;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The exit code and advice for an error of a backup directory.
pub fn failure(error: ArchiveError) -> Failure {
    let (exit, help) = match error {
        ArchiveError::BadFile { .. } => {
            (Exit::Unhealthy, "`logdrive backup verify DIR` shows which backups are intact")
        }
        ArchiveError::Empty { .. } => (Exit::Refused, ""),
        ArchiveError::NoSuchBackup { .. }
        | ArchiveError::SeveralClusters { .. }
        | ArchiveError::NewestIsDoubtful { .. } => {
            (Exit::Refused, "see `logdrive backup list DIR`, and pass --backup NUMBER")
        }
        ArchiveError::Locked { .. } => (Exit::Directory, ""),
        _ if error.is_out_of_space() => (
            Exit::Failed,
            "free space with `logdrive backup prune DIR --keep N --leftovers`. The disk needs room for a second backup",
        ),
        _ => (Exit::Failed, ""),
    };
    Failure::with_help(exit, error.to_string(), help)
}

pub fn to_json(backup: &BackupInfo) -> Value {
    json!({
        "number": backup.number,
        "taken": utc(backup.unix_ms),
        "unix_ms": backup.unix_ms,
        "cluster": backup.cluster,
        "history": format!("{:x}", backup.history),
        "level": backup.level,
        "program": backup.program,
        "configured_groups": backup.configured_groups,
        "groups": backup.groups,
        "bytes": backup.bytes,
        "completeness": backup.completeness,
        "lacks": backup.lacks,
        "left_out": backup.is_left_out,
        "recoveries": Vec::from_iter(backup.recoveries.iter().map(|id| format!("{id:x}"))),
    })
}

/// A time as in RFC 3339, to the second.
pub fn utc(unix_ms: u64) -> String {
    let Ok(time) = time::OffsetDateTime::from_unix_timestamp((unix_ms / 1000) as i64) else {
        return format!("{unix_ms} ms");
    };
    format!("{}T{:02}:{:02}:{:02}Z", time.date(), time.hour(), time.minute(), time.second())
}

/// Reports on standard error every few seconds, so short commands stay silent.
pub struct Progress {
    shown_at: Instant,
}

#[allow(clippy::disallowed_methods, reason = "a command line tool reads the clock")]
impl Progress {
    pub fn start() -> Progress {
        Progress { shown_at: Instant::now() }
    }

    pub fn show(&mut self, verb: &str, done: u64, total: u64) {
        self.say(format_args!("{verb} {} of {}", Bytes(done), Bytes(total)));
    }

    pub fn say(&mut self, line: impl std::fmt::Display) {
        if self.shown_at.elapsed() >= PROGRESS_INTERVAL {
            self.shown_at = Instant::now();
            note(line);
        }
    }
}
