//! The types that an embedding program uses: results, state machines and settings.

mod changes;
mod completion;
mod deadline;
mod error;
mod groups;
mod pages;
mod pipeline;
mod read_policy;
mod request;
mod session;
#[cfg(feature = "node")]
mod settings;
#[cfg(feature = "node")]
pub(crate) mod snapshot_files;
mod time;

pub use changes::{Change, ChangesError};
pub use completion::{Answer, Completion, Completions};
pub use deadline::Wait;
#[doc(hidden)]
pub use deadline::deadline_margin;
pub use error::{ApplyFailure, Busy, Error, Retry};
#[doc(hidden)]
pub use error::{FROM_CRASHES, FROM_STORE};
pub use groups::{
    GroupCounters, GroupEvent, GroupOperation, MergeRefusal, SYSTEM_GROUPS, StateRoom, is_system_group,
};
#[doc(inline)]
pub use logdrive_api::{
    ApplyEntry, BadSnapshot, BytesLoading, BytesView, CheckpointLoader, DigestScheme, DiskFault, DiskMachine,
    DiskResult, DiskSettings, GroupClock, GroupState, GroupStore, KeyRange, PerGroup, PerGroupStore,
    RecordWrite, Replies, Router, Shortage, SnapshotStream, Stamp, StateMachine, VIEWS_PER_GROUP_MAX,
    exactly, split_time, stream_checkpoint,
};
#[doc(hidden)]
pub use logdrive_api::{COSTLY_PER_CALL_MAX, clear_replies};
#[doc(hidden)]
pub use logdrive_api::{Holdings, Plan, Task, forward_disk_machine, forward_state_machine, prefetch, views};
pub use logdrive_shard::{Consumer, MERGE_BYTES_MAX};
#[doc(hidden)]
pub use pages::{Page, PagePool};
pub use pipeline::{Pipeline, Pipelined};
pub use read_policy::ReadPolicy;
#[doc(hidden)]
pub use request::{Action, LEVEL_WITH_REMOTE_FEEDS};
pub use request::{CallError, CallOutcome, Caller, Request};
#[doc(hidden)]
pub use session::Special;
pub use session::{Session, SessionCall};
#[cfg(feature = "node")]
pub use settings::{CoreSettings, LimitError, PAYLOAD_BYTES_MAX, SnapshotSettings, TimingPreset};
pub use time::{CLOCK_TOLERANCE_MS, ClockStatus, CorrectTimeError};
