//! Keeps a copy of a node's [`CrashMarker`] in a file. The page cache outlives the process, so nothing is synced.
//!
//! An ordinary run writes the file only as it starts and stops. The run after a death also marks the calls for the entries that it
//! found in its log. Once the node serves, a thread writes those marks, so that a core can stop waiting for a frozen disk.
//!
//! A mapped file would make all marks free. But a store into it waits while the file system is frozen, and raises SIGBUS if the file
//! was cut short or its block cannot be copied. Shared memory does not outlive a container, or a service with `RemoveIPC`.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, Once, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

use crate::core::{CrashMarker, MarkerStore};

const NAME: &str = "applying";
const BYTES: usize = CrashMarker::WORDS * size_of::<u64>();
/// How long a call waits for its mark. After that, none waits until the disk has caught up.
const FLUSH_MAX: Duration = Duration::from_secs(1);

/// The word of the header that says how far the run has come, and its values. Builds before a49f3507 leave it alone.
const STAGE_WORD: usize = 3;
const STOPPED: u64 = 0;
const STARTING: u64 = 1;
const SERVING: u64 = 2;

/// The marker of a locked data directory. Dropping it records that the process has not died.
#[derive(Default)]
pub(crate) struct MarkerFile {
    marker: CrashMarker,
    writer: Option<Arc<Writer>>,
    thread: Option<JoinHandle<()>>,
    /// What a start that fails puts back. Empty if there was no file.
    found: Option<Vec<u8>>,
}

struct Writer {
    path: PathBuf,
    file: File,
    /// The previous run died before it served, so this one marks all calls until it does.
    wants_all_calls: AtomicBool,
    queue: Mutex<Queue>,
    has_work: Condvar,
    has_written: Condvar,
    warned: Once,
}

#[derive(Default)]
struct Queue {
    stage: u64,
    /// By record.
    unwritten: BTreeMap<usize, [u64; 8]>,
    /// The numbers of the latest saves that were queued, written and given up on.
    queued: u64,
    written: u64,
    given_up: u64,
}

impl MarkerFile {
    /// A node that cannot read or create the file runs without.
    pub(crate) fn open(dir: &Path) -> MarkerFile {
        let path = dir.join(NAME);
        MarkerFile::try_open(&path).inspect_err(|error| warn(&path, error)).unwrap_or_default()
    }

    fn try_open(path: &Path) -> io::Result<MarkerFile> {
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
        let mut found = Vec::new();
        (&file).take(BYTES as u64).read_to_end(&mut found)?;
        if found.is_empty() {
            // Only file systems that copy on write know this flag. It lets them overwrite the file when they are full.
            let _ = ioctl_getflags(&file).and_then(|flags| ioctl_setflags(&file, flags | IFlags::NOCOW));
        }
        let words =
            found.as_chunks().0.iter().map(|word| u64::from_ne_bytes(*word)).chain(std::iter::repeat(0));
        let memory = Arc::new(Vec::from_iter(words.take(CrashMarker::WORDS).map(AtomicU64::new)));
        let stage = memory[STAGE_WORD].load(Relaxed);
        let writer = Arc::new(Writer {
            path: path.to_owned(),
            file,
            wants_all_calls: AtomicBool::new(stage == STARTING),
            queue: Mutex::new(Queue { stage: STARTING, ..Queue::default() }),
            has_work: Condvar::new(),
            has_written: Condvar::new(),
            warned: Once::new(),
        });
        let marker =
            CrashMarker::open_saved(memory.clone(), program(), Some(writer.clone()), stage != STOPPED);
        memory[STAGE_WORD].store(STARTING, Relaxed);
        writer.write(0, &Vec::from_iter(memory.iter().map(|word| word.load(Relaxed))));
        Ok(MarkerFile { marker, writer: Some(writer), thread: None, found: Some(found) })
    }

    pub(crate) fn marker(&self) -> CrashMarker {
        self.marker.clone()
    }

    /// Call it when the cores have opened, and before their first turn.
    pub(crate) fn begin_serving(&mut self) {
        let Some(writer) = &self.writer else { return };
        self.found = None;
        writer.wants_all_calls.store(false, Relaxed);
        writer.write(STAGE_WORD, &[SERVING]);
        writer.queue().stage = SERVING;
        if self.marker.is_searching() {
            let own = writer.clone();
            let thread =
                std::thread::Builder::new().name("logdrive-marker".to_owned()).spawn(move || own.run());
            self.thread = thread.inspect_err(|error| warn(&writer.path, error)).ok();
        }
    }
}

impl Drop for MarkerFile {
    fn drop(&mut self) {
        let Some(writer) = &self.writer else { return };
        writer.queue().stage = STOPPED;
        writer.has_work.notify_one();
        let _ = self.thread.take().map(JoinHandle::join);
        // If any of this fails, the next start only takes more care than it needs to.
        match &self.found {
            None => writer.write(STAGE_WORD, &[STOPPED]),
            Some(found) if found.is_empty() => _ = std::fs::remove_file(&writer.path),
            Some(found) => {
                let _ =
                    writer.file.write_all_at(found, 0).and_then(|()| writer.file.set_len(found.len() as u64));
            }
        }
    }
}

impl Writer {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self, first_word: usize, words: &[u64]) {
        let bytes = Vec::from_iter(words.iter().flat_map(|word| word.to_ne_bytes()));
        if let Err(error) = self.file.write_all_at(&bytes, (first_word * size_of::<u64>()) as u64) {
            self.warned.call_once(|| warn(&self.path, &error));
        }
    }

    fn run(&self) {
        loop {
            let is_idle = |queue: &mut Queue| queue.unwritten.is_empty() && queue.stage != STOPPED;
            let mut queue =
                self.has_work.wait_while(self.queue(), is_idle).unwrap_or_else(PoisonError::into_inner);
            let (records, last) = (std::mem::take(&mut queue.unwritten), queue.queued);
            drop(queue);
            if records.is_empty() {
                return;
            }
            records.iter().for_each(|(record, words)| self.write(record * words.len(), words));
            self.queue().written = last;
            self.has_written.notify_all();
        }
    }
}

impl MarkerStore for Writer {
    fn save(&self, record: usize, words: [u64; 8]) {
        let mut queue = self.queue();
        match queue.stage {
            STARTING => self.write(record * words.len(), &words),
            SERVING => {
                queue.unwritten.insert(record, words);
                queue.queued += 1;
                self.has_work.notify_one();
            }
            // The directory may belong to another node by now.
            _ => {}
        }
    }

    fn flush(&self) {
        let queue = self.queue();
        let wanted = queue.queued;
        let waits = |queue: &mut Queue| (queue.given_up..wanted).contains(&queue.written);
        let waited = self.has_written.wait_timeout_while(queue, FLUSH_MAX, waits);
        let (mut queue, result) = waited.unwrap_or_else(PoisonError::into_inner);
        if result.timed_out() {
            queue.given_up = wanted;
        }
    }

    fn wants_all_calls(&self) -> bool {
        self.wants_all_calls.load(Relaxed)
    }
}

fn warn(path: &Path, error: &io::Error) {
    tracing::warn!(
        file = %path.display(),
        %error,
        "cannot write the file; until it can, this node will not find an entry that kills its process"
    );
}

/// A number that changes when the executable is replaced.
fn program() -> u64 {
    std::fs::metadata("/proc/self/exe")
        .map_or(0, |file| file.len().rotate_left(32) ^ file.mtime().cast_unsigned())
}
