//! Flips every byte, garbles every sector and loses or replaces every block of a small log, and flips random
//! bits of larger ones. The result must be an unattested tail cut off, reported damage, or no effect on
//! unused bytes. It must never be a wrong entry or a silent loss.
//!
//! Unless the sweep is full, tests of "every" byte try one in seven.

use std::collections::{BTreeMap, BTreeSet};

use crate::common::logs::finish_read;
use crate::common::ordered::same;
use crate::common::{Entry, Random, Streams, Told, header, payload, settle, small};
use logdrive_testkit_base::sweep::{stride, sweep};
use logdrive_wal::{
    EntryHeader, FaultKind, OpenError, Options, ReadError, SimDevice, SimDisk, SimOptions, StreamId, Wal,
};

impl Told {
    fn is_damaged(&self, stream: u64, index: u64) -> bool {
        self.damaged.iter().any(|(s, first, last)| *s == stream && (*first..=*last).contains(&index))
    }
    fn is_tainted(&self, stream: u64, index: u64) -> bool {
        let from = |(s, first, last): &(u64, u64, u64)| *s == stream && *last == u64::MAX && *first <= index;
        self.unknown || self.damaged.iter().any(from)
    }
    fn is_named(&self, stream: u64) -> bool {
        self.unknown || self.in_doubt.contains(&stream) || self.damaged.iter().any(|(s, ..)| *s == stream)
    }
}

/// A log and everything that it should give back after each of its batches.
struct Log {
    device: SimDevice,
    options: Options,
    /// After each batch.
    prefixes: Vec<Streams>,
    /// All that was ever written at a place.
    written: BTreeMap<(u64, u64), Vec<Entry>>,
    /// The bytes that mean something: file, first and one past the last. Batches without their padding, headers of segments in use.
    used: Vec<(String, u64, u64)>,
    /// Where the undamaged log ends. A log that was not closed always reports a cut there.
    end: Option<(String, u64)>,
}

/// A damaged byte.
type Place<'a> = (&'a str, u64);

/// A log of `batches` batches with entries, overwrites, states and compactions, ended by a power loss.
fn log(options: Options, batches: u64, streams: u64, bytes: u64) -> Log {
    let disk = SimDisk::new(SimOptions::default());
    let device = disk.device();
    device.calm();
    let mut wal = Wal::open(disk, options.clone(), 1, &mut Streams::default()).unwrap();
    let (mut prefixes, mut written) = (vec![Streams::default()], BTreeMap::<_, Vec<Entry>>::new());
    let (mut model, mut random, mut now) = (Streams::default(), Random(batches), 1);
    for batch in 1..=batches {
        let stream = batch % streams + 1;
        let slot = wal.stream(StreamId(stream));
        let (first, last) = wal.entries(slot).unwrap_or((1, 0));
        match batch % 11 {
            7 if last > first => {
                wal.compact(slot, first).unwrap();
                model.compact(stream, first);
            }
            kind => {
                let index = if kind == 9 && last > first { last } else { last + 1 };
                let place = EntryHeader { tag: batch, ..header(index) };
                let bytes = payload(stream, batch, random.below(bytes) as usize + 20);
                wal.append(slot, place, &bytes).unwrap();
                model.append(stream, place, &bytes);
                written.entry((stream, index)).or_default().push((place.tag, place.note, bytes));
            }
        }
        if batch % 4 == 0 {
            let state = payload(stream, batch, 12);
            wal.put_state(slot, &state).unwrap();
            model.states.insert(stream, state);
        }
        settle(&mut wal, &mut now);
        prefixes.push(model.clone());
    }
    drop(wal.into_disk().power_loss());
    let places = crate::common::batches(&device);
    let heads: BTreeSet<&String> = places.iter().map(|(name, ..)| name).collect();
    let heads = heads.into_iter().map(|name| (name.clone(), 0, 128));
    let used = places.iter().map(|(name, offset, len)| (name.clone(), *offset, offset + u64::from(*len)));
    let used = heads.chain(used).collect();
    let copy = device.copy(1);
    let wal = Wal::open(copy.open().unwrap(), options.clone(), 1, &mut Streams::default()).unwrap();
    assert!(wal.recovered().damage.is_empty());
    let end = wal.recovered().cut.clone();
    Log { device, options, prefixes, written, used, end }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Harmless,
    Cut,
    Named,
}

impl Log {
    fn is_used(&self, (name, at): Place<'_>) -> bool {
        self.used.iter().any(|(file, first, end)| file == name && (*first..*end).contains(&at))
    }

    /// Opens a copy with the bytes in `hits` damaged. Each hit may cost one trailing batch its attestation.
    /// Every used byte that was hit must be in a reported range or past the cut. If none was used, nothing
    /// may change or be reported.
    fn outcome(&self, copy: &SimDevice, hits: &[Place<'_>]) -> Outcome {
        let damages = hits.len();
        let used: Vec<&Place<'_>> = hits.iter().filter(|place| self.is_used(**place)).collect();
        let mut found = Told::default();
        let opened = Wal::open(copy.open().unwrap(), self.options.clone(), 1, &mut found);
        let mut wal = match opened {
            Ok(wal) => wal,
            Err(
                error @ (OpenError::Corrupt { .. }
                | OpenError::ForeignFile { .. }
                | OpenError::Version { .. }
                | OpenError::MissingSegment { .. }),
            ) => {
                let text = error.to_string();
                let names = hits.iter().any(|(name, _)| text.contains(name));
                assert!(
                    names || matches!(error, OpenError::MissingSegment { .. }),
                    "{text} names none of {hits:?}"
                );
                return Outcome::Named;
            }
            Err(other) => panic!("{other}"),
        };
        for (stream, entries) in &found.streams.entries {
            for (index, entry) in entries {
                let known = self.written.get(&(*stream, *index)).is_some_and(|w| w.contains(entry));
                assert!(known, "entry {index} of stream {stream} was never written: {entry:?}");
            }
        }
        let last = self.prefixes.len() - 1;
        let shortest = last - damages.min(last);
        let allowed = (shortest..=last).rev().find(|n| same(&self.prefixes[*n], &found.streams));
        let outcome = match allowed {
            Some(n) if n == last && found.is_calm() => Outcome::Harmless,
            Some(n) if found.is_calm() => {
                assert_ne!(wal.recovered().cut, self.end, "{} batches less, and no cut", last - n);
                Outcome::Cut
            }
            _ => {
                let whys: Vec<String> =
                    (shortest..=last).filter_map(|n| unexplained(&self.prefixes[n], &found)).collect();
                assert!(whys.len() <= last - shortest, "silence: {}", whys.join("; or "));
                Outcome::Named
            }
        };
        let recovered = wal.recovered();
        for &&(name, at) in &used {
            let named = recovered.damage.iter().any(|damage| {
                damage.segment == name
                    && (damage.offset..damage.offset + damage.bytes.max(4096)).contains(&at)
            });
            let cut =
                recovered.cut.as_ref().is_some_and(|(file, offset)| file.as_str() == name && at >= *offset);
            // A segment past the end is not part of the log.
            let behind = recovered.cut.as_ref().is_some_and(|(file, _)| name > file.as_str());
            assert!(named || cut || behind, "byte {at} of {name} was hit and nothing says so: {recovered:?}");
        }
        if used.is_empty() {
            assert_eq!(outcome, Outcome::Harmless, "nothing that was hit means anything");
            assert!(recovered.damage.is_empty() && recovered.cut == self.end, "{recovered:?}");
        } else if outcome == Outcome::Harmless {
            assert!(
                !recovered.damage.is_empty(),
                "all is there, and the damage has to be named all the same"
            );
        }
        self.read_back(&mut wal, &found);
        outcome
    }

    /// Checks that recovered entries can be read and that damaged ones fail.
    fn read_back(&self, wal: &mut Wal<SimDisk>, found: &Told) {
        for (stream, entries) in &found.streams.entries {
            let slot = wal.stream(StreamId(*stream));
            let Some((first, last)) = wal.entries(slot) else { continue };
            wal.read(*stream, slot, first, last, u32::MAX);
            let done = finish_read(wal, 2);
            match done.result {
                Ok(read) => {
                    for (header, payload) in read {
                        let entry = (header.tag, header.note, payload);
                        assert_eq!(entries.get(&header.index), Some(&entry), "stream {stream}");
                    }
                }
                Err(_) if found.is_named(*stream) => {}
                Err(error) => panic!("stream {stream} opened and does not read: {error}"),
            }
        }
    }
}

/// The first unreported difference from the acknowledged data.
fn unexplained(model: &Streams, found: &Told) -> Option<String> {
    let none = BTreeMap::new();
    let streams: BTreeSet<u64> =
        [&model.entries, &found.streams.entries].iter().flat_map(|e| e.keys()).copied().collect();
    for stream in streams {
        let wanted = model.entries.get(&stream).unwrap_or(&none);
        let got = found.streams.entries.get(&stream).unwrap_or(&none);
        let indexes: BTreeSet<u64> = wanted.keys().chain(got.keys()).copied().collect();
        for index in indexes {
            let gone = found.unknown && !got.contains_key(&index);
            // A compaction that was lost brings entries back, and the stream is named.
            let compacted = model.compacted.get(&stream).is_some_and(|mark| index <= *mark);
            // What is given back is right, unless the log says that it cannot know.
            let explained = match got.get(&index) {
                Some(_) if wanted.contains_key(&index) => found.is_tainted(stream, index),
                _ => found.is_damaged(stream, index) || gone || (compacted && found.is_named(stream)),
            };
            if wanted.get(&index) != got.get(&index) && !explained {
                return Some(format!("entry {index} of stream {stream} (named: {:?})", found.damaged));
            }
        }
        let doubtful = found.unknown || found.in_doubt.contains(&stream);
        if model.states.get(&stream) != found.streams.states.get(&stream) && !doubtful {
            return Some(format!("the state of stream {stream} (in doubt: {:?})", found.in_doubt));
        }
        if model.compacted.get(&stream) != found.streams.compacted.get(&stream) && !found.is_named(stream) {
            return Some(format!("the compaction of stream {stream}"));
        }
    }
    None
}

fn tiny() -> Log {
    let options = Options {
        segment_bytes: 16 << 10,
        batch_bytes_max: 4096,
        payload_bytes_max: 3000,
        log_id: 7,
        ..small()
    };
    log(options, 5, 2, 60)
}

/// Names the damage if a check fails.
struct Damaged(String);

impl Drop for Damaged {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("the damage was: {}", self.0);
        }
    }
}

#[derive(Debug, Default)]
struct Counts {
    harmless: u32,
    cut: u32,
    named: u32,
}

impl Counts {
    fn count(&mut self, outcome: Outcome) {
        *match outcome {
            Outcome::Harmless => &mut self.harmless,
            Outcome::Cut => &mut self.cut,
            Outcome::Named => &mut self.named,
        } += 1;
    }
}

/// The bytes of a file that differ.
fn changes(a: &SimDevice, b: &SimDevice, name: &str) -> Vec<u64> {
    let (a, b) = (a.read_file(name).unwrap(), b.read_file(name).unwrap());
    let sectors = (0..).step_by(512).zip(a.chunks(512).zip(b.chunks(512))).filter(|(_, (a, b))| a != b);
    let bytes = sectors.flat_map(|(start, (a, b))| (start..).zip(a.iter().zip(b)));
    bytes.filter(|(_, (a, b))| a != b).map(|(at, _)| at).collect()
}

fn hit(log: &Log, name: &str, offset: u64, what: FaultKind) -> Outcome {
    let damaged = Damaged(format!("{what:?} at {offset} of {name}"));
    let copy = log.device.copy(1);
    assert!(copy.damage(name, offset, what));
    let outcome = if copy.read_file(name) == log.device.read_file(name) {
        Outcome::Harmless
    } else {
        // One hit damages a block at most.
        let changed = changes(&log.device, &copy, name);
        let changed: Vec<Place<'_>> = changed.into_iter().map(|at| (name, at)).collect();
        let used = changed.iter().find(|place| log.is_used(**place));
        log.outcome(&copy, &[*used.unwrap_or(&changed[0])])
    };
    drop(damaged);
    outcome
}

#[test]
fn any_flipped_byte_is_truncated_reported_or_harmless() {
    let log = tiny();
    let mut counts = Counts::default();
    for (name, len) in log.device.list() {
        let bytes = log.device.read_file(&name).unwrap();
        for offset in (0..len).step_by(stride()) {
            let block = &bytes[offset as usize / 4096 * 4096..]
                [..4096.min(bytes.len() - offset as usize / 4096 * 4096)];
            // Blocks that nothing was written to are all alike.
            if block == [0; 4096] && !offset.is_multiple_of(512) {
                continue;
            }
            let mask = 1 << ((offset * 5 + 3) % 8);
            counts.count(hit(&log, &name, offset, FaultKind::Flip { at: 0, mask }));
        }
    }
    println!("{counts:?}");
    assert!(counts.named > 300 / stride() as u32 && counts.harmless > 1000 / stride() as u32, "{counts:?}");
}

#[test]
fn garbage_lost_or_misdirected_blocks_are_never_silent_damage() {
    let log = tiny();
    let mut counts = Counts::default();
    for (name, len) in log.device.list() {
        for offset in (0..len).step_by(512) {
            let garbage = FaultKind::Garbage { sector: 0, seed: offset as u32 + 1 };
            counts.count(hit(&log, &name, offset, garbage));
        }
        for offset in (0..len).step_by(4096) {
            counts.count(hit(&log, &name, offset, FaultKind::Lost));
            for block in 0..(len / 4096) as u32 {
                counts.count(hit(&log, &name, offset, FaultKind::Misdirected { block }));
            }
        }
    }
    assert!(counts.named > 10 && counts.harmless > 20, "{counts:?}");
}

#[test]
fn random_bit_flips_are_truncated_reported_or_harmless() {
    let trials = std::env::var("LOGDRIVE_SEEDS").map_or_else(|_| sweep(60), |text| text.parse().unwrap());
    let mut counts = Counts::default();
    for (streams, batches) in [(3, 150), (40, 400)] {
        let log = log(Options { log_id: 7, ..small() }, batches, streams, 2500);
        let files: Vec<(String, u64)> = log.device.list();
        for trial in 0..trials {
            let mut random = Random(trial * 7919 + streams);
            let copy = log.device.copy(1);
            let flips = 1 + trial as usize % 3;
            let (mut text, mut hits) = (String::new(), Vec::new());
            for _ in 0..flips {
                let (name, len) = &files[random.below(files.len() as u64) as usize];
                let (offset, mask) = (random.below(*len), 1 << random.below(8));
                copy.flip(name, offset, mask);
                hits.push((name.as_str(), offset));
                text += &format!("trial {trial}: bits {mask:#x} at {offset} of {name}; ");
            }
            let damaged = Damaged(text);
            counts.count(log.outcome(&copy, &hits));
            drop(damaged);
        }
    }
    println!("{counts:?}");
    assert!(u64::from(counts.named) > trials / 2, "{counts:?}");
}

#[test]
fn bit_flips_in_running_log_fail_affected_reads() {
    let mut errors = 0;
    for trial in 0..40u64 {
        let log = log(Options { log_id: 7, ..small() }, 60, 3, 2500);
        let mut wal =
            Wal::open(log.device.open().unwrap(), log.options.clone(), 1, &mut Streams::default()).unwrap();
        let files = log.device.list();
        let mut random = Random(trial + 1);
        for _ in 0..6 {
            let (name, len) = &files[random.below(files.len() as u64) as usize];
            log.device.flip(name, random.below(*len), 1 << random.below(8));
        }
        let model = &log.prefixes[log.prefixes.len() - 1];
        for (stream, entries) in &model.entries {
            let slot = wal.stream(StreamId(*stream));
            for index in entries.keys() {
                wal.read(*index, slot, *index, *index, u32::MAX);
                let done = finish_read(&mut wal, 2);
                match done.result {
                    Ok(read) => {
                        let (header, payload) = read.into_iter().next().unwrap();
                        assert_eq!(entries[index], (header.tag, header.note, payload), "entry {index}");
                    }
                    Err(ReadError::Corrupt { segment, .. }) => {
                        assert!(files.iter().any(|(name, _)| *name == segment), "{segment}");
                        errors += 1;
                    }
                    Err(other) => panic!("trial {trial}: {other}"),
                }
            }
        }
    }
    assert!(errors > 10, "{errors}");
}
