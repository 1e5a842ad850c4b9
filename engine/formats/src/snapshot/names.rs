//! Snapshot ids and file names.

use logdrive_shard::{GroupId, LogIndex};

const SUFFIX: &str = ".snapshot";
const TEMPORARY: &str = ".snapshot-tmp";
const PARTIAL: &str = ".snapshot-part";
const EVIDENCE: &str = ".evidence";
const BUNDLE: &str = ".bundle";
/// The number of hex digits for the group, generation, index and id.
const WIDTHS: [usize; 4] = [16, 8, 16, 16];

/// The fields encoded in a file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FileKey {
    pub(super) group: GroupId,
    pub(super) life: u32,
    pub(super) index: LogIndex,
    pub(super) id: SnapshotId,
}

impl FileKey {
    fn stem(self) -> String {
        format!("{:016x}-{:08x}-{:016x}-{:016x}", self.group.0, self.life, self.index.0, self.id.0)
    }

    /// The name of the complete file.
    pub(super) fn name(self) -> String {
        self.stem() + SUFFIX
    }

    /// The name of a complete file that is kept as evidence.
    pub(super) fn evidence(self) -> String {
        self.stem() + EVIDENCE
    }

    /// The name while it is written.
    pub(super) fn temporary(self) -> String {
        self.stem() + TEMPORARY
    }

    /// The name while it is received.
    pub(super) fn partial(self) -> String {
        self.stem() + PARTIAL
    }

    /// Parses the name of a complete file.
    pub(super) fn parse(name: &str) -> Option<FileKey> {
        FileKey::parse_stem(name.strip_suffix(SUFFIX)?)
    }

    /// Parses the name of a partly received file.
    pub(super) fn parse_partial(name: &str) -> Option<FileKey> {
        FileKey::parse_stem(name.strip_suffix(PARTIAL)?)
    }

    /// Parses the name of a file that is kept as evidence.
    pub(super) fn parse_evidence(name: &str) -> Option<FileKey> {
        FileKey::parse_stem(name.strip_suffix(EVIDENCE)?)
    }

    fn parse_stem(stem: &str) -> Option<FileKey> {
        let mut numbers = [0; 4];
        let mut fields = stem.split('-');
        for (number, width) in numbers.iter_mut().zip(WIDTHS) {
            let field = fields.next().filter(|field| field.len() == width)?;
            let digits = |c: u8| c.is_ascii_digit() || (b'a'..=b'f').contains(&c);
            *number = u64::from_str_radix(field, 16).ok().filter(|_| field.bytes().all(digits))?;
        }
        let [group, life, index, id] = numbers;
        let life = u32::try_from(life).ok()?;
        let key = FileKey { group: GroupId(group), life, index: LogIndex(index), id: SnapshotId(id) };
        fields.next().is_none().then_some(key)
    }
}

/// The name of a complete bundle.
pub(super) fn bundle_name(bundle: u64) -> String {
    format!("{bundle:016x}{BUNDLE}")
}

/// The name of a bundle while it is written.
pub(super) fn bundle_temporary(bundle: u64) -> String {
    format!("{bundle:016x}{TEMPORARY}")
}

/// Parses the name of a complete bundle.
pub(super) fn parse_bundle(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_suffix(BUNDLE)?, 16).ok().filter(|bundle| bundle_name(*bundle) == name)
}

/// Whether this is the name of a partly written file.
pub(super) fn is_temporary(name: &str) -> bool {
    name.ends_with(TEMPORARY)
}

/// Whether this is the name of a file that is kept as evidence.
pub(super) fn is_evidence(name: &str) -> bool {
    name.ends_with(EVIDENCE)
}

/// Whether this is the name of a partly received file.
pub(super) fn is_partial(name: &str) -> bool {
    name.ends_with(PARTIAL)
}

/// A snapshot's globally unique id. It is chosen when writing starts, appears in the file name, the header
/// and every chunk, and stays the same in copies on other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotId(pub u64);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_round_trip_and_foreign_names_are_rejected() {
        let key = FileKey { group: GroupId(7), life: 2, index: LogIndex(u64::MAX), id: SnapshotId(0xabc) };
        assert_eq!(key.name(), "0000000000000007-00000002-ffffffffffffffff-0000000000000abc.snapshot");
        assert_eq!(FileKey::parse(&key.name()), Some(key));
        assert!(is_temporary(&key.temporary()) && !is_temporary(&key.name()));
        assert!(is_partial(&key.partial()) && !is_partial(&key.name()) && !is_temporary(&key.partial()));
        assert_eq!(
            (FileKey::parse_partial(&key.partial()), FileKey::parse_partial(&key.name())),
            (Some(key), None)
        );
        let upper = key.name().to_uppercase().replace(".SNAPSHOT", ".snapshot");
        for other in [
            &key.temporary(),
            &key.partial(),
            "LOCK",
            "7-2-3-4.snapshot",
            &upper,
            &format!("x{}", key.name()),
        ] {
            assert_eq!(FileKey::parse(other), None, "{other}");
        }
    }
}
