//! The manifest: what the data directory must have at least.
//!
//! Everything in it was durable before it was recorded, and only grows. So a manifest that lags is still true, no write waits for it, and
//! freeing space never needs it. It names no segments but the newest, and no snapshots: those follow from the log.
//!
//! ```text
//! bytes  body, little-endian
//!     8  sequence number; the copy with the higher one counts
//!     8  the boot that wrote it
//!     2  feature level
//!     8  version of the node list
//!     1  flags: 1 the node has a store, 2 the file `restored`, 4 the file `copy`, 8 the file `history`
//!     2  number of logs; 0 before they are first opened, and while the number of cores changes
//!    33  per log: its id, durable end, newest segment and that one's successor (8 each), and 1 if its core has snapshots
//!     8  the id in the records of its store, or 0. Releases before 0.1.4 ignore it, and write none
//! ```
//!
//! The two copies are overwritten in place, one after the other, so a crash tears at most one.

use logdrive_wal::{Disk, Extent};

use super::NodeError;
use super::files::{Files, Format};
use super::level::LEVEL_WITH_MANIFEST;
use crate::wire::bytes::{Put, Reader};

pub(super) const COPIES: [Format; 2] = [named("manifest-a"), named("manifest-b")];

const fn named(name: &'static str) -> Format {
    Format { name, temporary: name, magic: *b"LDF\x1a", version: 1, oldest: 1, room: 0 }
}

/// What one core has on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CoreFiles {
    pub(crate) log: Extent,
    pub(crate) has_snapshots: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Manifest {
    pub(super) boot: u64,
    pub(super) level: u16,
    pub(super) nodes_version: u64,
    pub(super) has_store: bool,
    pub(super) is_restored: bool,
    pub(super) is_copy: bool,
    pub(super) has_history: bool,
    pub(super) cores: Vec<CoreFiles>,
    pub(super) store_id: u64,
}

impl Manifest {
    /// Keeps only what holds through another start.
    pub(super) fn reopen(&mut self) {
        self.cores.iter_mut().for_each(|core| core.log = core.log.reopened());
    }

    fn encode(&self, sequence: u64) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u64(sequence);
        out.put_u64(self.boot);
        out.put_u16(self.level);
        out.put_u64(self.nodes_version);
        let flags = [self.has_history, self.is_copy, self.is_restored, self.has_store];
        out.push(flags.into_iter().fold(0, |flags, flag| flags << 1 | u8::from(flag)));
        out.put_u16(self.cores.len() as u16);
        for CoreFiles { log, has_snapshots } in &self.cores {
            [log.log_id, log.end, log.segment, log.successor]
                .into_iter()
                .for_each(|field| out.put_u64(field));
            out.push(u8::from(*has_snapshots));
        }
        out.put_u64(self.store_id);
        out
    }

    fn decode(body: &[u8]) -> Option<(u64, Manifest)> {
        let mut body = Reader::new(body);
        let (sequence, boot, level, nodes_version) = (body.u64()?, body.u64()?, body.u16()?, body.u64()?);
        let flags = body.bytes(1)?[0];
        let [has_store, is_restored, is_copy, has_history] = [1, 2, 4, 8].map(|flag| flags & flag != 0);
        let mut cores = Vec::new();
        for _ in 0..body.u16()? {
            let mut log = Extent::default();
            (log.log_id, log.end, log.segment, log.successor) =
                (body.u64()?, body.u64()?, body.u64()?, body.u64()?);
            cores.push(CoreFiles { log, has_snapshots: body.bytes(1)?[0] != 0 });
        }
        let store_id = body.u64().unwrap_or(0);
        Some((
            sequence,
            Manifest {
                boot,
                level,
                nodes_version,
                has_store,
                is_restored,
                is_copy,
                has_history,
                cores,
                store_id,
            },
        ))
    }
}

/// What the two files hold, with the sequence numbers; `None` for one that is missing or damaged.
#[derive(Default)]
pub(super) struct Copies([Option<(u64, Manifest)>; 2]);

impl Copies {
    pub(super) fn read<D: Disk>(files: &mut Files<D>) -> Copies {
        Copies(COPIES.map(|format| Manifest::decode(&files.read_once(&format).ok()?.1)))
    }

    /// Forgets each copy that no longer reads as it was written, so that the next save writes it again.
    pub(super) fn reread<D: Disk>(&mut self, files: &mut Files<D>) {
        for ((known, found), format) in self.0.iter_mut().zip(Copies::read(files).0).zip(COPIES) {
            if known.take_if(|known| Some(&*known) != found.as_ref()).is_some() {
                tracing::error!(
                    dir = files.root(),
                    file = format.name,
                    "a file was deleted or damaged; writing it again"
                );
            }
        }
    }

    /// The manifest, as far as it holds for a directory whose identity has this boot and level.
    pub(super) fn valid_for(&self, boot: u64, level: u16) -> Option<Manifest> {
        let (_, newest) = self.0.iter().flatten().max_by_key(|(sequence, _)| *sequence)?;
        let mut manifest = newest.clone();
        if manifest.boot < boot {
            manifest.reopen();
            // A build that keeps no manifest may have run since, and replaced any file.
            return (level >= LEVEL_WITH_MANIFEST).then_some(manifest);
        }
        Some(manifest)
    }

    /// Durably writes the copies that differ from `manifest`, the worse one first.
    pub(super) fn save<D: Disk>(
        &mut self,
        files: &mut Files<D>,
        manifest: &Manifest,
    ) -> Result<(), NodeError> {
        let [a, b] = self.0.each_ref().map(|copy| copy.as_ref().map_or(0, |(sequence, _)| *sequence));
        let sequence = a.max(b).saturating_add(1);
        for at in if a <= b { [0, 1] } else { [1, 0] } {
            if self.0[at].as_ref().is_none_or(|(_, saved)| saved != manifest) {
                self.0[at] = None;
                files.overwrite(&COPIES[at], &manifest.encode(sequence))?;
                self.0[at] = Some((sequence, manifest.clone()));
            }
        }
        Ok(())
    }
}
