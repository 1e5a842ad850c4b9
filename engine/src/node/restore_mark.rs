//! The file that ties a data directory to a restore.
//!
//! A restore writes it first, as `restoring`, and renames it to `restored` as its last step. Its body is the restore's fingerprint (u64).

use logdrive_wal::Disk;

use super::NodeError;
use super::files::{Files, Format};

pub(super) const RESTORING: Format = Format {
    name: "restoring",
    temporary: "restoring.new",
    magic: *b"LDR\x1a",
    version: 1,
    oldest: 1,
    room: 0,
};
pub(super) const RESTORED: Format = Format { name: "restored", temporary: "restored.new", ..RESTORING };

/// The fingerprint of the restore that created the directory, if one did. `names` are the directory's files.
pub(super) fn read_fingerprint<D: Disk>(
    files: &mut Files<D>,
    names: &[String],
) -> Result<Option<u64>, NodeError> {
    if names.iter().any(|name| name == RESTORING.name || name == RESTORING.temporary) {
        return Err(NodeError::RestoreUnfinished { dir: files.root() });
    }
    if !names.iter().any(|name| name == RESTORED.name) {
        return Ok(None);
    }
    let body = files.read(&RESTORED)?.1.try_into();
    Ok(Some(u64::from_le_bytes(body.map_err(|_| files.damaged(&RESTORED, "contradictory"))?)))
}
