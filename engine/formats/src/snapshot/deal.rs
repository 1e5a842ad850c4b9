//! Dealing snapshots out to other directories, when a node's number of cores changes. The old directories stay as they are.
//!
//! A file of its own gets a second name. A bundle mixes groups, so its snapshots are copied into new bundles.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use logdrive_shard::{GroupId, LogIndex};

use super::bundle_format::{BUNDLE_BYTES_MAX, INDEX_BYTES, Index, MEMBERS_MAX, Member, second_index_at};
use super::names::{FileKey, bundle_name};
use super::offline::{Depth, evidence_in, examine_all, find};

/// A file or a bundle whose snapshots are all intact.
#[derive(Debug)]
pub struct Verified {
    path: PathBuf,
    contents: Contents,
}

#[derive(Debug)]
enum Contents {
    File(FileKey),
    Bundle(Index),
    /// A state that was set aside. It is kept unread.
    Evidence,
}

/// Why snapshots were not dealt out.
#[derive(Debug)]
pub enum DealError {
    Damaged(PathBuf),
    Io(PathBuf, io::Error),
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> DealError {
    move |error| DealError::Io(path.to_owned(), error)
}

impl Verified {
    /// Checks every byte of a core's complete snapshots. A start makes up for a damaged one with compacted entries, which are not copied.
    pub fn all_in(dir: &Path) -> Result<Vec<Verified>, DealError> {
        if !dir.exists() {
            return Ok(Vec::new());
        }
        let files =
            find(dir).map_err(failed(dir))?.files.into_iter().filter(|file| file.parent() == Some(dir));
        let evidence = evidence_in(dir).map_err(failed(dir))?.into_iter();
        let evidence = evidence.map(|(path, _)| Ok(Verified { path, contents: Contents::Evidence }));
        files.map(Verified::new).chain(evidence).collect()
    }

    fn new(path: PathBuf) -> Result<Verified, DealError> {
        let examined = examine_all(&path, Depth::All).map_err(failed(&path))?;
        let (contents, snapshots) = match path.file_name().and_then(|name| FileKey::parse(name.to_str()?)) {
            Some(key) => (Contents::File(key), 1),
            None => {
                let bytes = std::fs::read(&path).map_err(failed(&path))?;
                let copy_at =
                    |at: u64| Index::decode(bytes.get(at as usize..)?.get(..INDEX_BYTES)?, None).ok();
                let Some(index) = copy_at(0).or_else(|| copy_at(second_index_at(bytes.len() as u64))) else {
                    return Err(DealError::Damaged(path));
                };
                let snapshots = index.members.len();
                (Contents::Bundle(index), snapshots)
            }
        };
        // Damage to one copy of an index is listed first, and does no harm.
        let intact = examined.iter().rev().take_while(|snapshot| snapshot.damages.is_empty()).count();
        if intact < snapshots { Err(DealError::Damaged(path)) } else { Ok(Verified { path, contents }) }
    }

    /// The group and the index of each snapshot.
    pub fn positions(&self) -> Vec<(GroupId, LogIndex)> {
        match &self.contents {
            Contents::Evidence => Vec::new(),
            Contents::File(key) => vec![(key.group, key.index)],
            Contents::Bundle(index) => {
                index.members.iter().map(|member| (member.key.group, member.key.index)).collect()
            }
        }
    }

    /// Leaves out the snapshots of the other groups. `None` if there is no snapshot left.
    pub fn only(mut self, is_wanted: &dyn Fn(GroupId) -> bool) -> Option<Verified> {
        if let Contents::Bundle(index) = &mut self.contents {
            index.members.retain(|member| is_wanted(member.key.group));
        }
        let is_evidence = matches!(self.contents, Contents::Evidence);
        (is_evidence || self.positions().iter().any(|(group, _)| is_wanted(*group))).then_some(self)
    }

    /// The space that dealing it out takes.
    pub fn copied_bytes(&self) -> u64 {
        match &self.contents {
            Contents::File(_) | Contents::Evidence => 0,
            Contents::Bundle(index) => index.file_bytes(),
        }
    }
}

/// Puts each snapshot into the directory that `home` names. The files are then durable, but their names are not.
pub fn deal_out(files: &[Verified], home: &dyn Fn(GroupId) -> PathBuf) -> Result<(), DealError> {
    let (mut bundlers, mut bundled) = (BTreeMap::new(), BTreeSet::new());
    for Verified { path, contents } in files {
        match contents {
            Contents::File(key) => link(path, &home(key.group).join(key.name()))?,
            Contents::Evidence => {
                let mut new = home(GroupId(1)).join(path.file_name().unwrap_or_default());
                // Two cores may have one name.
                while new.exists() {
                    new.set_extension("other.evidence");
                }
                link(path, &new)?;
            }
            Contents::Bundle(index) => {
                let bytes = std::fs::read(path).map_err(failed(path))?;
                // An interrupted rewrite leaves a snapshot in two bundles.
                for member in index.members.iter().filter(|member| bundled.insert(member.key)) {
                    let file = bytes.get(member.offset as usize..(member.offset + member.bytes) as usize);
                    let file = file.ok_or_else(|| DealError::Damaged(path.clone()))?;
                    let bundler =
                        bundlers.entry(home(member.key.group)).or_insert_with_key(|dir| Bundler::new(dir));
                    bundler.add(member.key, file)?;
                }
            }
        }
    }
    bundlers.values_mut().try_for_each(Bundler::finish)
}

fn link(path: &Path, new: &Path) -> Result<(), DealError> {
    // Some file systems have no hard links.
    let copy = |_| std::fs::copy(path, new).and_then(|_| File::open(new)?.sync_all());
    std::fs::hard_link(path, new).or_else(copy).map_err(failed(new))
}

/// Fills one directory's bundles, one after the other.
struct Bundler {
    dir: PathBuf,
    index: Index,
    snapshots: Vec<u8>,
}

impl Bundler {
    fn new(dir: &Path) -> Bundler {
        Bundler {
            dir: dir.to_owned(),
            index: Index { bundle: 1, members: Vec::new() },
            snapshots: Vec::new(),
        }
    }

    fn add(&mut self, key: FileKey, file: &[u8]) -> Result<(), DealError> {
        let bytes = file.len() as u64;
        if self.index.members.len() == MEMBERS_MAX
            || self.index.file_bytes() + bytes > BUNDLE_BYTES_MAX as u64
        {
            self.finish()?;
        }
        self.index.members.push(Member { key, offset: (INDEX_BYTES + self.snapshots.len()) as u64, bytes });
        self.snapshots.extend_from_slice(file);
        Ok(())
    }

    /// Writes the present bundle, and reads it back.
    fn finish(&mut self) -> Result<(), DealError> {
        let (path, index) = (self.dir.join(bundle_name(self.index.bundle)), self.index.encode());
        let written = File::create_new(&path).and_then(|mut file| {
            [&index, &self.snapshots, &index].into_iter().try_for_each(|part| file.write_all(part))?;
            file.sync_all()
        });
        written.map_err(failed(&path))?;
        self.index = Index { bundle: self.index.bundle + 1, members: Vec::new() };
        self.snapshots.clear();
        Verified::new(path).map(drop)
    }
}
