//! A core runs the event loop of `logdrive-net`. If the thread has a glommio executor, the loop is one of its tasks.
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
//! | `host` | visiting glommio, and waiting in it |
//! | `interrupt` | waking a parked executor, for the watchdog |

mod host;
pub(super) mod interrupt;
#[cfg(test)]
mod tests;

pub use logdrive_net::executor::AsyncSocket;
pub(crate) use logdrive_net::executor::{
    Executor, Timers, clock, connect, current, notify, reply, send_slices, sleep,
};

pub(crate) use self::host::{GlommioUse, InGlommio};
