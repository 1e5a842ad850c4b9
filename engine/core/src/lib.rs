//! The loop of one core over all its groups: a deterministic state machine. No async, no clock, no socket.
//!
//! This page lists what a core reports. Only the runtime and the simulator drive one, so `Core` and its inputs are hidden.
//!
//! # Order of calls
//!
//! Call `Core::open` once. Then repeat:
//!
//! 1. `Core::handle` for each event.
//! 2. `Core::turn`, with a `now` that was read after the events were collected.
//! 3. Collect the frames (`Core::links_with_frames`, `Core::take_frames`), the answers (`Core::ports_with_answers`,
//!    `Core::take_answers`) and the leader changes (`Core::leadership_changes`).
//!
//! If no event arrives, the next turn is due at `Core::next_deadline`. Finish with `Core::close`.
//!
//! # Layers
//!
//! Each layer imports only from those below it. An *owner* keeps one kind of state. An *activity* coordinates several owners,
//! which its handler borrows. Nothing below the entry points knows `Core`.
//!
//! | layer | modules | |
//! |---|---|---|
//! | entry points | `state`, `inner`, `open`, `handle`, `turn`, `calls`, `report` | `Core` and its methods; start reading at `turn` |
//! | `activities` | | one folder and one handler for each |
//! | `consensus` | | what follows from a Raft step, for all activities |
//! | assembly | `rafts`, `parts`, `sink`, `scratch` | the groups; the owners that a step can reach; where its output goes; buffers |
//! | `owners` | `apply`, `snapshots`, `recovery`, `feeds` | memory or disk; snapshots in progress; replaying the log; change feeds |
//! | | `rehoming` | a replica that moves to or from this core |
//! | | `backup` | the cut of a backup, and its reads of the log |
//! | | `comparisons` | a leader's comparisons of replicas |
//! | | `leadership`, `lifecycle`, `dynamic` | leader placement; invitations and retirements; work on whole groups |
//! | | `machine` | sessions, clocks, panics, stopped groups |
//! | | `requests` | admission, waiting requests, answers |
//! | | `log` | the write-ahead log, its cache, cold reads, deferred messages, space, repair |
//! | | `peers` | links, pulses, flow control, routes |
//! | | `groups` | the slot table, timers, work queues |
//! | shared types | `base` | options, errors, counters, a group's hot cache line |
//!
//! # Deliberately absent
//!
//! Clocks, sockets and entropy. The only threads that a core starts are helpers for long commands, which work on copies.
//! Consensus is in `logdrive-shard`, and the log's format in `logdrive-wal`.

mod activities;
mod base;
mod calls;
mod consensus;
mod event;
mod handle;
mod inner;
mod open;
mod owners;
mod parts;
mod rafts;
mod report;
mod scratch;
mod sink;
mod state;
mod turn;

use logdrive_api::{levels, prefetch};
use logdrive_formats::{api, bounded, ids, mutant, panics, placement, snapshot, wire};

#[doc(hidden)]
pub use self::activities::install::load::Offered;
#[doc(hidden)]
pub use self::activities::leadership::pledges::PledgedLease;
#[doc(hidden)]
pub use self::base::context::{ClientState, Clients, RequestContext};
pub use self::base::counters::Counters;
pub use self::base::digest::{Comparison, GroupDigest};
#[doc(hidden)]
pub use self::base::erased_machine::ErasedMachine;
pub use self::base::errors::Fatal;
#[doc(hidden)]
pub use self::base::errors::OpenError;
#[doc(hidden)]
pub use self::base::options::{CoreOptions, Disks, GroupSetup};
pub use self::base::passage::CoreMoveError;
#[doc(hidden)]
pub use self::base::registry::GroupRegistry;
#[doc(hidden)]
pub use self::base::registry::Registration;
pub use self::base::replica::{LEVEL_WITH_GROUPS, LEVEL_WITH_REPLICAS};
#[doc(hidden)]
pub use self::base::tokens::TokenTable;
#[doc(hidden)]
pub use self::base::{queries, stages};
#[doc(hidden)]
pub use self::calls::maintenance::maintenance_core;
#[doc(hidden)]
pub use self::calls::tuning::Tuning;
#[doc(hidden)]
pub use self::owners::apply::disk::front::DiskFront;
#[doc(hidden)]
pub use self::owners::apply::disk::worker::job::DiskJob;
#[doc(hidden)]
pub use self::owners::apply::disk::worker::reader::Reader;
#[doc(hidden)]
pub use self::owners::apply::disk::worker::store::{DiskStore, ReadHost};
#[doc(hidden)]
pub use self::owners::feeds::{ChangeBatch, FeedRequest, HOLD_FROM_NOW};
#[doc(hidden)]
pub use self::owners::groups::timers::TimerWheel;
pub use self::owners::leadership::elections::{ElectionCause, ElectionCounts, VOTE_REFUSALS};
pub use self::owners::leadership::slowness::{Slow, SlowResource};
#[doc(hidden)]
pub use self::owners::log::contents::{CopyError, LogContents};
#[doc(hidden)]
pub use self::owners::log::restored::{RestoredLog, RestoredReplica};
pub use self::owners::machine::clocks::LEVEL_WITH_TIME;
#[doc(hidden)]
pub use self::owners::machine::crash_marker::CrashMarker;
#[doc(hidden)]
pub use self::owners::machine::crash_marker::MarkerStore;
#[doc(hidden)]
pub use self::owners::peers::demand::is_standing;
#[doc(hidden)]
pub use self::owners::peers::link::LinkDemand;
pub use self::owners::peers::round_trips::RoundTrip;
#[doc(hidden)]
pub use self::owners::requests::proposal_batch::ProposalBatch;
pub use self::owners::snapshots::schedule::ExactTriggers;
pub use self::owners::snapshots::status::{
    SnapshotCounters, SnapshotStatus, TransferCounters, TransferStatus, TransferStep,
};
pub use self::report::holds::HoldStatus;
pub use self::report::metrics::{CoreMetrics, LinkMetrics, Quorum, RefusedVotes, Survey};
pub use self::report::types::{CoreHealth, CoreStatus, GroupStatus, GroupSummary};
#[doc(hidden)]
pub use self::state::{Core, ErasedCore};
pub use crate::bounded::ResourceUsage;
#[doc(hidden)]
pub use crate::event::Event;
pub use crate::ids::{CoreId, GROUP_ID_MAX};
#[doc(hidden)]
pub use crate::ids::{LinkId, PortId, Slot};
#[doc(hidden)]
pub use logdrive_api::{DigestHash, stopwatch};
#[doc(hidden)]
pub use logdrive_wal::ErasedDisk;

/// See [`ResourceUsage`].
#[doc(hidden)]
#[deprecated(note = "renamed to `ResourceUsage`")]
pub type Held = ResourceUsage;
