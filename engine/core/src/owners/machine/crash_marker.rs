//! What a node is applying, in memory that outlives its process. `activities/apply/crashes.rs` says what the next start makes of it.
//!
//! The memory has 1,024 records of eight 64-bit words, in the machine's byte order:
//!
//! | records | words |
//! |---|---|
//! | the header | magic number and version, program, 1 if the death before this run was in a call for several groups, a word for its [`MarkerStore`] |
//! | 255 lanes, one for each call in progress | state, group, first entry, last entry |
//! | 768 suspects | deaths (0 if unused), group, first entry, last entry, entry of the latest death, checksum |
//!
//! Memory that ends with the process needs a [`MarkerStore`]. Saving a mark is too slow for every call, so only those that need
//! [`Care`] are marked then, and any other death counts as one in a call for several groups.
//!
//! Nothing is synced, and any content is safe: at worst, a poisonous entry is found again or a healthy group pauses.

use std::cell::Cell;
use std::fmt;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU64, compiler_fence};
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use logdrive_shard::GroupId;

const MAGIC: u64 = u64::from_le_bytes(*b"LDAP\x01\0\0\0");
/// One cache line, so that threads do not disturb each other.
const RECORD_WORDS: usize = 8;
/// Calls beyond this many at once go unmarked.
const LANES_MAX: usize = 255;
/// Beyond this many, the suspect with the fewest deaths is forgotten.
const SUSPECTS_MAX: usize = 768;
/// A group stops once the process has died this often at its entries.
const DEATHS_MAX: u64 = 3;

/// The states of a lane.
const FREE: u64 = 0;
const CLAIMED: u64 = 1;
const ONE_GROUP: u64 = 2;
const SEVERAL_GROUPS: u64 = 3;

type Record = [AtomicU64; RECORD_WORDS];

thread_local! {
    /// The lane that this thread used last.
    static LANE: Cell<usize> = const { Cell::new(0) };
}

/// Records which entries a node's state machines are applying, so that the next start can find one that kills the process.
///
/// All cores of a node share one marker. The default one records nothing. `Engine` makes its own.
#[derive(Clone, Default)]
pub struct CrashMarker(Option<Arc<Shared>>);

/// Keeps a copy of a marker's memory for the next start.
#[doc(hidden)]
pub trait MarkerStore: Send + Sync {
    /// Replaces a record, perhaps later.
    fn save(&self, record: usize, words: [u64; RECORD_WORDS]);
    /// Waits until what was saved would outlive the process, or gives up.
    fn flush(&self);
    /// Whether calls that need no care are marked too.
    fn wants_all_calls(&self) -> bool;
}

struct Shared {
    saved: Option<Arc<dyn MarkerStore>>,
    memory: Arc<dyn AsRef<[AtomicU64]> + Send + Sync>,
    /// As of the start.
    suspects: Vec<Suspect>,
    /// The previous run died in a call, or may have.
    has_died: bool,
    /// Held during a call for a suspect. Two at once would share the blame for a death.
    is_testing: Mutex<bool>,
    tested: Condvar,
}

/// Consecutive entries of one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Entries {
    pub(crate) group: GroupId,
    pub(crate) first: u64,
    pub(crate) last: u64,
}

/// Entries that the process died at, and that it has not applied since.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Suspect {
    pub(crate) entries: Entries,
    /// The first entry of the call in which it died last.
    pub(crate) index: u64,
    deaths: u64,
    /// Its group stops before `index` in this run.
    pub(crate) is_stopping: bool,
    row: usize,
}

/// How entries must be applied, so that a death would point to them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Care {
    /// Together with those of other groups.
    #[default]
    Shared,
    /// In a call for their group alone.
    Alone,
    /// One at a time, while the node applies no other suspect.
    Suspect,
}

/// A call in progress. Pass it to [`CrashMarker::end`].
#[must_use]
pub(crate) struct Call {
    lane: Option<usize>,
    care: Care,
}

impl fmt::Debug for CrashMarker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CrashMarker").field(&self.suspects()).finish()
    }
}

impl CrashMarker {
    /// The length of a marker's memory.
    pub const WORDS: usize = (1 + LANES_MAX + SUSPECTS_MAX) * RECORD_WORDS;

    /// Reads what the previous run left in `memory`, and starts a new run. Call it once for each start of the process. The memory should
    /// be zero at first. If it is shorter than [`CrashMarker::WORDS`], nothing is recorded.
    ///
    /// `program` identifies the executable. When it changes, the entries that killed the previous one are tried again at once.
    pub fn open(memory: Arc<dyn AsRef<[AtomicU64]> + Send + Sync>, program: u64) -> CrashMarker {
        CrashMarker::open_saved(memory, program, None, false)
    }

    /// Like [`CrashMarker::open`], for memory that was read from `saved`. `was_killed`: the previous run did not stop by itself.
    #[doc(hidden)]
    pub fn open_saved(
        memory: Arc<dyn AsRef<[AtomicU64]> + Send + Sync>,
        program: u64,
        saved: Option<Arc<dyn MarkerStore>>,
        was_killed: bool,
    ) -> CrashMarker {
        let Some(words) = (*memory).as_ref().get(..CrashMarker::WORDS) else { return CrashMarker(None) };
        if words[0].load(Relaxed) != MAGIC {
            words.iter().for_each(|word| word.store(0, Relaxed));
        }
        let (header, records) = words.as_chunks().0.split_at(1);
        let (lanes, rows) = records.split_at(LANES_MAX);
        let [_, earlier_program, was_shared] = load(&header[0]);
        let calls: Vec<_> = lanes.iter().filter_map(take_call).collect();
        let is_shared = calls.contains(&None) || (was_killed && calls.is_empty());
        store(&header[0], [MAGIC, program, is_shared.into()]);
        for entries in calls.iter().flatten() {
            // A call for several groups names no entries, so its death counts for those that the next one names.
            count_death(rows, *entries, 1 + u64::from(was_shared == 1));
        }
        let has_died = was_killed || !calls.is_empty();
        let mut suspects: Vec<_> = suspects_in(rows).collect();
        for suspect in &mut suspects {
            suspect.is_stopping =
                suspect.deaths >= DEATHS_MAX && !calls.is_empty() && earlier_program == program;
        }
        let (is_testing, tested) = (Mutex::new(false), Condvar::new());
        CrashMarker(Some(Arc::new(Shared { saved, memory, suspects, has_died, is_testing, tested })))
    }

    pub(crate) fn suspects(&self) -> &[Suspect] {
        self.0.as_ref().map_or(&[], |shared| &shared.suspects)
    }

    /// Whether this run has entries to apply with care.
    #[doc(hidden)]
    pub fn is_searching(&self) -> bool {
        self.has_died() || !self.suspects().is_empty()
    }

    /// Whether the previous run may have died while it applied entries.
    pub(crate) fn has_died(&self) -> bool {
        self.0.as_ref().is_some_and(|shared| shared.has_died)
    }

    /// Marks a call for `entries`, or for several groups. For a suspect, it first waits until no other is being applied.
    pub(crate) fn begin(&self, entries: Option<Entries>, care: Care) -> Call {
        let Some(shared) = &self.0 else { return Call { lane: None, care } };
        if care == Care::Shared && shared.saved.as_ref().is_some_and(|saved| !saved.wants_all_calls()) {
            return Call { lane: None, care };
        }
        if care == Care::Suspect {
            let is_testing = shared.is_testing.lock().unwrap_or_else(PoisonError::into_inner);
            let turn = shared.tested.wait_while(is_testing, |is_testing| *is_testing);
            *turn.unwrap_or_else(PoisonError::into_inner) = true;
        }
        let (lanes, usual) = (shared.lanes(), LANE.get());
        let claim = |lane: &usize| lanes[*lane][0].compare_exchange(FREE, CLAIMED, Acquire, Relaxed).is_ok();
        let lane = (usual..LANES_MAX).chain(0..usual).find(claim);
        if let Some(lane) = lane {
            LANE.set(lane);
            let [state, rest @ ..] = &lanes[lane];
            if let Some(Entries { group, first, last }) = entries {
                store(rest, [group.0, first, last]);
            }
            state.store(if entries.is_some() { ONE_GROUP } else { SEVERAL_GROUPS }, Release);
            if let Some(saved) = &shared.saved {
                saved.save(1 + lane, load(&lanes[lane]));
                saved.flush();
            }
        }
        // The work must not move ahead of its mark.
        compiler_fence(SeqCst);
        Call { lane, care }
    }

    pub(crate) fn end(&self, call: Call) {
        let Some(shared) = &self.0 else { return };
        if let Some(lane) = call.lane {
            shared.free(1 + lane);
        }
        if call.care == Care::Suspect {
            *shared.is_testing.lock().unwrap_or_else(PoisonError::into_inner) = false;
            shared.tested.notify_one();
        }
    }

    /// Runs `work` as one call.
    pub(crate) fn during<R>(&self, entries: Option<Entries>, care: Care, work: impl FnOnce() -> R) -> R {
        let call = self.begin(entries, care);
        let result = work();
        self.end(call);
        result
    }

    /// Keeps later runs from suspecting these entries.
    pub(crate) fn clear(&self, suspect: &Suspect) {
        if let Some(shared) = &self.0 {
            shared.free(1 + LANES_MAX + suspect.row);
        }
    }
}

impl Shared {
    /// The copy goes first, because another thread may claim a free lane at once.
    fn free(&self, record: usize) {
        if let Some(saved) = &self.saved {
            saved.save(record, [FREE; RECORD_WORDS]);
        }
        self.records()[record][0].store(FREE, Release);
    }

    fn records(&self) -> &[Record] {
        (*self.memory).as_ref().as_chunks().0
    }

    fn lanes(&self) -> &[Record] {
        &self.records()[1..=LANES_MAX]
    }
}

impl Entries {
    pub(crate) fn one(group: GroupId, index: u64) -> Entries {
        Entries { group, first: index, last: index }
    }

    fn overlap(self, other: Entries) -> bool {
        self.group == other.group && self.first <= other.last && other.first <= self.last
    }
}

impl Suspect {
    pub(crate) fn deaths(&self) -> u64 {
        self.deaths
    }

    /// How often the entry was tried in vain after its group had stopped.
    pub(crate) fn failed_retries(&self) -> u64 {
        self.deaths.saturating_sub(DEATHS_MAX)
    }

    fn words(&self) -> [u64; 6] {
        let Entries { group, first, last } = self.entries;
        let mut words = [self.deaths, group.0, first, last, self.index, 0];
        words[5] = crc32c::crc32c(words.map(u64::to_le_bytes).as_flattened()).into();
        words
    }
}

fn load<const N: usize>(record: &Record) -> [u64; N] {
    std::array::from_fn(|n| record[n].load(Relaxed))
}

fn store<const N: usize>(record: &[AtomicU64], values: [u64; N]) {
    record.iter().zip(values).for_each(|(word, value)| word.store(value, Relaxed));
}

/// Frees a lane, and returns the entries of the call that it marked.
fn take_call(lane: &Record) -> Option<Option<Entries>> {
    let [state, group, first, last] = load(lane);
    lane[0].store(FREE, Relaxed);
    match state {
        ONE_GROUP if (1..=last).contains(&first) => {
            Some(Some(Entries { group: GroupId(group), first, last }))
        }
        SEVERAL_GROUPS => Some(None),
        _ => None,
    }
}

fn suspects_in(rows: &[Record]) -> impl Iterator<Item = Suspect> {
    rows.iter().enumerate().filter_map(|(row, record)| {
        let words @ [deaths, group, first, last, index, _] = load(record);
        let entries = Entries { group: GroupId(group), first, last };
        let suspect = Suspect { entries, index, deaths, is_stopping: false, row };
        (deaths > 0 && suspect.words() == words).then_some(suspect)
    })
}

/// Counts a death at `entries`. If they are new suspects, they start with `deaths`.
fn count_death(rows: &[Record], entries: Entries, deaths: u64) {
    let mut suspect = Suspect { entries, index: entries.first, deaths, is_stopping: false, row: 0 };
    let mut deaths_by_row = vec![0; rows.len()];
    for known in suspects_in(rows) {
        if !known.entries.overlap(entries) {
            deaths_by_row[known.row] = known.deaths;
        } else if entries.first == entries.last {
            // Memory that fills slowly runs out at a slightly different entry each time, so all of them stay suspects.
            let deaths = known.deaths.saturating_add(1);
            return store(&rows[known.row], Suspect { index: entries.first, deaths, ..known }.words());
        } else {
            rows[known.row][0].store(0, Relaxed);
        }
    }
    suspect.row = (0..rows.len()).min_by_key(|row| deaths_by_row[*row]).unwrap_or(0);
    store(&rows[suspect.row], suspect.words());
}

#[cfg(test)]
#[path = "crash_marker_tests.rs"]
mod tests;
