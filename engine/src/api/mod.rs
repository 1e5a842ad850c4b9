//! The types that an embedding program uses: results, state machines and settings.

mod changes;
mod checkpoint;
mod completion;
mod disk;
mod error;
mod groups;
mod machine;
mod per_group;
mod session;
mod settings;
mod shortage;
mod snapshot;
mod time;

pub use changes::{Change, ChangesError};
pub use checkpoint::{CheckpointLoader, stream_checkpoint};
pub(crate) use completion::clear_replies;
pub use completion::{Answer, Completion, Completions};
pub use disk::{DiskFault, DiskMachine, DiskResult, DiskSettings, RecordWrite, SnapshotStream};
pub use error::{ApplyFailure, Busy, Error, Retry};
pub(crate) use error::{FROM_CRASHES, FROM_STORE};
pub use groups::{GroupCounters, GroupEvent, GroupOperation, SYSTEM_GROUPS, StateRoom, is_system_group};
pub(crate) use machine::COSTLY_PER_CALL_MAX;
pub use machine::{ApplyEntry, Replies, StateMachine, VIEWS_PER_GROUP_MAX};
pub use per_group::{GroupState, PerGroup};
pub use session::{Session, SessionCall};
pub(crate) use settings::EVERY_ENTRIES_DEFAULT;
pub use settings::{CoreSettings, LimitError, PAYLOAD_BYTES_MAX, ReadPolicy, SnapshotSettings, TimingPreset};
pub use shortage::Shortage;
pub use snapshot::{BadSnapshot, BytesLoading, BytesView, exactly};
pub use time::{CLOCK_TOLERANCE_MS, ClockStatus, CorrectTimeError, GroupClock};
