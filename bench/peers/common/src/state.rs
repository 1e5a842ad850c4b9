//! A group's state: a checksum of its entries, or a key-value map with snapshots in files.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use clap::Args;
use hashbrown::HashMap;

use crate::clients::Clients;
use crate::digest::{Digest, mix};
use crate::load::{Load, Window};

/// A command is a key of this size, followed by its value.
pub(crate) const KEY_BYTES: usize = 8;
/// As in logdrive, a snapshot needs this many new entries, and a log of this many times its own size.
const SNAPSHOT_ENTRIES_MIN: u64 = 10_000;
const SNAPSHOT_EXPANSION: u64 = 2;

/// Selects the state and the clients.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct StateOptions {
    /// Keep a map of this many keys instead of a checksum. The clients are then tokio tasks, which write to any group.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    pub key_count: Option<u64>,
}

type Map = HashMap<Box<[u8]>, Box<[u8]>>;

/// One group's state machine.
#[derive(Default)]
pub struct State {
    digest: Digest,
    map: Option<Map>,
}

impl StateOptions {
    /// The states of a node's groups, with every key present. All nodes get the same ones.
    pub fn preload(self, load: &Load) -> Vec<State> {
        let new = |_| State { digest: Digest::default(), map: self.key_count.map(|_| Map::new()) };
        let (mut states, mut values): (Vec<State>, _) =
            ((0..load.groups).map(new).collect(), Clients::new(load, 0, Window::open(load)));
        for key in 0..self.key_count.unwrap_or(0) as usize {
            let (group, key) = place(key, load.groups);
            states[group].map.iter_mut().for_each(|map| set(map, &key, values.value()));
        }
        states
    }

    /// The entries between two snapshots of a group.
    pub fn snapshot_entries(self, load: &Load) -> u64 {
        SNAPSHOT_ENTRIES_MIN.max(SNAPSHOT_EXPANSION * self.key_count.unwrap_or(0) / load.groups as u64)
    }
}

/// The group and the name of a key, as in `logdrive-bench run`.
pub(crate) fn place(key: usize, groups: usize) -> (usize, [u8; KEY_BYTES]) {
    (key % groups, ((key / groups) as u64).to_be_bytes())
}

fn set(map: &mut Map, key: &[u8], value: &[u8]) {
    match map.get_mut(key) {
        Some(old) if old.len() == value.len() => old.copy_from_slice(value),
        _ => _ = map.insert(key.into(), value.into()),
    }
}

impl State {
    /// Applies a client's entry.
    pub fn apply(&mut self, index: u64, entry: &[u8]) {
        let Some(map) = &mut self.map else { return self.digest.apply(index, entry) };
        let (key, value) = entry.split_at(KEY_BYTES.min(entry.len()));
        set(map, key, value);
        self.digest.entries += 1;
    }

    /// Whether it is a map.
    pub fn has_keys(&self) -> bool {
        self.map.is_some()
    }

    /// Reads every key and value.
    pub fn digest(&self) -> Digest {
        let hash = |bytes: &[u8]| u64::from(crc32c::crc32c(bytes));
        let pairs = self.map.iter().flatten().map(|(key, value)| mix(hash(key) << 32 | hash(value)));
        Digest { checksum: pairs.fold(self.digest.checksum, u64::wrapping_add), ..self.digest }
    }

    /// The checksum and the number of entries; then, for a map, a marker byte and each key and value behind its length.
    pub fn to_snapshot(&self) -> Vec<u8> {
        let mut bytes = [self.digest.checksum, self.digest.entries].map(u64::to_le_bytes).concat();
        bytes.extend(self.has_keys().then_some(1));
        for part in self.map.iter().flatten().flat_map(|(key, value)| [key, value]) {
            bytes.extend_from_slice(&(part.len() as u32).to_le_bytes());
            bytes.extend_from_slice(part);
        }
        bytes
    }

    /// `None` if the bytes end too early.
    pub fn from_snapshot(bytes: &[u8]) -> Option<State> {
        fn part(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
            let (length, rest) = bytes.split_first_chunk()?;
            rest.split_at_checked(u32::from_le_bytes(*length) as usize)
        }
        let (checksum, rest) = bytes.split_first_chunk()?;
        let (entries, rest) = rest.split_first_chunk()?;
        let digest =
            Digest { checksum: u64::from_le_bytes(*checksum), entries: u64::from_le_bytes(*entries) };
        let Some((_, mut rest)) = rest.split_first() else { return Some(State { digest, map: None }) };
        let mut map = Map::new();
        while !rest.is_empty() {
            let (key, after_key) = part(rest)?;
            let (value, after_value) = part(after_key)?;
            set(&mut map, key, value);
            rest = after_value;
        }
        Some(State { digest, map: Some(map) })
    }
}

/// Durably replaces a group's snapshot in a node's directory.
pub fn save_snapshot(directory: &Path, group: usize, bytes: &[u8]) -> io::Result<()> {
    let (path, draft) =
        (directory.join(format!("{group}.snapshot")), directory.join(format!("{group}.draft")));
    let mut file = File::create(&draft)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(draft, path)?;
    File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn preloaded(key_count: Option<u64>) -> Vec<State> {
        let (warmup, seconds) = (Duration::ZERO, Duration::ZERO);
        StateOptions { key_count }.preload(&Load {
            dir: "unused".into(),
            groups: 3,
            clients: 1,
            value: 8,
            warmup,
            seconds,
        })
    }

    #[test]
    fn writes_replace_preloaded_keys_and_change_the_digest() {
        let [mut ours, mut theirs] = [preloaded(Some(10)), preloaded(Some(10))];
        assert_eq!(ours[0].digest(), theirs[0].digest());
        let (group, key) = place(9, 3);
        ours[group].apply(1, &[key, [1; 8]].concat());
        theirs[group].apply(1, &[key, [2; 8]].concat());
        assert_ne!(ours[group].digest(), theirs[group].digest());
        assert_eq!(Vec::from_iter(ours.iter().flat_map(|state| &state.map).map(Map::len)), [4, 3, 3]);
    }

    #[test]
    fn snapshot_restores_the_state() {
        for mut state in [None, Some(1), Some(10)].into_iter().flat_map(preloaded) {
            state.apply(1, &[7; 16]);
            let bytes = state.to_snapshot();
            let restored = State::from_snapshot(&bytes).unwrap();
            assert_eq!((restored.digest(), restored.has_keys()), (state.digest(), state.has_keys()));
            assert!(State::from_snapshot(&bytes[..bytes.len() - 1]).is_none());
        }
    }
}
