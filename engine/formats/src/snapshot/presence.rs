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

    fn submit_probes(&mut self) {
        while self.probes.in_flight < PROBES_MAX
            && let Some(key) = self.probes.waiting.pop_first()
        {
            let (place, bytes) = self.files.get(&key).map_or((None, 0), |file| (file.place, file.bytes));
            let (name, bytes) =
                place.map_or((key.name(), bytes), |at| (bundle_name(at.bundle), at.offset + bytes));
            self.probes.in_flight += 1;
            let open = Op::Open { name: name.clone(), mode: OpenMode::ReadOnly };
            self.io.submit(Purpose::Probe { group: key.group, name, bytes }, open);
        }
    }

    pub(super) fn on_probed(&mut self, group: GroupId, name: &str, bytes: u64, completion: Completion) {
        let is_lost = match completion.result {
            Ok(Done::Opened { file, len }) => {
                self.io.close(file);
                len < bytes
            }
            result => result.is_err_and(|error| error.errno == libc::ENOENT),
        };
        if is_lost {
            self.lose(name);
        }
        self.probes.checked.push(group);
        self.probes.in_flight -= 1;
        self.submit_probes();
    }
}
