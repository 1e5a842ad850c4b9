//! Making the jobs of a machine on disk, and taking their results.
//!
//! | file | |
//! |---|---|
//! | `open` | matching the store's records with the log at a start |
//! | `dispatch`, `loans`, `complete` | choosing a group's next job, lending its state, and taking the results |
//! | `requests`, `backpressure` | reads, and the limits of the queues |
//! | `damage`, `faults` | marking groups that a fault has hit; resuming, scrubbing and refilling them |
//! | `split` | forking a child before its parent applies the split |

pub(crate) mod backpressure;
pub(crate) mod complete;
pub(crate) mod damage;
pub(crate) mod dispatch;
pub(crate) mod faults;
pub(crate) mod loans;
pub(crate) mod open;
pub(crate) mod requests;
pub(crate) mod split;
