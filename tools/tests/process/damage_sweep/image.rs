//! A directory's contents, in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Entry {
    Directory,
    File(Vec<u8>),
}

/// Paths are relative, and the directory itself has the empty one.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Image(pub(super) BTreeMap<String, Entry>);

impl Image {
    /// Leaves out what a running node deletes meanwhile.
    pub(super) fn read(root: &Path) -> Image {
        let (mut image, mut paths) = (Image::default(), vec![root.to_owned()]);
        while let Some(path) = paths.pop() {
            let entry = match path.read_dir() {
                Ok(children) => {
                    paths.extend(children.map(|child| child.unwrap().path()));
                    Entry::Directory
                }
                Err(_) => match std::fs::read(&path) {
                    Err(error) if error.kind() == ErrorKind::NotFound => continue,
                    bytes => Entry::File(bytes.unwrap()),
                },
            };
            image.0.insert(path.strip_prefix(root).unwrap().to_str().unwrap().to_owned(), entry);
        }
        image
    }

    /// Creates `to` as a copy of the file or directory `from`.
    pub(super) fn write(&self, from: &str, to: &Path) {
        for (path, entry) in self.0.iter().filter(|(path, _)| is_within(path, from)) {
            entry.write(&join(to, path[from.len()..].trim_start_matches('/')));
        }
    }

    pub(super) fn get(&self, path: &str) -> Option<&Entry> {
        self.0.get(path)
    }

    /// Empty unless `path` is a file.
    pub(super) fn bytes(&self, path: &str) -> &[u8] {
        if let Some(Entry::File(bytes)) = self.get(path) { bytes } else { &[] }
    }

    /// The paths that are in only one of the two, or have different contents.
    pub(super) fn differences<'a>(&'a self, other: &'a Image) -> BTreeSet<&'a str> {
        let paths = self.0.keys().chain(other.0.keys()).map(String::as_str);
        paths.filter(|path| self.get(path) != other.get(path)).collect()
    }
}

impl Entry {
    pub(super) fn write(&self, path: &Path) {
        match self {
            Entry::Directory => std::fs::create_dir_all(path).unwrap(),
            Entry::File(bytes) => std::fs::write(path, bytes).unwrap(),
        }
    }
}

pub(super) fn is_within(path: &str, outer: &str) -> bool {
    Path::new(path).starts_with(outer)
}

/// `Path::join` would add a slash for the empty path.
pub(super) fn join(root: &Path, path: &str) -> PathBuf {
    if path.is_empty() { root.to_owned() } else { root.join(path) }
}

/// Removes a file or directory, if it exists.
pub(super) fn remove(path: &Path) {
    if path.is_dir() {
        std::fs::remove_dir_all(path).unwrap();
    } else if path.exists() {
        std::fs::remove_file(path).unwrap();
    }
}
