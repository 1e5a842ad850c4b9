//! A core's event loop: its tasks, timers and sockets. If the thread has a glommio executor, the loop is one of its tasks.
//!
//! Each pass runs the ready tasks in the order in which they were woken. With none left, it sleeps in a single `epoll_wait` for
//! sockets, disks, timers and other threads. Parking in glommio instead takes about ten `io_uring_enter` calls, several timers and a
//! `membarrier`, which is most of what a light load would cost.
//!
//! glommio does not run during that call. So while anything needs it ([`GlommioUse`]), the loop waits in glommio, for the epoll
//! descriptor. A node without services does that only once a short visit has found work in glommio.
//!
//! | module | job |
//! |---|---|
//! | `event_loop` | one pass over the ready tasks, and the wait for events |
//! | `tasks` | the futures, the run queue and wakers |
//! | `timers` | sleeping tasks by deadline |
//! | `poller` | the epoll instance and each descriptor's readiness |
//! | `socket` | nonblocking sockets |
//! | `host` | visiting glommio, and waiting in it |
//! | `notify`, `reply` | wake-ups between tasks, and answers to other threads |
//! | `interrupt` | waking a parked executor, for the watchdog |
//! | `clock` | the only place where the engine reads clocks |

pub(super) mod clock;
mod event_loop;
mod host;
pub(super) mod interrupt;
pub(super) mod notify;
mod poller;
pub(super) mod reply;
mod socket;
mod tasks;
#[cfg(test)]
mod tests;
mod timers;

pub(crate) use self::event_loop::{Executor, current, sleep};
pub(crate) use self::host::GlommioUse;
pub use self::socket::AsyncSocket;
pub(crate) use self::socket::{connect, send_slices};
pub(crate) use self::timers::Timers;
