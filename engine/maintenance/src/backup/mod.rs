//! Taking a backup of a running cluster. `docs/internals/design.md` explains the cut.
//!
//! The coordinator first copies every group up to a recent entry, while the writes go on. It then takes the cut, and copies the few
//! entries up to it. So no state that it has copied is later than the cut.
//!
//! | module | job |
//! |---|---|
//! | `api` | options, progress, result and errors |
//! | `census` | asking the cores for their groups |
//! | `roll` | deciding from their answers which groups belong in the backup |
//! | `cut` | one attempt at a cut |
//! | `proof` | checking that it has every key |
//! | `job` | copying one group |
//! | `copier` | running the jobs in rounds, within the rate limit |

mod api;
mod census;
mod copier;
mod cut;
mod job;
mod proof;
mod roll;

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use logdrive_shard::{Moment, Random};

pub use self::api::{BackupError, BackupOptions, BackupProgress, BackupReport, MissingGroup, Obstacle};
use self::census::Nodes;
use self::copier::Copier;
use self::cut::Cutter;
use self::proof::prove;
use self::roll::call_roll;
use super::archive::{Completeness, Proof, Writer, free_leftovers};
use super::ask::{ask, for_nodes};
use super::transport::Transport;
use crate::wire::maintenance::backup::{CALM_MAX, Calm};
use crate::wire::maintenance::common::NoteBackup;

/// The bounds of the pause after a setback. It doubles each time.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// An attempt that copies this much has made progress, so its time does not count against the patience.
const PROGRESS_BYTES: u64 = 1 << 20;
/// How long to wait for answers that nothing depends on.
const NOTICE_PATIENCE: Duration = Duration::from_secs(1);

/// Adds a backup of the cluster to `dir`, which is created if needed. Blocks until the backup is durable.
///
/// The backup is a consistent cut across all groups: if one write was acknowledged before another began, a backup that has the second
/// has the first. It reuses the files of earlier backups in `dir`, also of interrupted ones, and removes those if the disk is full.
/// `progress` is called often, and may
/// cancel the backup.
///
/// # Errors
/// The directory then has no new backup, but keeps what was copied for the next call.
pub fn backup(
    transport: &mut dyn Transport,
    dir: &Path,
    options: &BackupOptions,
    progress: &mut dyn FnMut(&BackupProgress) -> ControlFlow<()>,
) -> Result<BackupReport, BackupError> {
    let (taken, bytes_copied) = attempt(transport, dir, options, progress);
    match taken {
        Err(BackupError::Archive(error))
            if error.is_out_of_space() && free_leftovers(dir, bytes_copied).unwrap_or(false) =>
        {
            tracing::warn!(%error, "removed the leftovers of interrupted backups, and begins again");
            attempt(transport, dir, options, progress).0
        }
        taken => taken,
    }
}

/// Also returns the bytes that it has copied.
fn attempt(
    transport: &mut dyn Transport,
    dir: &Path,
    options: &BackupOptions,
    progress: &mut dyn FnMut(&BackupProgress) -> ControlFlow<()>,
) -> (Result<BackupReport, BackupError>, u64) {
    let id = Random::new(transport.unix_ms() ^ transport.now().0.rotate_left(32)).next_u64();
    let opened = Nodes::survey(transport).and_then(|nodes| Ok((Writer::open(dir, nodes.source())?, nodes)));
    let (writer, nodes) = match opened {
        Ok(opened) => opened,
        Err(error) => return (Err(error), 0),
    };
    let writer = if options.skips_syncs { writer.without_syncs() } else { writer };
    let copier = Copier::new(id, writer, options, progress, transport.now());
    let mut run = Run {
        options,
        nodes,
        cutter: Cutter::new(id),
        copier,
        is_prepared: false,
        is_lenient: false,
        is_calming: false,
    };
    let taken = run.take(transport);
    run.copier.end_leases(transport);
    run.calm(transport, Duration::ZERO);
    let (bytes_copied, Run { nodes, cutter, copier, .. }) = (run.copier.bytes_copied(), run);
    let report = taken.and_then(|(unix_ms, proof)| {
        let info = copier.finish(unix_ms, nodes.level, proof)?;
        if info.completeness != Completeness::Partial {
            // Only monitoring uses it.
            ask(transport, &for_nodes(&nodes.answering(), &NoteBackup { unix_ms }), NOTICE_PATIENCE);
        }
        let (pauses, longest_pause) = (cutter.pauses, cutter.longest_pause);
        Ok(BackupReport {
            info,
            bytes_copied,
            pauses,
            longest_pause,
            silent_nodes: nodes.silent.into_keys().collect(),
        })
    });
    (report, bytes_copied)
}

struct Run<'a> {
    options: &'a BackupOptions,
    /// The latest survey.
    nodes: Nodes,
    cutter: Cutter,
    copier: Copier<'a>,
    /// All groups are copied up to a recent entry.
    is_prepared: bool,
    /// It has stopped waiting for the groups that a partial backup can do without.
    is_lenient: bool,
    /// The cores have been asked to begin no operations.
    is_calming: bool,
}

impl Run<'_> {
    /// Copies all groups up to a cut, and returns its time.
    fn take(&mut self, transport: &mut dyn Transport) -> Result<(u64, Proof), BackupError> {
        let (mut backoff, mut first_setback) = (BACKOFF_MIN, None::<Moment>);
        loop {
            let (began, bytes_before) = (transport.now(), self.copier.bytes_copied());
            match self.step(transport) {
                Ok(Some(cut)) => return Ok(cut),
                Ok(None) => (self.is_prepared, backoff, first_setback) = (true, BACKOFF_MIN, None),
                Err(error) if error.may_pass() => {
                    let now = transport.now();
                    if self.copier.bytes_copied() - bytes_before >= PROGRESS_BYTES {
                        first_setback = first_setback
                            .filter(|_| self.is_prepared)
                            .map(|first| first.after(now.since(began)));
                    }
                    if now.since(*first_setback.get_or_insert(now)) >= self.options.patience {
                        if self.is_lenient || !self.options.allows_partial || error.lack().is_none() {
                            return Err(error);
                        }
                        (self.is_lenient, backoff, first_setback) = (true, BACKOFF_MIN, None);
                    }
                    // Under automatic placement, some split or merge may always be under way.
                    if backoff > BACKOFF_MIN
                        && error.has(|it| matches!(it, Obstacle::Busy | Obstacle::Unconfirmed))
                    {
                        self.calm(transport, CALM_MAX);
                    }
                    tracing::debug!(%error, "a backup tries again");
                    self.copier.wait(transport, backoff, Some(&error))?;
                    backoff = (2 * backoff).min(BACKOFF_MAX);
                }
                Err(error) => return Err(error),
            }
            self.nodes = std::mem::take(&mut self.nodes).survey_again(transport);
        }
    }

    /// Prepares, or else tries a cut.
    fn step(&mut self, transport: &mut dyn Transport) -> Result<Option<(u64, Proof)>, BackupError> {
        let roll = call_roll(&self.nodes, &self.nodes.replicas, self.options, self.is_lenient)?;
        if !self.is_prepared {
            return self.copier.copy(transport, roll.present, false).map(|()| None);
        }
        let (mut roll, unix_ms) =
            self.cutter.attempt(transport, &mut self.nodes, self.options, self.is_lenient)?;
        let proof = prove(transport, &self.nodes, &mut roll, self.is_lenient)?;
        self.copier.copy(transport, roll.present, true).map(|()| Some((unix_ms, proof)))
    }

    /// Keeps the cores from beginning operations for a while. That is only a help, so nothing depends on their answers.
    fn calm(&mut self, transport: &mut dyn Transport, limit: Duration) {
        if std::mem::replace(&mut self.is_calming, !limit.is_zero()) || self.is_calming {
            let calm = Calm { limit_ms: limit.as_millis() as u32 };
            let questions: Vec<_> = self.nodes.replicas.keys().map(|place| (*place, calm.clone())).collect();
            ask(transport, &questions, NOTICE_PATIENCE);
        }
    }
}
