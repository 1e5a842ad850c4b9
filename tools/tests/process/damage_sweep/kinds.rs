//! The kinds of files and directories that a node has.

use super::fields::{Layout, bundled_snapshot, number};
use super::image::Image;
use super::rows::LOADED;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Store {
    Memory,
    Disk,
    /// The rows of a `logdrive-db` program. The other two are the Redis server's.
    Ordered,
}

#[derive(Clone, Copy)]
pub(super) struct Kind {
    pub(super) name: &'static str,
    /// The path in the data directory. `#` stands for a decimal or hexadecimal number, and a final `*` for anything.
    pub(super) pattern: &'static str,
    pub(super) layout: Layout,
    /// It holds nothing that a start needs, so a running node may overlook its loss.
    pub(super) is_expendable: bool,
    /// It changes with every few writes, so an older copy can be from the same boot.
    pub(super) is_busy: bool,
    pick: Pick,
}

/// Which of the files that match a pattern is meant.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pick {
    Oldest,
    SecondOldest,
    SecondNewest,
    Newest,
    UnusedSegment,
    OldestWithLoadedRows,
}

const SEGMENT: &str = "core-0/wal-#.seg";
const SNAPSHOT: &str = "snapshots-0/0000000000000001-#-#-#.snapshot";
const TABLE: &str = "store/tree/keyspaces/1/tables/#";

const IN_ALL: &[Kind] = &[
    kind("data-dir", "", Layout::Directory).busy(),
    kind("data-lock", "LOCK", Layout::Opaque).expendable(),
    kind("applying", "applying", Layout::CrashMarker).expendable(),
    kind("identity", "identity", Layout::NodeFile),
    kind("manifest-a", "manifest-a", Layout::NodeFile).busy(),
    kind("manifest-b", "manifest-b", Layout::NodeFile).busy(),
    kind("placement", "placement", Layout::NodeFile),
    kind("nodes", "nodes", Layout::NodeFile),
    kind("peers", "peers", Layout::NodeFile).busy(),
    kind("ends", "ends", Layout::NodeFile),
    kind("times", "times", Layout::NodeFile).expendable(),
    kind("program", "program", Layout::NodeFile).expendable(),
    kind("spare-identity", "identity.new", Layout::Opaque).expendable(),
    kind("spare-nodes", "nodes.new", Layout::Opaque).expendable(),
    kind("spare-peers", "peers.new", Layout::Opaque).expendable(),
    kind("spare-ends", "ends.new", Layout::Opaque).expendable(),
    kind("log-dir", "core-0", Layout::Directory).busy(),
    kind("log-lock", "core-0/LOCK", Layout::Opaque).expendable(),
    kind("oldest-segment", SEGMENT, Layout::Segment).pick(Pick::Oldest),
    kind("middle-segment", SEGMENT, Layout::Segment).pick(Pick::SecondOldest),
    kind("newest-segment", SEGMENT, Layout::Segment).busy(),
    kind("spare-segment", SEGMENT, Layout::Opaque).pick(Pick::UnusedSegment).expendable(),
    kind("marks", "core-0/wal.marks", Layout::Marks).busy(),
    kind("snapshots-dir", "snapshots-0", Layout::Directory),
    kind("snapshots-lock", "snapshots-0/LOCK", Layout::Opaque).expendable(),
];

const IN_MEMORY: &[Kind] = &[
    kind("newest-snapshot", SNAPSHOT, Layout::Snapshot),
    kind("replaced-snapshot", SNAPSHOT, Layout::Snapshot).pick(Pick::SecondNewest).expendable(),
    // Unlike those, the log cannot stand in for these two.
    kind("vital-snapshot", "snapshots-0/0000000000000002-#-#-#.snapshot", Layout::Snapshot),
    kind("bundle", "snapshots-0/#.bundle", Layout::Bundle),
];

/// Keyspace 0 is fjall's list of keyspaces, and keyspace 1 has the rows.
const ON_DISK: &[Kind] = &[
    kind("restored", "restored", Layout::NodeFile),
    kind("store-dir", "store", Layout::Directory).busy(),
    kind("tree-dir", "store/tree", Layout::Directory).busy(),
    kind("store-lock", "store/tree/lock", Layout::Opaque).expendable(),
    kind("store-version", "store/tree/version", Layout::StoreVersion),
    kind("journal", "store/tree/#.jnl", Layout::Journal).busy(),
    kind("synced", "store/tree/synced", Layout::JournalMark).busy(),
    kind("inventory", "store/tree/inventory", Layout::Inventory),
    kind("keyspaces-dir", "store/tree/keyspaces", Layout::Directory),
    kind("meta-dir", "store/tree/keyspaces/0", Layout::Directory),
    kind("meta-current", "store/tree/keyspaces/0/current", Layout::Current),
    kind("meta-list", "store/tree/keyspaces/0/v#", Layout::TableList),
    kind("meta-tables-dir", "store/tree/keyspaces/0/tables", Layout::Directory),
    kind("meta-table", "store/tree/keyspaces/0/tables/#", Layout::Table),
    kind("rows-dir", "store/tree/keyspaces/1", Layout::Directory),
    kind("rows-current", "store/tree/keyspaces/1/current", Layout::Current),
    kind("rows-list", "store/tree/keyspaces/1/v#", Layout::TableList),
    kind("rows-tables-dir", "store/tree/keyspaces/1/tables", Layout::Directory),
    kind("oldest-table", TABLE, Layout::Table).pick(Pick::Oldest),
    kind("newest-table", TABLE, Layout::Table),
];

/// Ordered rows have tables apart from the records, which the oldest table holds.
const OF_ROWS: &[Kind] = &[kind("loaded-table", TABLE, Layout::Table).pick(Pick::OldestWithLoadedRows)];

/// Known, but not damaged: other groups' snapshots, unfinished files, and the evidence that a repair keeps.
const NOT_SWEPT: &[&str] = &[
    "snapshots-0/#-#-#-#.snapshot",
    "snapshots-0/#-#-#-#.snapshot-tmp",
    "snapshots-0/#-#-#-#.snapshot-part",
    "snapshots-0/#.snapshot-tmp",
    "core-0/wal-#.new",
    "placement.new",
    "program.new",
    "restored.new",
    "store/tree/.tmp",
    "store/tree/keyspaces/#/.tmp*",
    "store/damaged",
    "store/damaged/#.table",
    "store/damaged/#.jnl.#",
];

impl Store {
    /// The kinds that are damaged. Outside its store, a node with rows has the same files as the others.
    pub(super) fn kinds(self) -> impl Iterator<Item = &'static Kind> + Clone {
        let (common, own) = match self {
            Store::Memory => (IN_ALL, IN_MEMORY),
            Store::Disk => (IN_ALL, ON_DISK),
            Store::Ordered => (ON_DISK, OF_ROWS),
        };
        common
            .iter()
            .chain(own)
            .filter(move |kind| self != Store::Ordered || kind.pattern.starts_with("store"))
    }

    /// Fails if the directory has a file of an unknown kind.
    pub(super) fn check_all_known(self, image: &Image) -> Result<(), String> {
        let patterns = self.kinds().chain(IN_ALL).map(|kind| kind.pattern).chain(NOT_SWEPT.iter().copied());
        let is_unknown = |path: &&String| !patterns.clone().any(|pattern| matches(pattern, path));
        let unknown: Vec<_> = image.0.keys().filter(is_unknown).collect();
        if unknown.is_empty() { Ok(()) } else { Err(format!("add these to {}: {unknown:?}", file!())) }
    }

    /// Fails unless each kind has a file of its own.
    pub(super) fn check_all_present(self, image: &Image) -> Result<(), String> {
        let mut taken = Vec::new();
        for kind in self.kinds() {
            let path = kind.find(image).filter(|path| !taken.contains(path));
            taken.push(path.ok_or_else(|| format!("no {} among {:?}", kind.name, image.0.keys()))?);
        }
        Ok(())
    }
}

const fn kind(name: &'static str, pattern: &'static str, layout: Layout) -> Kind {
    Kind { name, pattern, layout, is_expendable: false, is_busy: false, pick: Pick::Newest }
}

impl Kind {
    const fn expendable(self) -> Kind {
        Kind { is_expendable: true, ..self }
    }

    const fn busy(self) -> Kind {
        Kind { is_busy: true, ..self }
    }

    const fn pick(self, pick: Pick) -> Kind {
        Kind { pick, ..self }
    }

    pub(super) fn find<'a>(&self, image: &'a Image) -> Option<&'a str> {
        let is_wanted = |path: &&str| match self.layout {
            Layout::Bundle => bundled_snapshot(image.bytes(path)).is_some(),
            _ => is_unused_segment(image, path) == (self.pick == Pick::UnusedSegment),
        };
        let mut paths = self.family(image).into_iter().filter(is_wanted);
        match self.pick {
            Pick::Oldest | Pick::UnusedSegment => paths.next(),
            Pick::OldestWithLoadedRows => {
                paths.find(|path| image.bytes(path).windows(LOADED.len()).any(|bytes| bytes == LOADED))
            }
            Pick::SecondOldest => paths.nth(1),
            Pick::SecondNewest => paths.nth_back(1),
            Pick::Newest => paths.next_back(),
        }
    }

    /// All paths that match the pattern, oldest first.
    pub(super) fn family<'a>(&self, image: &'a Image) -> Vec<&'a str> {
        let mut paths: Vec<_> =
            image.0.keys().map(String::as_str).filter(|path| matches(self.pattern, path)).collect();
        paths.sort_by_key(|path| path.len());
        paths
    }
}

/// A used segment has the id of its name in its header.
fn is_unused_segment(image: &Image, path: &str) -> bool {
    matches(SEGMENT, path) && !path.ends_with(&format!("{:016x}.seg", number(image.bytes(path), 24, 8)))
}

fn matches(pattern: &str, path: &str) -> bool {
    let Some((start, pattern)) = pattern.split_once('#') else {
        return pattern.strip_suffix('*').map_or(pattern == path, |start| path.starts_with(start));
    };
    path.strip_prefix(start).is_some_and(|path| {
        let rest = path.trim_start_matches(|c: char| c.is_ascii_hexdigit());
        rest.len() < path.len() && matches(pattern, rest)
    })
}

#[test]
fn unknown_or_absent_kind_is_an_error() {
    let image = |path: &str| Image([(path.to_owned(), super::image::Entry::Directory)].into());
    assert_eq!(Store::Disk.check_all_known(&image("store/tree/12.jnl")), Ok(()));
    for path in ["votes", "store/tree/.jnl", "store/tree/12.jnl.old"] {
        assert!(Store::Disk.check_all_known(&image(path)).unwrap_err().contains(path));
    }
    assert!(Store::Disk.check_all_present(&image("")).unwrap_err().contains("no data-lock"));
}
