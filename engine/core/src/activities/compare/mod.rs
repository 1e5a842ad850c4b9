//! Comparing the replicas of a group, and what follows if they differ.
//!
//! The leader names the end of its log. That message precedes all later entries on each link, so every member can stop applying there,
//! freeze its state, and go on. It digests the frozen state in slices. A member that has passed the index, with a snapshot or before a
//! restart, abstains. Nothing is appended unless the result changes which members differ, so an idle group writes nothing.
//!
//! A quarantined member still votes and stores entries, so it still counts towards a quorum. It serves nothing, sends no snapshots, and hands over
//! its leadership. No snapshot replaces its state before that is saved as evidence, because two members that agree may be copies of each other.
//!
//! | file | |
//! |---|---|
//! | `rounds` | the leader asks, judges and records |
//! | `digests` | a member computes its digest |
//! | `quarantine` | following what was recorded, and refills |
//! | `poll` | the messages and the deadlines |

pub(crate) mod digests;
pub(crate) mod handler;
pub(crate) mod poll;
pub(crate) mod quarantine;
pub(crate) mod rounds;
