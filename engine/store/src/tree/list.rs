//! fjall's list of tables, which the store reads and writes itself.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use lsm_tree::SeqNo;
use xxhash_rust::xxh3::xxh3_128;

use super::files::{TEMPORARY, at, contents, damaged, read, section_start, sync_parent, take};

pub(super) type TableId = u64;

/// fjall's first level has up to 255 layers, and each of these further levels has one.
pub(super) const LOWER_LEVELS: usize = 6;

/// A keyspace's list of tables.
pub(super) struct List {
    /// Rises with each change.
    pub(super) number: u64,
    /// Newest first.
    pub(super) layers: Vec<Vec<Listed>>,
}

#[derive(Default)]
pub(super) struct Listed {
    pub(super) id: TableId,
    /// Of the table's first file. Released builds rewrite a table under its name, and do not update this.
    pub(super) checksum: u128,
    /// Is added to the sequence numbers in the file.
    pub(super) base_seqno: SeqNo,
    // These two follow from its place.
    pub(super) path: PathBuf,
    pub(super) is_pinned: bool,
}

pub(super) fn path(keyspace: &Path, number: u64) -> PathBuf {
    keyspace.join(format!("v{number}"))
}

impl List {
    /// Reads the list that `current` names. fjall writes the list's checksum there, but never compares it.
    pub(super) fn read(keyspace: &Path) -> io::Result<List> {
        let current = keyspace.join("current");
        let found = read(&current)?;
        let number =
            u64::from_le_bytes(*found.first_chunk().ok_or_else(|| damaged(&current, "is cut short"))?);
        let path = path(keyspace, number);
        let bytes = read(&path).map_err(|error| {
            io::Error::new(error.kind(), format!("{error}, and {} names it", current.display()))
        })?;
        if found != pointer(number, &bytes) {
            return Err(damaged(&path, format!("does not match its checksum in {}", current.display())));
        }
        Ok(List { number, layers: decode(keyspace, &bytes).map_err(at(&path))? })
    }

    pub(super) fn tables(&self) -> impl Iterator<Item = &Listed> {
        self.layers.iter().flatten()
    }

    /// Writes all that [`List::switch`] needs. A start still finds the previous list.
    pub(super) fn prepare(&self, keyspace: &Path) -> io::Result<()> {
        let write = |path: &Path, bytes: &[u8]| {
            File::create(path).and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
        };
        let (path, bytes) = (path(keyspace, self.number), self.encode()?);
        write(&path, &bytes)
            .and_then(|()| write(&keyspace.join(TEMPORARY), &pointer(self.number, &bytes)))
            .and_then(|()| sync_parent(&path))
            .inspect_err(|_| drop(std::fs::remove_file(&path)))
    }

    /// Makes the prepared list the current one. After an error, a start may find either.
    pub(super) fn switch(keyspace: &Path) -> io::Result<()> {
        std::fs::rename(keyspace.join(TEMPORARY), keyspace.join("current"))?;
        File::open(keyspace)?.sync_all()
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        let (first, lower) = self.layers.split_at(self.layers.len().saturating_sub(LOWER_LEVELS));
        let empty = std::iter::repeat_n(&[][..], LOWER_LEVELS - lower.len());
        let mut tables = vec![1 + LOWER_LEVELS as u8];
        for level in [first].into_iter().chain(empty).chain(lower.chunks(1)) {
            tables.push(u8::try_from(level.len()).map_err(io::Error::other)?);
            for layer in level {
                tables.extend((layer.len() as u32).to_le_bytes());
                for table in layer {
                    tables.extend(table.id.to_le_bytes());
                    tables.push(0);
                    tables.extend(table.checksum.to_le_bytes());
                    tables.extend(table.base_seqno.to_le_bytes());
                }
            }
        }
        Ok(archive(&[
            ("format_version", &[3]),
            ("crate_version", b"3.1.10"),
            ("tree_type", &[0]),
            ("level_count", &tables[..1]),
            ("filter_hash_type", &[0]),
            ("tables", &tables),
            ("blob_files", &[0; 4]),
            ("blob_gc_stats", &[0; 4]),
        ]))
    }
}

/// The content of `current`.
fn pointer(number: u64, list: &[u8]) -> Vec<u8> {
    [&number.to_le_bytes()[..], &xxh3_128(list).to_le_bytes(), &[0]].concat()
}

/// Named sections, their table of contents and a trailer.
fn archive(sections: &[(&str, &[u8])]) -> Vec<u8> {
    let (mut body, mut contents) = (Vec::new(), [*b"TOC!", (sections.len() as u32).to_le_bytes()].concat());
    let place =
        |before: &[u8], part: &[u8]| [before, part].map(|it| (it.len() as u64).to_le_bytes()).concat();
    for (name, bytes) in sections {
        contents.extend(place(&body, bytes));
        contents.extend((name.len() as u16).to_le_bytes());
        contents.extend(name.as_bytes());
        body.extend_from_slice(bytes);
    }
    [&body[..], &contents, b"SFA!\x01\0", &xxh3_128(&contents).to_le_bytes(), &place(&body, &contents)]
        .concat()
}

fn decode(keyspace: &Path, bytes: &[u8]) -> io::Result<Vec<Vec<Listed>>> {
    let start = section_start(contents(bytes, 0).ok_or(ErrorKind::InvalidData)?, b"tables")?;
    let (reader, mut layers) = (&mut bytes.get(start as usize..).unwrap_or_default(), Vec::new());
    for level in 0..u8::from_le_bytes(take(reader)?) {
        for _layer in 0..u8::from_le_bytes(take(reader)?) {
            let mut tables = Vec::new();
            for _ in 0..u32::from_le_bytes(take(reader)?) {
                let (id, [_checksum_type]) = (u64::from_le_bytes(take(reader)?), take(reader)?);
                let (checksum, base_seqno) =
                    (u128::from_le_bytes(take(reader)?), u64::from_le_bytes(take(reader)?));
                let path = keyspace.join(format!("tables/{id}"));
                tables.push(Listed { id, checksum, base_seqno, path, is_pinned: level == 0 });
            }
            layers.push(tables);
        }
    }
    Ok(layers)
}
