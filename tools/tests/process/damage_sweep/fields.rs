//! Where each file's metadata is. This follows the format specifications, and uses none of the product's readers.

use std::ops::Range;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    Directory,
    /// Its contents have no meaning.
    Opaque,
    CrashMarker,
    NodeFile,
    Segment,
    Marks,
    Snapshot,
    Bundle,
    StoreVersion,
    Journal,
    JournalMark,
    Inventory,
    Current,
    TableList,
    Table,
}

pub(super) struct Field {
    /// `structure.field`
    pub(super) name: String,
    pub(super) bytes: Range<usize>,
}

/// The group whose bundle is damaged.
pub(super) const BUNDLED_GROUP: usize = 12;
const BLOCK: usize = 4096;

// Consecutive fields, with their lengths.
const SEGMENT: &str = "magic:8 version:4 checksum:4 log:8 id:8 size:8 start:8 predecessor:8 link:4 zero:4 \
    durable-end:8 oldest:8 trim:8";
const BATCH: &str = "magic:4 length:4 segment:8 position:8 durable-end:8 link:4 checksum:4 records:4 digest:4 \
    states:4 replaced:4 zero:8";
const RECORD: &str = "checksum:4 length:3 kind:1 widths:1 stream:1 index:1";
const MARK: &str =
    "magic:8 version:4 checksum:4 log:8 number:8 durable-end:8 segment:8 closed:4 length:4 distance:8";
const SNAPSHOT: &str = "magic:8 version:4 checksum:4 id:8 group:8 index:8 term:8 configuration-index:8 sessions:8 \
    content-length:8 stored-length:8 file-length:8 generation:4 chunk-size:4 content-checksum:4 file-checksum:4 \
    compression:4 configuration-length:4 zero:16 configuration:4";
const CHUNK: &str = "checksum:4 length:4 id:8 number:8 offset:8 payload:16";
const BUNDLE: &str =
    "magic:8 version:4 checksum:4 number:8 count:8 group:8 index:8 id:8 generation:4 length:4";
const JOURNAL_ITEM: &str =
    "tag:1 type:1 compression:1 keyspace:8 key-length:2 value-length:4 stored-length:4 key:1";
const LISTED_TABLE: &str = "id:8 checksum-type:1 checksum:16 seqno:8";
const TABLE_BLOCK: &str = "magic:4 type:1 checksum:16 stored-length:4 length:4 header-checksum:4 payload:4";

impl Layout {
    pub(super) fn fields(self, bytes: &[u8]) -> Vec<Field> {
        let mut file = File { bytes, fields: Vec::new() };
        match self {
            _ if bytes.is_empty() => {}
            Layout::Directory | Layout::Opaque => file.add("file", 0, "start:1"),
            Layout::CrashMarker => {
                file.add("header", 0, "magic:4 version:4 program:8 several:8 stage:8");
                file.add("lane", 64, "state:8 group:8 first:8 last:8");
                file.add("suspect", 256 * 64, "deaths:8 group:8 first:8 last:8 latest:8 checksum:8");
            }
            Layout::NodeFile => {
                let body = number(bytes, 12, 4);
                file.add("file", 0, &format!("magic:4 checksum:4 version:2 zero:2 length:4 body:{body}"));
            }
            Layout::Segment => file.segment(),
            Layout::Marks => {
                let mut slots = [0, 16 * BLOCK];
                slots.sort_by_key(|slot| number(bytes, slot + 24, 8));
                file.add("older-mark", slots[0], MARK);
                file.add("newer-mark", slots[1], MARK);
            }
            Layout::Snapshot => file.snapshot(0),
            Layout::Bundle => {
                file.add("index", 0, BUNDLE);
                file.add("index-copy", bytes.len() - BLOCK, BUNDLE);
                file.snapshot(bundled_snapshot(bytes).unwrap());
            }
            Layout::StoreVersion => file.add("file", 0, "magic:3 version:1"),
            Layout::Journal => file.journal(),
            Layout::JournalMark => file.add("file", 0, "journal:8 offset:8 checksum:8"),
            Layout::Inventory => {
                file.add("file", 0, "version:8 list:8");
                file.add("table", 16, "id:8 checksum:8 time:8 rows:8");
                file.add("end", bytes.len() - 8, "checksum:8");
            }
            Layout::Current => file.add("file", 0, "list:8 checksum:16 checksum-type:1"),
            Layout::TableList | Layout::Table => file.archive(),
        }
        file.fields
    }
}

impl Field {
    /// The offset and mask of the bit to flip. It changes a number by much: it is the highest that is set, or else one in the middle.
    pub(super) fn bit(&self, bytes: &[u8]) -> (usize, u8) {
        let highest = self.bytes.clone().rfind(|at| bytes[*at] != 0);
        highest.map_or((self.bytes.start + self.bytes.len() / 2, 1), |at| (at, 1 << bytes[at].ilog2()))
    }
}

/// The offset of the snapshot of [`BUNDLED_GROUP`], if this is a bundle that has one.
pub(super) fn bundled_snapshot(bytes: &[u8]) -> Option<usize> {
    let index = bytes.starts_with(b"LDBNDL").then(|| bytes[32..BLOCK].chunks(32))?;
    let before = index.clone().position(|entry| number(entry, 0, 8) == BUNDLED_GROUP)?;
    Some(BLOCK + index.take(before).map(|entry| number(entry, 28, 4)).sum::<usize>())
}

/// A little-endian number.
pub(super) fn number(bytes: &[u8], at: usize, len: usize) -> usize {
    bytes[at..at + len].iter().rfold(0, |number, byte| number << 8 | usize::from(*byte))
}

struct File<'a> {
    bytes: &'a [u8],
    fields: Vec<Field>,
}

impl File<'_> {
    fn add(&mut self, structure: &str, mut at: usize, fields: &str) {
        for (name, len) in fields.split_whitespace().map(|field| field.split_once(':').unwrap()) {
            let end = at + len.parse::<usize>().unwrap();
            self.fields.push(Field { name: format!("{structure}.{name}"), bytes: at..end });
            at = end;
        }
    }

    /// The header, the seal, and the last batch that has a log entry after its directory.
    fn segment(&mut self) {
        let (bytes, mut at, mut last) = (self.bytes, BLOCK, None);
        self.add("header", 0, SEGMENT);
        let begins =
            |at: usize, magic| bytes[at..].starts_with(magic) && bytes[at + 8..at + 16] == bytes[24..32];
        while begins(at, b"LDB2") {
            let (directory, end) = (at + 64, at + number(bytes, at + 4, 4));
            let widths: usize = (0..4).map(|n| 1 << (bytes[directory + 8] >> (2 * n) & 3)).sum();
            let record = (directory + 9 + widths + number(bytes, directory + 4, 3)).next_multiple_of(8);
            if record < end && bytes[record + 7] >> 4 == 1 {
                last = Some((at, record));
            }
            at = end.next_multiple_of(BLOCK);
        }
        if let Some((batch, record)) = last {
            self.add("batch", batch, BATCH);
            self.add("directory", batch + 64, RECORD);
            self.add("entry", record, RECORD);
        }
        if begins(at, b"LDS2") {
            self.add("seal", at, BATCH);
        }
    }

    fn snapshot(&mut self, at: usize) {
        assert!(self.bytes[at..].starts_with(b"LDSNAP"), "no snapshot at {at}");
        self.add("header", at, SNAPSHOT);
        self.add("chunk", at + BLOCK, CHUNK);
    }

    fn journal(&mut self) {
        let (bytes, mut at, mut batches) = (self.bytes, 0, Vec::new());
        while bytes.get(at) == Some(&1) {
            let skip = |item, _| item + 21 + number(bytes, item + 11, 2) + number(bytes, item + 17, 4);
            let end = (0..number(bytes, at + 1, 4)).fold(at + 13, skip);
            assert_eq!(&bytes[end + 9..end + 12], b"FJL", "the journal's format has changed");
            batches.push((at, end));
            at = end + 13;
        }
        for (which, (start, end)) in [("first", batches[0]), ("last", batches[batches.len() - 1])] {
            self.add(&format!("{which}-batch"), start, "tag:1 count:4 seqno:8");
            self.add(&format!("{which}-item"), start + 13, JOURNAL_ITEM);
            self.add(&format!("{which}-end"), end, "tag:1 checksum:8 magic:4");
        }
    }

    /// Tables and their list consist of named sections, a table of contents and a trailer.
    fn archive(&mut self) {
        let (bytes, trailer) = (self.bytes, self.bytes.len() - 38);
        assert!(bytes[trailer..].starts_with(b"SFA!"), "the format of tables has changed");
        self.add("trailer", trailer, "magic:4 version:1 checksum-type:1 checksum:16 offset:8 length:8");
        let contents = number(bytes, trailer + 22, 8);
        self.add("contents", contents, "magic:4 count:4 offset:8 length:8 name-length:2 name:1");
        let mut entry = contents + 8;
        while entry < trailer {
            let (at, end) = (number(bytes, entry, 8), entry + 18 + number(bytes, entry + 16, 2));
            match std::str::from_utf8(&bytes[entry + 18..end]).unwrap() {
                "tables" => self.levels(at),
                name if bytes[at..].starts_with(b"LSM") => self.add(name, at, TABLE_BLOCK),
                name => self.add("section", at, &format!("{name}:1")),
            }
            entry = end;
        }
    }

    fn levels(&mut self, start: usize) {
        let (bytes, mut at, mut runs) = (self.bytes, start + 1, Vec::new());
        self.add("levels", start, "count:1 runs:1");
        for _ in 0..bytes[start] {
            at = (0..bytes[at]).fold(at + 1, |run, _| {
                runs.push(run);
                run + 4 + 33 * number(bytes, run, 4)
            });
        }
        for (name, run) in
            [("first-run", runs[0]), ("last-run", runs[runs.len() - 1])].into_iter().take(runs.len())
        {
            self.add(name, run, &format!("count:4 {LISTED_TABLE}"));
        }
    }
}
