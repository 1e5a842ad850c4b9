//! Files that disappear under the store, and a disk that stops answering.

use logdrive_shard::GroupId;
use logdrive_wal::{Completion, Disk, Done, Op, OpenMode};

use super::error::{Damage, DamageKind, ReadFailure};
use super::io::Purpose;
use super::names::{FileKey, bundle_name, parse_bundle};
use super::store::SnapshotStore;

/// The most files that are being looked for at once.
const PROBES_MAX: u32 = 8;

impl<D: Disk> SnapshotStore<D> {
    /// The number of the oldest operation in flight. It stays the same while the disk hangs.
    #[doc(hidden)]
    pub fn oldest_operation(&self) -> Option<u64> {
        self.io.oldest()
    }

    /// Stops offering the snapshots in a file that is gone or damaged.
    #[doc(hidden)]
    pub fn lose(&mut self, name: &str) {
        let bundle = parse_bundle(name);
        let members = bundle
            .and_then(|bundle| self.bundles.files.get(&bundle))
            .into_iter()
            .flat_map(|file| &file.members);
        let known = self.probes.checked.len();
        for key in members.map(|member| member.key).chain(FileKey::parse(name)) {
            if let Some(file) = self.files.get_mut(&key)
                && file.header.is_ok()
                && file.place.map(|place| place.bundle) == bundle
            {
                let kind = DamageKind::Unloadable { why: "it was deleted or damaged".to_owned() };
                file.header = Err(ReadFailure::Damaged(Damage { file: name.to_owned(), offset: 0, kind }));
                self.probes.checked.push(key.group);
            }
        }
        if self.probes.checked.len() > known {
            self.stats.damaged += 1;
            let dir = self.io.disk.root();
            tracing::error!(
                dir,
                file = name,
                "a snapshot file was deleted or damaged; groups that need it write a new one"
            );
        }
    }

    /// Begins to look for the file of a group's newest snapshot. Returns false if there is none.
    #[doc(hidden)]
    pub fn probe(&mut self, group: GroupId, life: u32) -> bool {
        let Ok(Some(header)) = self.newest(group, life) else { return false };
        self.probes.waiting.insert(header.key());
        self.submit_probes();
        self.moved = true;
        true
    }

    /// The groups that have lost a snapshot, or whose probe has ended, since the last call.
    #[doc(hidden)]
    pub fn take_checked(&mut self) -> Vec<GroupId> {
        std::mem::take(&mut self.probes.checked)
    }

    /// Begins to look for the evidence at this path. Unless it can be opened, the store forgets it.
    #[doc(hidden)]
    pub fn probe_evidence(&mut self, path: &str) {
        if let Some(key) = evidence_key(path)
            && self.probes.evidence.insert(key)
        {
            self.probes.waiting.insert(key);
            self.submit_probes();
            self.moved = true;
        }
    }

    /// Whether that probe has yet to end.
    #[doc(hidden)]
    pub fn is_probing_evidence(&self, path: &str) -> bool {
        evidence_key(path).is_some_and(|key| self.probes.evidence.contains(&key))
    }

    /// The names of the evidence that was forgotten since the last call.
    #[doc(hidden)]
    pub fn take_lost_evidence(&mut self) -> Vec<String> {
        std::mem::take(&mut self.probes.lost_evidence)
    }

    fn submit_probes(&mut self) {
        while self.probes.in_flight < PROBES_MAX
            && let Some(key) = self.probes.waiting.pop_first()
        {
            let (place, bytes) = self.files.get(&key).map_or((None, 0), |file| (file.place, file.bytes));
            let (name, bytes) =
                place.map_or((key.name(), bytes), |at| (bundle_name(at.bundle), at.offset + bytes));
            let (name, bytes) =
                if self.probes.evidence.contains(&key) { (key.evidence(), 1) } else { (name, bytes) };
            self.probes.in_flight += 1;
            let open = Op::Open { name: name.clone(), mode: OpenMode::ReadOnly };
            self.io.submit(Purpose::Probe { group: key.group, name, bytes }, open);
        }
    }

    pub(super) fn on_probed(&mut self, group: GroupId, name: &str, bytes: u64, completion: Completion) {
        let evidence = FileKey::parse_evidence(name);
        let is_lost = match completion.result {
            Ok(Done::Opened { file, len }) => {
                self.io.close(file);
                len < bytes
            }
            // In doubt, a state is rather saved twice. A lack of descriptors is no doubt, and would end every long refill.
            result => result.is_err_and(|error| {
                error.errno == libc::ENOENT || (evidence.is_some() && !error.is_postponed())
            }),
        };
        if let Some(key) = evidence {
            self.probes.evidence.remove(&key);
            if is_lost {
                self.evidence.retain(|known| *known != key);
                self.probes.lost_evidence.push(name.to_owned());
            }
        } else {
            if is_lost {
                self.lose(name);
            }
            self.probes.checked.push(group);
        }
        self.probes.in_flight -= 1;
        self.submit_probes();
    }
}

fn evidence_key(path: &str) -> Option<FileKey> {
    FileKey::parse_evidence(path.rsplit('/').next()?)
}
