//! Moving a replica of a dynamic group to another core of its node. To Raft it is the same member, which has paused.
//!
//! 1. The old core waits until nothing is in the way (`obstacles`), and hands off leadership.
//! 2. It pauses the replica: its peers lose their routes, and requests are refused. A state in memory gets a snapshot.
//! 3. The new core marks a stream of the next life as a copy. It takes the entries, and the snapshot or the store's records, makes them
//!    durable, and loads the state.
//! 4. The old core checks that the replica has not changed, drops it, and writes a mark that names the copy. **That record decides.**
//! 5. The new core removes its mark, and starts the replica as after a restart. It offers it to the members, which is how they learn the core.
//! 6. The old core deletes its entries, files and records (`leftovers`). Its mark stays.
//!
//! Nodes do not agree on who moves. If too many replicas pause at once, each calls its move off, and their leader waits for them.
//!
//! Until step 4 either core may call the move off, and the old one goes on at once. A start decides by the marks
//! (`base/whereabouts.rs`), so a crash leaves nothing to finish but step 6.

pub(crate) mod handler;
mod leftovers;
mod obstacles;
mod source;
mod target;
