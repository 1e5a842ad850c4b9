//! The procedures that create, move, split, merge and remove groups.
//!
//! | file | |
//! |---|---|
//! | `schedule`, `poll` | noting work, and advancing all of it |
//! | `slots` | giving a group a slot, and taking it back |
//! | `sharing`, `messages` | telling peers the slots of the groups that they have in common; handling what they send |
//! | `identity`, `inquiry` | what this core knows about an id; asking other nodes |
//! | `operations` | a client's request, from its checks to its answer |
//! | `additions` | a client's membership change, which waits for room if it adds members |
//! | `declare`, `intents`, `applied` | appending an intent; carrying it out; what follows once it is applied |
//! | `discard` | removing groups that cannot commit their removal |
//! | `room`, `claims` | making sure that nodes have room for a split or a move; what this core has promised |
//! | `seeds` | giving the child of a split its state |
//! | `merge`, `merge_request` | the steps of a merge; a client's request for one |
//! | `gather`, `watches` | bringing the state of the group to absorb into the other's log; how the two see each other |
//! | `terms` | the new terms that a split or a merge begins |
//! | `search` | finding the group of a replica whose peers are gone |
//! | `damage` | starting a group whose disk lost data |
//! | `refound` | starting a new history after a recovery or a restore |
//! | `copies` | holding back the groups of a node that was started from a copy |
//! | `observe` | events and per-group counters |

pub(crate) mod additions;
pub(crate) mod applied;
pub(crate) mod claims;
pub(crate) mod copies;
pub(crate) mod damage;
mod declare;
pub(crate) mod discard;
mod gather;
pub(crate) mod identity;
pub(crate) mod inquiry;
mod intents;
mod merge;
mod merge_request;
pub(crate) mod messages;
pub(crate) mod observe;
pub(crate) mod operations;
pub(crate) mod poll;
pub(crate) mod refound;
pub(crate) mod room;
pub(crate) mod schedule;
pub(crate) mod search;
pub(crate) mod seeds;
pub(crate) mod sharing;
pub(crate) mod slots;
mod terms;
mod watches;
