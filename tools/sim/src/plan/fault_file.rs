//! Fault files: one JSON object per line, which can be edited and replayed with `--faults`.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::fault::{Fault, FaultKind};
use crate::clock::{Nanos, SECOND};

/// Maximum size of a fault file.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The latest time, and the longest span, that a fault may have.
const TIME_MAX: Nanos = 1_000_000 * SECOND;

/// The largest drift that a file may specify.
const DRIFT_PPM_MAX: i32 = 500_000;

/// Faults from a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FaultList {
    /// The path as given.
    pub path: PathBuf,
    /// The faults.
    pub faults: Arc<[Fault]>,
}

/// Why a fault file cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BadFaultList {
    /// The file cannot be read or written.
    #[error("fault file {}: {error}", path.display())]
    File {
        /// The file's path.
        path: PathBuf,
        /// The underlying error.
        error: std::io::Error,
    },
    /// The file is too long.
    #[error("fault file {} exceeds {FILE_BYTES_MAX} bytes or {FAULTS_MAX} faults", path.display())]
    TooLong {
        /// The file's path.
        path: PathBuf,
    },
    /// A line is not a valid fault.
    #[error("line {line} of fault file {}: {what}. For an example of the format, run `logdrive sim --seed S --write-faults FILE`", path.display())]
    Line {
        /// The file's path.
        path: PathBuf,
        /// Line, from 1.
        line: usize,
        /// What is wrong.
        what: String,
    },
}

impl FaultList {
    /// Reads a file, ignoring empty lines and lines that begin with `#`.
    pub fn read(path: &Path) -> Result<FaultList, BadFaultList> {
        let file_error = |error| BadFaultList::File { path: path.to_owned(), error };
        let file = std::fs::File::open(path).map_err(file_error)?;
        let mut text = String::new();
        file.take(FILE_BYTES_MAX + 1).read_to_string(&mut text).map_err(file_error)?;
        let too_long = || BadFaultList::TooLong { path: path.to_owned() };
        if text.len() as u64 > FILE_BYTES_MAX {
            return Err(too_long());
        }
        let mut faults = Vec::new();
        let mut known = BTreeSet::new();
        for (number, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let bad = |what: String| BadFaultList::Line { path: path.to_owned(), line: number + 1, what };
            let fault: Fault = serde_json::from_str(line).map_err(|error| bad(error.to_string()))?;
            check(&fault).map_err(bad)?;
            if !known.insert(fault.id) {
                return Err(bad(format!("duplicate fault number {}", fault.id.0)));
            }
            if faults.len() == FAULTS_MAX {
                return Err(too_long());
            }
            faults.push(fault);
        }
        Ok(FaultList { path: path.to_owned(), faults: faults.into() })
    }

    /// Writes a file, with `about` above the faults as a comment.
    pub fn write(path: &Path, about: &str, faults: &[Fault]) -> Result<(), BadFaultList> {
        let file_error = |error| BadFaultList::File { path: path.to_owned(), error };
        let mut text: String = about.lines().map(|line| format!("# {line}\n")).collect();
        for fault in faults {
            let line = serde_json::to_string(fault).map_err(|error| file_error(error.into()))?;
            text.push_str(&line);
            text.push('\n');
        }
        std::fs::write(path, text).map_err(file_error)
    }
}

/// Rejects values that would overflow the simulator's arithmetic.
fn check(fault: &Fault) -> Result<(), String> {
    let longest = match &fault.what {
        FaultKind::CrashSlowLeader { slow, .. } => *slow,
        FaultKind::SlowCore { turn, .. } => *turn,
        FaultKind::Link { trouble, .. } => trouble.delay,
        FaultKind::ClockStep { ahead, .. } => *ahead,
        FaultKind::WallStep { by_ms, .. } => by_ms.unsigned_abs().saturating_mul(1_000_000),
        FaultKind::DiskSlow { up_to, .. } => *up_to,
        FaultKind::ClockDrift { ppm, .. } if ppm.unsigned_abs() > DRIFT_PPM_MAX.unsigned_abs() => {
            return Err(format!("clock drift of {ppm} ppm exceeds the limit of {DRIFT_PPM_MAX}"));
        }
        FaultKind::Disk { fault, .. } | FaultKind::SnapshotDisk { fault, .. } => match fault.what {
            logdrive_wal::FaultKind::Delay(nanos) => nanos,
            _ => 0,
        },
        _ => 0,
    };
    match [fault.at, fault.span, longest].into_iter().max() {
        Some(time) if time > TIME_MAX => Err(format!("{time} ns exceeds the limit of {TIME_MAX}")),
        _ => Ok(()),
    }
}

/// Maximum length of a fault list.
pub(super) const FAULTS_MAX: usize = 100_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::fault_schedule;
    use crate::plan::inputs::Plan;
    use crate::plan::inputs::Profile;
    use crate::plan::shape::Shape;

    #[test]
    fn fault_lists_of_all_profiles_round_trip() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("faults");
        for profile in Profile::ALL {
            let plan = Plan { ticks: 60_000, ..Plan::new(profile, 3) };
            let faults = fault_schedule::faults(&plan, &Shape::of(&plan));
            assert!(!faults.is_empty());
            FaultList::write(&path, "two\nlines", &faults).unwrap();
            assert_eq!(*FaultList::read(&path).unwrap().faults, *faults);
        }
    }

    #[test]
    fn bad_fault_file_reports_line() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("faults");
        let good = r#"{"id":1,"at":5,"span":0,"what":"Blackout"}"#;
        for (text, said) in [
            (format!("# so\n{good}\n{good}\n"), "line 3 of"),
            (format!("{good}\n\nBlackout\n"), "line 3 of"),
            (good.replace("\"at\":5", "\"at\":1000000000000000001"), "line 1 of"),
            (good.replace("span", "spam"), "unknown field"),
        ] {
            std::fs::write(&path, text).unwrap();
            let error = FaultList::read(&path).unwrap_err().to_string();
            assert!(error.contains(said), "{error}");
        }
        std::fs::write(&path, format!("# so\n\n{good}\n")).unwrap();
        assert_eq!(FaultList::read(&path).unwrap().faults.len(), 1);
        assert!(FaultList::read(&directory.path().join("none")).is_err());
    }
}
