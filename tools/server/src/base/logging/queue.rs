//! Lines on their way to a file that may stall. One thread writes them, and no other ever waits for that file.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

/// Beyond this, the oldest lines are dropped. The newest say why a process ended.
const QUEUE_BYTES_MAX: usize = 1 << 20;
const FLUSH_POLL: Duration = Duration::from_millis(1);

/// A bounded queue of lines.
pub(super) struct Queue {
    /// Never held across a write.
    waiting: Mutex<Waiting>,
    wake: Condvar,
    /// Lines that were pushed, and how many of those have been written or dropped.
    pushed: AtomicU64,
    done: AtomicU64,
    dropped: AtomicU64,
}

struct Waiting {
    lines: VecDeque<Vec<u8>>,
    bytes: usize,
    /// When the first write since the last successful one began.
    unwritten_since: Option<Instant>,
}

impl Queue {
    pub(super) const fn new() -> Queue {
        Queue {
            waiting: Mutex::new(Waiting { lines: VecDeque::new(), bytes: 0, unwritten_since: None }),
            wake: Condvar::new(),
            pushed: AtomicU64::new(0),
            done: AtomicU64::new(0),
            dropped: AtomicU64::new(0),
        }
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn stalled_for(&self) -> Duration {
        self.waiting().unwritten_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Starts the thread that writes to `file`. `gap` makes the line that stands for a number of dropped ones.
    #[allow(clippy::disallowed_methods, reason = "a reader stalls in real time")]
    pub(super) fn start(
        &'static self,
        name: &str,
        file: impl AsFd + Send + 'static,
        gap: impl Fn(u64) -> String + Send + 'static,
    ) -> io::Result<()> {
        let write = move || {
            let mut reported = 0;
            loop {
                let (line, dropped) = self.pop();
                self.waiting().unwritten_since.get_or_insert_with(Instant::now);
                if dropped > reported && write_all(file.as_fd(), gap(dropped - reported).as_bytes()).is_ok() {
                    reported = dropped;
                }
                // One write for each line keeps it whole in a pipe that other processes share.
                if write_all(file.as_fd(), &line).is_err() {
                    self.dropped.fetch_add(1, SeqCst);
                } else {
                    self.waiting().unwritten_since = None;
                }
                self.done.fetch_add(1, SeqCst);
            }
        };
        std::thread::Builder::new().name(name.to_owned()).spawn(write).map(drop)
    }

    /// Adds a line with its line feed.
    pub(super) fn push(&self, line: Vec<u8>) {
        let mut waiting = self.waiting();
        waiting.bytes += line.len();
        while waiting.bytes > QUEUE_BYTES_MAX
            && let Some(oldest) = waiting.lines.pop_front()
        {
            waiting.bytes -= oldest.len();
            self.dropped.fetch_add(1, SeqCst);
            self.done.fetch_add(1, SeqCst);
        }
        waiting.lines.push_back(line);
        self.pushed.fetch_add(1, SeqCst);
        drop(waiting);
        self.wake.notify_one();
    }

    /// The next line, and the number of all that were dropped before it.
    fn pop(&self) -> (Vec<u8>, u64) {
        let mut waiting = self.waiting();
        loop {
            if let Some(line) = waiting.lines.pop_front() {
                waiting.bytes -= line.len();
                return (line, self.dropped());
            }
            waiting = self.wake.wait(waiting).unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// The lines that were lost, because the queue was full or a write failed.
    pub(super) fn dropped(&self) -> u64 {
        self.dropped.load(SeqCst)
    }

    /// Waits for the lines pushed so far, for about `patience` at most. It takes no lock, so a signal handler may call it.
    pub(super) fn flush(&self, patience: Duration) {
        let pushed = self.pushed.load(SeqCst);
        for _ in 0..patience.as_millis() / FLUSH_POLL.as_millis() {
            if self.done.load(SeqCst) >= pushed {
                return;
            }
            std::thread::sleep(FLUSH_POLL);
        }
    }
}

/// The events of `tracing` arrive as one write each.
impl io::Write for &Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes without the standard library's lock on the stream, which a stalled write would hold against other threads.
fn write_all(file: BorrowedFd<'_>, mut bytes: &[u8]) -> Result<(), Errno> {
    while !bytes.is_empty() {
        match rustix::io::write(file, bytes) {
            Ok(0) => return Err(Errno::IO),
            Ok(written) => bytes = &bytes[written..],
            Err(Errno::INTR) => {}
            // The parent process made the file non-blocking. If the poll fails, the next write says why.
            Err(Errno::AGAIN) => _ = poll(&mut [PollFd::new(&file, PollFlags::OUT)], None),
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn stalled_reader_gets_the_newest_lines_and_the_size_of_each_gap() {
        static QUEUE: Queue = Queue::new();
        const LINES: u64 = 5_000;
        let (reader, writer) = io::pipe().unwrap();
        rustix::io::ioctl_fionbio(&writer, true).unwrap();
        QUEUE.start("test", writer, |count| format!("gap {count}\n")).unwrap();
        (0..LINES).for_each(|number| QUEUE.push(format!("{number:1000}\n").into()));
        QUEUE.flush(Duration::from_millis(5));
        assert!(QUEUE.waiting.lock().unwrap().bytes <= QUEUE_BYTES_MAX);

        let (mut lines, mut next, mut missing) = (BufReader::new(reader).lines(), 0, 0);
        while next < LINES {
            let line = lines.next().unwrap().unwrap();
            match line.strip_prefix("gap ").map(|count| count.parse::<u64>().unwrap()) {
                Some(count) => (next, missing) = (next + count, missing + count),
                None => {
                    assert_eq!(line.trim().parse(), Ok(next));
                    next += 1;
                }
            }
        }
        assert!(missing > LINES / 2 && missing == QUEUE.dropped(), "{missing}");
    }
}
