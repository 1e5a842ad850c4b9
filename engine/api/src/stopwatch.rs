//! Where a worker of the store spends its time. The totals are per thread, and stay zero until the runtime installs a clock.

use std::cell::Cell;

/// Returns nanoseconds since any fixed time. It is read several times for each request, so it must be cheap.
pub type Stopwatch = fn() -> u64;

/// What a worker does.
#[derive(Clone, Copy, Debug)]
pub enum Work {
    /// The user's `apply` and `query`.
    Code,
    /// Reading rows.
    Reading,
    /// The rest of a group's job, and the commit.
    Other,
}

impl Work {
    /// In the order of the variants.
    pub const NAMES: [&str; 3] = ["code", "reading", "other"];

    /// Runs `work`, and counts its time. Work that is timed inside it counts only once, for its own kind.
    #[inline(always)]
    pub fn time<R>(self, work: impl FnOnce() -> R) -> R {
        let began = STOPWATCH.get().map(|read| (read, read().wrapping_sub(COUNTED.get())));
        let result = work();
        if let Some((read, began)) = began {
            // The clocks of two processors may differ.
            let nanos = (read().wrapping_sub(COUNTED.get()).wrapping_sub(began) as i64).max(0) as u64;
            COUNTED.set(COUNTED.get().wrapping_add(nanos));
            SPENT.with(|spent| spent[self as usize].update(|total| total.wrapping_add(nanos)));
        }
        result
    }

    /// Runs `work`, and returns the nanoseconds of this kind in it.
    #[inline(always)]
    pub fn nanos_in<R>(self, work: impl FnOnce() -> R) -> (R, u64) {
        let before = spent_nanos()[self as usize];
        (work(), spent_nanos()[self as usize].wrapping_sub(before))
    }
}

thread_local! {
    static STOPWATCH: Cell<Option<Stopwatch>> = const { Cell::new(None) };
    static SPENT: [Cell<u64>; 3] = const { [const { Cell::new(0) }; 3] };
    /// The sum of `SPENT`.
    static COUNTED: Cell<u64> = const { Cell::new(0) };
}

/// Sets this thread's clock.
pub fn install(stopwatch: Option<Stopwatch>) {
    STOPWATCH.set(stopwatch);
}

/// This thread's totals, by [`Work`].
#[inline(always)]
pub fn spent_nanos() -> [u64; 3] {
    SPENT.with(|spent| [spent[0].get(), spent[1].get(), spent[2].get()])
}
