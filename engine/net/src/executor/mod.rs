//! The event loop of a core or a client: its tasks, timers and sockets.
//!
//! | module | job |
//! |---|---|
//! | `event_loop` | one pass over the ready tasks, and the wait for events |
//! | `tasks` | the futures, the run queue and wakers |
//! | `timers` | sleeping tasks by deadline |
//! | `poller` | the epoll instance and each descriptor's readiness |
//! | `socket` | nonblocking sockets |
//! | `notify`, `reply` | wake-ups between tasks, and answers to other threads |
//! | `clock` | the only place where the engine reads clocks |

pub mod clock;
mod event_loop;
pub mod notify;
mod poller;
pub mod reply;
mod socket;
mod tasks;
mod timers;

pub(crate) use self::event_loop::yield_to_input;
pub use self::event_loop::{Executor, current, sleep};
pub use self::socket::{AsyncSocket, connect, send_slices};
pub use self::tasks::HAS_WOKEN;
pub use self::timers::Timers;
