//! Making the jobs of a machine on disk, and taking their results.
//!
//! | file | |
//! |---|---|
//! | `open` | matching the store's records with the log at a start |
//! | `dispatch`, `loans`, `complete` | choosing a group's next job, lending its state, and taking the results |
//! | `requests`, `backpressure` | reads, and the limits of the queues |
//! | `damage`, `faults` | marking groups that a fault has hit; resuming, scrubbing and refilling them |
//! | `split` | forking a child before its parent applies the split |

pub(in crate::core) mod backpressure;
pub(in crate::core) mod complete;
pub(in crate::core) mod damage;
pub(in crate::core) mod dispatch;
pub(in crate::core) mod faults;
pub(in crate::core) mod loans;
pub(in crate::core) mod open;
pub(in crate::core) mod requests;
pub(in crate::core) mod split;
