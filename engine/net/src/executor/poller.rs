//! One edge-triggered epoll instance for all descriptors of a core. An idle one costs nothing, and none is ever armed again.

use std::cell::{Cell, RefCell};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::task::Waker;

use logdrive_shard::Moment;
use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};

/// The most events collected before tasks run.
const EVENTS_MAX: usize = 512;
/// The key of events that only end the wait.
const WAKE_UP: u64 = u64::MAX;

pub struct Poller {
    epoll: OwnedFd,
    /// A timeout in `epoll_wait` would start and cancel a kernel timer for each sleep. This one is set only when its time changes.
    alarm: OwnedFd,
    alarm_at: Cell<Moment>,
    events: RefCell<Vec<Event>>,
    /// By file descriptor.
    descriptors: RefCell<Vec<Readiness>>,
}

/// What is known about one descriptor.
#[derive(Default)]
pub(super) struct Readiness {
    is_watched: bool,
    /// Everything was read, and no event has come since.
    pub(super) is_drained: bool,
    /// A read may stop short of input for which no further event comes: its end, an error, or what follows urgent data.
    pub(super) reads_short: bool,
    /// By [`Direction`].
    wakers: [Option<Waker>; 2],
}

/// One task may wait for each.
#[derive(Clone, Copy)]
pub(super) enum Direction {
    Read,
    Write,
}

impl Poller {
    /// An event on `wake` ends a wait.
    pub(super) fn new(wake: BorrowedFd<'_>) -> io::Result<Poller> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        let alarm = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?;
        for fd in [wake, alarm.as_fd()] {
            epoll::add(&epoll, fd, EventData::new_u64(WAKE_UP), EventFlags::IN | EventFlags::ET)?;
        }
        let events = RefCell::new(Vec::with_capacity(EVENTS_MAX));
        Ok(Poller {
            epoll,
            alarm,
            alarm_at: Cell::new(Moment::NEVER),
            events,
            descriptors: RefCell::default(),
        })
    }

    /// Readable while there are events.
    pub fn fd(&self) -> BorrowedFd<'_> {
        self.epoll.as_fd()
    }

    /// Causes one event at this time, instead of the one that was set before.
    pub fn set_alarm(&self, at: Moment) {
        if self.alarm_at.replace(at) != at {
            // Zero would disarm the timer. The kernel clamps a time that is too far away.
            let nanos = at.0.max(1);
            let it_value =
                Timespec { tv_sec: (nanos / 1_000_000_000) as _, tv_nsec: (nanos % 1_000_000_000) as _ };
            let time = Itimerspec { it_interval: Timespec::default(), it_value };
            timerfd_settime(&self.alarm, TimerfdTimerFlags::ABSTIME, &time).expect("the time is valid");
        }
    }

    /// An alarm that has gone off must be set again even for the same time, which a coarse clock may still show.
    pub(super) fn expire_alarm(&self, now: Moment) {
        self.alarm_at.update(|at| if at <= now { Moment::NEVER } else { at });
    }

    /// Fetches events for [`Poller::dispatch`].
    pub(super) fn collect(&self, block: bool) {
        let timeout = (!block).then(Timespec::default);
        let result =
            epoll::wait(&self.epoll, spare_capacity(&mut *self.events.borrow_mut()), timeout.as_ref());
        // Only a signal makes it fail. After a stop, what has arrived meanwhile must be seen together with the expired timers.
        if result.is_err() && block {
            self.collect(false);
        }
    }

    /// Wakes the tasks of the descriptors that have events.
    pub(super) fn dispatch(&self) {
        for Event { flags, data, .. } in self.events.borrow_mut().drain(..) {
            let mut descriptors = self.descriptors.borrow_mut();
            let Some(descriptor) = descriptors.get_mut(data.u64() as usize) else { continue };
            descriptor.reads_short |=
                flags.intersects(EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR | EventFlags::PRI);
            descriptor.is_drained &= !flags.contains(EventFlags::IN) && !descriptor.reads_short;
            let wakers = std::mem::take(&mut descriptor.wakers);
            drop(descriptors);
            wakers.into_iter().flatten().for_each(Waker::wake);
        }
    }

    /// Has the descriptor's next event wake `waker`. The first call starts watching it, which reports its present state as an event.
    pub(super) fn wait(&self, fd: BorrowedFd<'_>, direction: Direction, waker: &Waker) -> io::Result<()> {
        self.with_readiness(fd, |descriptor| {
            if !descriptor.is_watched {
                let flags =
                    EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::PRI | EventFlags::ET;
                epoll::add(&self.epoll, fd, EventData::new_u64(fd.as_raw_fd() as u64), flags)?;
                descriptor.is_watched = true;
            }
            match &mut descriptor.wakers[direction as usize] {
                Some(stored) => stored.clone_from(waker),
                none => *none = Some(waker.clone()),
            }
            Ok(())
        })
    }

    pub(super) fn with_readiness<T>(&self, fd: BorrowedFd<'_>, call: impl FnOnce(&mut Readiness) -> T) -> T {
        let (mut descriptors, index) = (self.descriptors.borrow_mut(), fd.as_raw_fd() as usize);
        if descriptors.len() <= index {
            descriptors.resize_with(index + 1, Readiness::default);
        }
        call(&mut descriptors[index])
    }

    /// Stops watching. Closing alone would not do that while a child process that is being spawned holds a copy.
    pub(super) fn forget(&self, fd: BorrowedFd<'_>) {
        if self.with_readiness(fd, std::mem::take).is_watched {
            // This fails only for a descriptor that is not watched.
            let _ = epoll::delete(&self.epoll, fd);
        }
    }
}
