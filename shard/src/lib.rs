//! One Raft group as a pure state machine: no I/O, clock, threads, async, entropy or payload bytes.
//!
//! A [`Group`] is one member of one Raft group. It is built to be one of many thousands: it has 256 bytes of
//! hot state, allocates nothing in the steady state and needs no tick. The caller feeds it messages, write
//! completions, contact and time, and receives its outputs through a [`Sink`].
//!
//! "The Raft paper" is Ongaro and Ousterhout, "In Search of an Understandable Consensus Algorithm" (ATC 2014).
//! "The dissertation" is Ongaro, "Consensus: Bridging Theory and Practice" (Stanford, 2014).
//!
//! # The caller's loop
//!
//! A sole voter elects itself and commits one command. The numbers refer to the duties below.
//!
//! ```
//! # use logdrive_shard::*;
//! #[derive(Default)]
//! struct Host {
//!     log: Vec<&'static str>,
//!     hard_state: HardState,
//!     unsynced_entries: Option<(u32, LogIndex)>,
//!     unsynced_vote: Option<Term>,
//! }
//!
//! impl Host {
//!     fn write(&mut self, index: LogIndex, epoch: u32, payload: &'static str) {
//!         self.log.truncate(index.0 as usize - 1);
//!         self.log.push(payload);
//!         self.unsynced_entries = Some((epoch, index));
//!     }
//! }
//!
//! impl Sink for Host {
//!     fn save_hard_state(&mut self, state: HardState) { self.hard_state = state }
//!     fn own_vote_written(&mut self, term: Term) { self.unsynced_vote = Some(term) }
//!     fn append_empty(&mut self, index: LogIndex, _: Term, epoch: u32) { self.write(index, epoch, "") }
//!     // The other methods are omitted: a sole voter sends no messages.
//! #   fn append(&mut self, _: Route, _: Append) {}
//! #   fn heartbeat(&mut self, _: Route, _: Heartbeat) {}
//! #   fn heartbeat_reply(&mut self, _: Route, _: HeartbeatReply) {}
//! #   fn append_reply(&mut self, _: Route, _: AppendReply) {}
//! #   fn vote_request(&mut self, _: Route, _: VoteRequest) {}
//! #   fn vote_reply(&mut self, _: Route, _: VoteReply) {}
//! #   fn timeout_now(&mut self, _: Route, _: TimeoutNow) {}
//! #   fn append_membership(&mut self, _: LogIndex, _: Term, _: u32, _: &Membership) {}
//! #   fn committed(&mut self, _: LogIndex) {}
//! #   fn reads_confirmed(&mut self, _: u64, _: LogIndex) {}
//! #   fn leadership_lost(&mut self, _: Term) {}
//! #   fn role_changed(&mut self, _: Role, _: NodeId, _: Term) {}
//! #   fn fit(&mut self, _: Route, _: LogIndex, _: LogIndex, _: u32) -> Fit { Fit::Loading }
//! }
//!
//! // 1. Create the group. With peers, also call `on_route` and `on_contact`.
//! let (config, mut random, mut host) = (Config::default(), Random::new(1), Host::default());
//! let memberships = [(LogIndex(0), Membership::founding(&[NodeId(1)])?)];
//! let setup = Setup { me: NodeId(1), memberships: &memberships, fresh: true, ..Setup::default() };
//! let mut group = Group::new(Moment(0), &config, &mut random, &setup);
//! let (mut commands, mut applied) = (vec!["x = 1"], Vec::new());
//!
//! for turn in 0..3 {
//!     // 2. Step the group with its inputs. Messages go to `on_append`, `on_vote_request` and so on.
//!     let now = Moment(turn * 5_000_000);
//!     let env = &mut Env { now, config: &config, random: &mut random, sink: &mut host };
//!     if group.is_leader() && let Some(command) = commands.pop() {
//!         let proposed = group.propose(env, 1, command.len() as u32)?;
//!         env.sink.write(proposed.first, proposed.epoch, command);
//!     }
//!     // 3. Flush.
//!     group.flush(env);
//!     // 4. Once the writes are durable, report them and send the deferred messages.
//!     if let Some((epoch, last)) = env.sink.unsynced_entries.take() {
//!         group.on_durable(env, epoch, last);
//!     }
//!     if let Some(term) = env.sink.unsynced_vote.take() {
//!         group.on_vote_durable(env, term);
//!     }
//!     // 5. Apply.
//!     applied.extend_from_slice(&env.sink.log[applied.len()..group.applicable().0 as usize]);
//!     group.on_applied(group.applicable());
//!     // 6. Announce the commit index.
//!     group.flush_commit(env);
//!     // 7. Run the timer.
//!     if now >= group.next_deadline() {
//!         group.on_deadline(env);
//!     }
//! }
//! assert_eq!(applied, ["", "x = 1"]); // The leader's no-op, then the command.
//! assert_eq!(host.hard_state.vote, NodeId(1));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # The caller's duties
//!
//! 1. **Create** the group with [`Group::new`] from the recovered state, including the configurations in the
//!    log. With a snapshot, call [`Start::join`] first. Then call [`Group::on_route`] and [`Group::on_contact`],
//!    in that order, for every other node that hosts the group. Repeat them on every change, and for all
//!    members after [`Sink::members_changed`]. Without them the group cannot reach its peers. Report
//!    non-members too: a lagging or joining node must listen to a leader that it does not know yet.
//! 2. **Step.** In each turn, collect the inputs, **then** read the clock, and step the affected groups with an
//!    [`Env`]. With each append, pass in the decoded configurations among its entries. After each step:
//!    - *Write* hard states ([`Sink::save_hard_state`]), no-ops ([`Sink::append_empty`]), configurations
//!      ([`Sink::append_membership`]) and accepted entries ([`Proposed`], [`Accepted`]) to one log, in step
//!      order. The first entry of a write replaces the log from its index on. Keep the payloads where
//!      [`Sink::fit`] can find them.
//!    - *Send* immediate messages at any time. *Defer* the others until all writes up to and including their
//!      step are durable. [`Sink`] says which are which.
//! 3. **Flush.** Call [`Group::flush`] once per turn for each group that received a proposal, a read or a
//!    membership change ([`Group::change_membership`]).
//! 4. **Report durable writes.** Call [`Group::on_durable`] with the epoch and last index of the latest durable
//!    entries, and [`Group::on_vote_durable`] if [`Sink::own_vote_written`] asked for it. Send the messages that
//!    were waiting for those writes.
//! 5. **Apply** entries up to [`Group::applicable`], which may advance after [`Sink::committed`] and
//!    [`Group::on_durable`]. Then call [`Group::on_applied`]. Remember the last *applied* configuration and its
//!    index: a snapshot must carry them for [`Start::join`].
//! 6. **Announce commits.** On a leader, call [`Group::flush_commit`] a few milliseconds after
//!    [`Sink::committed`].
//! 7. **Run a timer** for [`Group::next_deadline`], which any step may change, and call [`Group::on_deadline`].
//!    An idle group usually returns [`Moment::NEVER`].
//! 8. **Take snapshots** of the applied state to bound the log. Once one is durable, compact the stored log up
//!    to [`Group::compactable`] and call [`Group::compacted`]. Send a snapshot on [`Sink::snapshot_wanted`], and
//!    report progress with [`Group::on_snapshot_report`]. Install a received one with [`Group::on_snapshot`], in
//!    the order given in `snapshot.rs`: **snapshot durable, log updated, state swapped, reply sent**.
//!
//! # Module map
//!
//! | file | contents |
//! |---|---|
//! | `group.rs`, `role.rs` | hot and cold state, and the state of each role |
//! | `state/` | the cold state of each procedure |
//! | `election.rs` | campaigns, votes, role changes, the election deadline |
//! | `replication.rs` | the leader: proposals, appends, acknowledgements, commit |
//! | `follower.rs` | the follower: appends and heartbeats |
//! | `progress.rs`, `inflights.rs` | each peer's progress and window |
//! | `term_runs.rs` | the term of each entry |
//! | `snapshot.rs`, `start.rs` | compaction; sending, installing and starting from a snapshot |
//! | `read_index.rs`, `forward.rs` | linearizable reads on the leader and on followers |
//! | `lease.rs` | lease reads, and why they are safe |
//! | `supporters.rs` | reads that echoed pulses confirm, and why they are safe |
//! | `transfer.rs` | leader transfer |
//! | `renewal.rs` | a new term under the same leader |
//! | `history.rs` | recent events, for operators |
//! | `lost.rs` | recovery after the disk loses acknowledged data |
//! | `uncommitted.rs` | limits on uncommitted proposals |
//! | `contact.rs` | routes, contact, deadlines |
//! | `quorum.rs`, `joint.rs` | simple and joint quorums |
//! | `membership.rs`, `confchange.rs` | a configuration, its encoding and its successor |
//! | `members.rs`, `members/` | the current configuration; changes, removals and peer positions |
//! | `sessions.rs` | exactly-once client commands: replicated state that the caller feeds |
//! | `bytes.rs` | the byte cursor that decoders use |
//! | `mutant.rs` | known bugs that a test build can enable |
//! | `message.rs`, `sink.rs`, `api.rs`, `config.rs`, `types.rs` | the interface |
//!
//! # What is deliberately absent
//!
//! - **Payloads.** The group knows indexes, terms and sizes. The entries live in the caller's log and cache.
//! - **Periodic heartbeats.** Tens of thousands of groups that each sent their own would saturate a core.
//!   Liveness is tracked per pair of cores and reported with [`Group::on_contact`]. A group sends a heartbeat
//!   only to carry a read round, a commit index or a leader announcement.
//! - **A tick.** The group reports its next deadline.
//! - **Snapshot bytes.** The caller handles files, transfers and their limits. The group knows only a snapshot's
//!   index, term and configuration.
//! - **Trust in peers.** A message that no correct member would send is ignored and counted
//!   ([`Group::refused_messages`]); it never trips an assertion. Assertions guard this crate's invariants and
//!   the caller's duties, and stay on in release builds.

#![forbid(unsafe_code)]

mod api;
#[doc(hidden)]
pub mod bytes;
mod confchange;
mod config;
mod contact;
mod election;
mod follower;
mod forward;
mod group;
mod history;
mod inflights;
mod intent;
mod joint;
mod jump;
mod lazy;
mod lease;
mod lost;
mod members;
mod membership;
mod message;
mod mutant;
mod progress;
mod quorum;
mod read_index;
mod refound;
mod renewal;
mod replication;
mod role;
mod sessions;
mod sink;
mod snapshot;
mod spill;
mod start;
mod state;
mod supporters;
mod term_runs;
#[cfg(test)]
mod testing;
mod transfer;
mod types;
mod uncommitted;

pub use api::{Accepted, PeerReport, Proposed, Refused, Report, Role};
pub use confchange::{BadChange, MemberStep, MembershipChange, Transition};
pub use config::{Config, HardState, LogEnd, LogState, Lost, Setup};
pub use group::Group;
pub use history::{HISTORY_MAX, HistoryEntry, HistoryEvent, StepDown, TransferEnd, VoteRefusal};
pub use intent::{INTENT_BYTES_MAX, Intent, SPLIT_ARGUMENT_BYTES_MAX};
#[doc(hidden)]
pub use intent::{LONG_ARGUMENT_BYTES_MAX, RESTORED_SPLIT};
pub use lease::LeaseRefused;
pub use logdrive_random::Random;
pub use membership::{
    InvalidMembership, MEMBERS_MAX, MEMBERSHIP_BYTES_MAX, MemberKind, Members, Membership, VOTERS_MAX,
};
pub use message::{
    Append, AppendOutcome, AppendReply, Heartbeat, HeartbeatReply, ReadIndexReply, ReadIndexRequest,
    TermQuery, TermReport, TimeoutNow, VoteReply, VoteRequest,
};
pub use sessions::{
    Admitted, CONSUMER_NAME_BYTES_MAX, CONSUMERS_MAX, Consumer, MERGE_BYTES_MAX, ORDERED_FIRST,
    SESSION_HEADER_MAX, SESSION_REPLY_BYTES_MAX, SESSION_WINDOW, SESSIONS_MAX, SessionEntry,
    SessionFormatError, SessionKey, SessionOp, SessionRefused, SessionTable,
};
#[doc(hidden)]
pub use sessions::{Bookmark, Difference, MemberDigest, ParcelPiece};
pub use sink::{Env, Fit, Sink, SnapshotWanted, Support};
pub use snapshot::{SNAPSHOT_SILENCE_INTERVALS, SnapshotDecision, SnapshotMeta, SnapshotStatus};
pub use start::{Start, StartError};
#[doc(hidden)]
pub use supporters::Supporters;
pub use types::{GroupId, LogIndex, Moment, NodeId, ReplicaNumber, Route, Term};
