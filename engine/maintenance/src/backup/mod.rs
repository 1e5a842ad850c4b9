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
//! | `job` | copying one group |
//! | `copier` | running the jobs in rounds, within the rate limit |

mod api;
mod census;
mod copier;
mod cut;
mod job;
mod roll;

use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use logdrive_shard::{Moment, Random};

pub use self::api::{BackupError, BackupOptions, BackupProgress, BackupReport, MissingGroup, Obstacle};
use self::census::Nodes;
use self::copier::Copier;
use self::cut::Cutter;
use self::roll::call_roll;
use super::archive::Writer;
use super::transport::Transport;

/// The bounds of the pause after a setback. It doubles each time.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// An attempt that copies this much has made progress, so its time does not count against the patience.
const PROGRESS_BYTES: u64 = 1 << 20;

/// Adds a backup of the cluster to `dir`, which is created if needed. Blocks until the backup is durable.
///
/// The backup is a consistent cut across all groups: if one write was acknowledged before another began, a backup that has the second
/// has the first. It reuses the files of earlier backups in `dir`, also of interrupted ones. `progress` is called often, and may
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
    let id = Random::new(transport.unix_ms() ^ transport.now().0.rotate_left(32)).next_u64();
    let nodes = Nodes::survey(transport)?;
    let writer = Writer::open(dir, nodes.source())?;
    let writer = if options.skips_syncs { writer.without_syncs() } else { writer };
    let mut copier = Copier::new(id, writer, options, progress, transport.now());
    let mut cutter = Cutter::new(id);
    let taken = take(transport, options, nodes, &mut cutter, &mut copier);
    copier.end_leases(transport);
    let (unix_ms, nodes) = taken?;
    let bytes_copied = copier.bytes_copied();
    Ok(BackupReport {
        info: copier.finish(unix_ms, nodes.source().level)?,
        bytes_copied,
        pauses: cutter.pauses,
        longest_pause: cutter.longest_pause,
        silent_nodes: nodes.silent.into_keys().collect(),
    })
}

/// Copies all groups up to a cut. Returns its time, and the survey that preceded it.
fn take(
    transport: &mut dyn Transport,
    options: &BackupOptions,
    mut nodes: Nodes,
    cutter: &mut Cutter,
    copier: &mut Copier<'_>,
) -> Result<(u64, Nodes), BackupError> {
    let (mut is_prepared, mut backoff) = (false, BACKOFF_MIN);
    let mut first_setback: Option<Moment> = None;
    loop {
        let (began, bytes_before) = (transport.now(), copier.bytes_copied());
        let outcome = match call_roll(&nodes, &nodes.replicas, options) {
            Err(setback) => Err(setback),
            Ok(groups) if !is_prepared => copier.copy(transport, groups, false).map(|()| None),
            Ok(_) => cutter
                .attempt(transport, &mut nodes, options)
                .and_then(|(groups, unix_ms)| copier.copy(transport, groups, true).map(|()| Some(unix_ms))),
        };
        match outcome {
            Ok(Some(unix_ms)) => return Ok((unix_ms, nodes)),
            Ok(None) => (is_prepared, backoff, first_setback) = (true, BACKOFF_MIN, None),
            Err(error) if error.may_pass() => {
                let now = transport.now();
                if copier.bytes_copied() - bytes_before >= PROGRESS_BYTES {
                    first_setback =
                        first_setback.filter(|_| is_prepared).map(|first| first.after(now.since(began)));
                }
                if now.since(*first_setback.get_or_insert(now)) >= options.patience {
                    return Err(error);
                }
                tracing::debug!(%error, "a backup tries again");
                copier.wait(transport, backoff, Some(&error))?;
                backoff = (2 * backoff).min(BACKOFF_MAX);
            }
            Err(error) => return Err(error),
        }
        nodes = nodes.survey_again(transport);
    }
}
