//! Lets a spare CPU take the page faults of recovery.
//!
//! The kernel zeroes each page when it is first touched, and a hypervisor may have to back it first. That is a fifth or more of the
//! time to load a large state. The allocator hands out its lowest free addresses first, so the cores soon get the pages of a large
//! block that this thread touches and frees. If they do not, the allocator returns them to the kernel.

use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

use logdrive_server::memory::{available_bytes, used_bytes};

/// The pages that are kept ready.
const AHEAD_BYTES: usize = 64 << 20;
/// They are topped up whenever the memory in use has grown by this much.
const STEP_BYTES: u64 = 8 << 20;
/// A smaller state loads quickly anyway.
const FROM_BYTES: u64 = 256 << 20;
const PAGE_BYTES: usize = 4 << 10;
const POLL: Duration = Duration::from_millis(10);

/// Dropping this ends the thread.
pub(super) struct Prefaulter {
    _stop: Sender<()>,
}

impl Prefaulter {
    /// `None` if the cores need all CPUs, or no thread can be started.
    pub(super) fn start(cores: u16, memory_bytes_max: u64) -> Option<Prefaulter> {
        if std::thread::available_parallelism().ok()?.get() <= usize::from(cores) {
            return None;
        }
        // The extra pages must never be what exceeds the node's limit, or a container's.
        let until = available_bytes()?.min(memory_bytes_max) / 2;
        let (stop, stopped) = channel();
        let follow = move || {
            let mut due_at = FROM_BYTES;
            while let Err(RecvTimeoutError::Timeout) = stopped.recv_timeout(POLL) {
                let used = used_bytes();
                if (due_at..until).contains(&used) {
                    due_at = used + STEP_BYTES;
                    touch_next_pages();
                }
            }
        };
        std::thread::Builder::new().name("prefault".to_owned()).spawn(follow).ok()?;
        Some(Prefaulter { _stop: stop })
    }
}

fn touch_next_pages() {
    let mut block = Vec::<u8>::new();
    if block.try_reserve_exact(AHEAD_BYTES).is_ok() {
        block.spare_capacity_mut().iter_mut().step_by(PAGE_BYTES).for_each(|byte| _ = byte.write(0));
        std::hint::black_box(&mut block);
    }
}
