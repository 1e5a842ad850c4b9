//! The file `program`, which holds the cluster's [`Agreement`]. A node that has lost it learns it again from its peers.

use std::path::Path;

use logdrive_wal::Disk;

use super::NodeError;
use super::directory::NodeDirectory;
use super::files::{Files, Format};
use crate::wire::bytes::Reader;
use crate::wire::program::{Agreement, Build};

pub(super) const PROGRAM: Format = Format {
    name: "program",
    temporary: "program.new",
    magic: *b"LDG\x1a",
    version: 1,
    oldest: 1,
    room: 4 << 10,
};

/// The agreement in a data directory, if it has an intact one. This changes nothing.
pub fn stored_agreement(dir: &Path) -> Option<Agreement> {
    read(&mut Files::copy_of(dir, &[&PROGRAM]).ok()?)
}

/// Refuses another program's data directory.
pub(crate) fn check_program(dir: &Path, build: &Build) -> Result<(), NodeError> {
    let checked = stored_agreement(dir).map_or(Ok(()), |agreement| agreement.check(build));
    checked.map_err(|mismatch| NodeError::OtherProgram { dir: dir.display().to_string(), mismatch })
}

impl<D: Disk> NodeDirectory<D> {
    pub(crate) fn read_agreement(&mut self) -> Option<Agreement> {
        read(&mut self.files)
    }

    /// Durably saves the agreement if it has changed.
    pub(crate) fn save_agreement(&mut self, agreement: &Agreement) -> Result<(), NodeError> {
        let body = agreement.encode();
        let is_saved = self.files.known(&PROGRAM).is_some_and(|(_, saved)| saved == body);
        if is_saved { Ok(()) } else { self.files.write(&PROGRAM, &body) }
    }
}

fn read<D: Disk>(files: &mut Files<D>) -> Option<Agreement> {
    Agreement::decode(&mut Reader::new(&files.read(&PROGRAM).ok()?.1))
}
