//! The codes and fields of forwarded requests and their answers. A code is never reused, and a new one needs a new frame version.
//!
//! An enum is its code (u16) followed by its fields, in the order listed here. Integers are little-endian, times are nanoseconds,
//! a list begins with its length (u32), and an option with a byte of 0 or 1.

use std::time::Duration;

use logdrive_shard::{
    BadChange, GroupId, LogIndex, MemberKind, MemberStep, MembershipChange, Moment, NodeId, Term, Transition,
};

use super::message::{ListedNode, Message, REPLY_BYTES_MAX, Welcome};
use crate::api::{
    Action, Busy, DiskFault, Error, GroupOperation, MergeRefusal, ReadPolicy, Retry, SessionCall, Shortage,
};
use crate::wire::bytes::Reader;
use crate::wire::handshake::{
    HANDSHAKE_HEADER_LEN, HandshakeError, is_handshake, malformed, open_message, seal_head, seal_message,
    start_message,
};

pub(super) const KIND_REQUESTS: u16 = 16;

const BODY_BYTES_MAX: usize = REPLY_BYTES_MAX + 1024;

impl Message {
    /// Appends the message and its data to `out`.
    pub fn encode(&self, data: &[u8], out: &mut Vec<u8>) {
        let start = start_message(out, KIND_REQUESTS);
        self.put(out);
        out.extend_from_slice(data);
        seal_message(out, start);
    }

    /// Appends all of the message but its data, which must follow it on the wire.
    pub fn encode_head(&self, data: &[u8], out: &mut Vec<u8>) {
        let start = start_message(out, KIND_REQUESTS);
        self.put(out);
        seal_head(out, start, data);
    }

    /// The length of the message at the start of `bytes`, once all of it is there.
    #[inline]
    pub fn complete_len(bytes: &[u8]) -> Result<Option<usize>, HandshakeError> {
        Ok(Message::announced_len(bytes)?.filter(|len| *len <= bytes.len()))
    }

    /// The length of the message at the start of `bytes`, once its header is there.
    pub fn announced_len(bytes: &[u8]) -> Result<Option<usize>, HandshakeError> {
        let Some(header) = bytes.get(..HANDSHAKE_HEADER_LEN) else { return Ok(None) };
        let mut fields = Reader::new(&header[8..]);
        let (true, Some(KIND_REQUESTS), Some(0), Some(len)) =
            (is_handshake(header), fields.u16(), fields.u16(), fields.u32())
        else {
            return Err(malformed("unknown message kind among forwarded requests"));
        };
        if len as usize > BODY_BYTES_MAX {
            return Err(HandshakeError::TooLong { len: len.into(), limit: BODY_BYTES_MAX as u64 });
        }
        Ok(Some(HANDSHAKE_HEADER_LEN + len as usize))
    }

    /// Reads a whole message, header included, and returns it with its data.
    pub fn decode(bytes: &[u8]) -> Result<(Message, &[u8]), HandshakeError> {
        let (_, body) = open_message(bytes)?;
        let mut fields = Reader::new(body);
        let message = Message::get(&mut fields).ok_or(malformed("invalid forwarded request or answer"))?;
        Ok((message, &body[body.len() - fields.left()..]))
    }
}

trait Field: Sized {
    fn put(&self, out: &mut Vec<u8>);
    fn get(from: &mut Reader<'_>) -> Option<Self>;
}

/// Implements [`Field`] from a table of variants. With `else`, an unlisted variant is sent as the listed one that replaces it.
macro_rules! variants {
    ($name:ident { $($code:literal $variant:ident $(($inner:ident))? $({ $($field:ident),* })?,)* } $(else $replace:expr)?) => {
        impl Field for $name {
            fn put(&self, out: &mut Vec<u8>) {
                match self {
                    $($name::$variant $(($inner))? $({ $($field),* })? => {
                        u16::put(&$code, out);
                        $($inner.put(out);)?
                        $($($field.put(out);)*)?
                    })*
                    $(#[allow(unreachable_patterns, reason = "the table may be complete")]
                    other => $replace(other).put(out),)?
                }
            }

            fn get(from: &mut Reader<'_>) -> Option<$name> {
                match from.u16()? {
                    $($code => {
                        $(let $inner = Field::get(from)?;)?
                        Some($name::$variant $(($inner))? $({ $($field: Field::get(from)?),* })?)
                    })*
                    _ => None,
                }
            }
        }
    };
}

variants!(Message {
    1 Request { id, expires, group, action },
    2 Answer { id, index },
    3 Failure { id, error },
    4 Pulse { now },
    5 Service { topic },
    6 Login { version, user },
    7 Welcome { welcome },
    8 Refused { is_final },
});

variants!(Action {
    1 Propose,
    2 Read { policy },
    3 OpenSession,
    4 Command { call },
    5 KeepSession { session },
    6 CloseSession { session },
    7 Operate { operation },
    8 Transfer { to },
    9 Maintain { node },
    10 ProposeInTerm { term },
    11 Change { change },
    12 Changes { from, bytes_max, wait },
});

variants!(ReadPolicy {
    1 Linearizable,
    2 LeaderLease,
    3 Follower,
    4 Local { min_index, max_wait },
    5 Bounded { max_age },
});

variants!(GroupOperation {
    1 Create { voters },
    2 Remove,
    3 Move { voters },
    4 Split { child, argument },
    5 PreferLeader { node },
    6 Merge { right },
    7 SetCopies { nodes },
});

variants!(MergeRefusal {
    1 NotNeighbours,
    2 TooLarge { bytes, limit },
    3 OtherVoters,
    4 TooFarAhead { entries },
    5 OtherRoot,
    6 Stalled,
    7 OtherHistory,
    8 NodeCannotMerge { node },
    9 TooManyConsumers,
    10 Quarantined { node },
});

variants!(MemberStep {
    1 AddLearner(node),
    2 AddVoter(node),
    3 Promote(node),
    4 Demote(node),
    5 Remove(node),
});

variants!(Transition {
    1 Auto,
    2 Joint,
    3 JointUntilLeft,
});

variants!(Error {
    1 NotLeader { leader },
    2 Busy { why, retry_after },
    3 Indeterminate,
    4 CommitLagging { have, want },
    5 PayloadTooLarge { bytes, limit },
    6 NeedsLevel { level },
    7 BadTransferee { to },
    8 NobodyToTakeOver,
    9 TransferTimedOut { to },
    10 TransferCancelled { to },
    11 TransferElsewhere { to, leader },
    12 MembershipMismatch { expected, actual },
    13 LearnerBehind { node, lag, limit },
    14 LearnerUnknown { node },
    15 NoQuorum,
    16 BadChange(why),
    17 NoSuchGroup,
    18 UnknownSession { session },
    19 SessionSequence { sequence, from },
    20 SessionFormat,
    21 QueryFailed,
    22 OutOfSpace { used, budget },
    23 Stopped,
    24 Moved { group },
    25 GroupExists { group, node },
    26 GroupRemoved { group },
    27 BadGroupId { group, first },
    28 NoSuchNode { node },
    29 NodeUnreachable { node },
    30 NodeRefusesGroups { node },
    50 NoRoomForGroup { node, shortage, needed, free },
    31 Unsupported { method },
    32 BadSplit,
    33 MoveSuperseded,
    34 SplitCancelled { child },
    35 GroupContested { group },
    36 Unavailable,
    37 ReplicaFailed { node },
    38 ReplyTooLarge { bytes, limit },
    39 NoRoom { node, shortage },
    40 TermEnded { term, current },
    41 TooStale,
    42 OutOfOrder,
    43 BadConsumer,
    44 MergeRefused { why },
    51 Quarantined { node },
    52 LeftOut,
    60 Compacted,
    61 MoveHeld,
    62 Denied,
} else summary);

/// Replaces an error whose details make sense only on the node that had it. The receiver knows which node that is.
fn summary(error: &Error) -> Error {
    match error {
        Error::ApplyFailed(failure) if failure.disk_fault() == Some(DiskFault::Full) => Error::STORE_FULL,
        _ if matches!(error.retry(), Retry::OnlyIfIdempotent) => Error::Indeterminate,
        _ => Error::ReplicaFailed { node: NodeId::NONE },
    }
}

variants!(Busy {
    1 GroupUncommitted,
    2 CoreRequests,
    3 CoreBytes,
    4 GroupLog,
    5 GroupReads,
    6 LogBacklog,
    7 Mesh,
    8 Queue,
    9 Transferring,
    10 Clocks,
    11 ChangePending,
    12 Moving,
    13 Splitting,
    14 Removing,
    30 Room,
    15 ApplyQueue,
    16 Merging,
} else |_| Busy::Queue);

variants!(Shortage {
    1 Memory,
    2 Disk,
} else |_| Shortage::Memory);

variants!(BadChange {
    1 WrongKind { node, kind },
    2 NamedTwice { node },
    3 NoVoters,
    4 TooMany { voters, members },
    5 Joint,
    6 NotJoint,
} else |_| BadChange::NamedTwice { node: NodeId::NONE });

variants!(MemberKind {
    1 Voter,
    2 Outgoing,
    3 Learner,
    4 Stranger,
});

macro_rules! integers {
    ($($name:ty),*) => {$(
        impl Field for $name {
            fn put(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_le_bytes());
            }

            fn get(from: &mut Reader<'_>) -> Option<$name> {
                from.bytes(size_of::<$name>())?.try_into().ok().map(<$name>::from_le_bytes)
            }
        }
    )*};
}

integers!(u8, u16, u32, u64);

/// Implements [`Field`] for a struct, as its fields in this order.
macro_rules! fields {
    ($name:ident: $($field:tt),*) => {
        impl Field for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }

            fn get(from: &mut Reader<'_>) -> Option<$name> {
                Some($name { $($field: Field::get(from)?),* })
            }
        }
    };
}

fields!(GroupId: 0);
fields!(NodeId: 0);
fields!(LogIndex: 0);
fields!(Moment: 0);
fields!(Term: 0);
fields!(MembershipChange: expected, steps, transition, even_if_behind);
fields!(SessionCall: session, sequence, answered_below);
fields!(Welcome: version, cluster, node, level, payload_bytes_max, election_timeout, catalog, has_keys, nodes, removed, near, unheard, recoveries);
fields!(ListedNode: node, address);

impl<T: Field> Field for Box<T> {
    fn put(&self, out: &mut Vec<u8>) {
        T::put(self, out);
    }

    fn get(from: &mut Reader<'_>) -> Option<Box<T>> {
        T::get(from).map(Box::new)
    }
}

impl Field for usize {
    fn put(&self, out: &mut Vec<u8>) {
        u32::try_from(*self).unwrap_or(u32::MAX).put(out);
    }

    fn get(from: &mut Reader<'_>) -> Option<usize> {
        from.u32()?.try_into().ok()
    }
}

impl Field for bool {
    fn put(&self, out: &mut Vec<u8>) {
        out.push((*self).into());
    }

    fn get(from: &mut Reader<'_>) -> Option<bool> {
        u8::get(from)?.try_into().ok()
    }
}

impl<T: Field> Field for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        self.iter().for_each(|value| value.put(out));
    }

    fn get(from: &mut Reader<'_>) -> Option<Option<T>> {
        if bool::get(from)? { T::get(from).map(Some) } else { Some(None) }
    }
}

impl Field for Duration {
    fn put(&self, out: &mut Vec<u8>) {
        u64::try_from(self.as_nanos()).unwrap_or(u64::MAX).put(out);
    }

    fn get(from: &mut Reader<'_>) -> Option<Duration> {
        from.u64().map(Duration::from_nanos)
    }
}

impl<T: Field> Field for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.len().put(out);
        self.iter().for_each(|item| item.put(out));
    }

    fn get(from: &mut Reader<'_>) -> Option<Vec<T>> {
        (0..from.u32()?).map(|_| T::get(from)).collect()
    }
}

/// The methods that [`Error::Unsupported`] names. They are sent by position.
const METHODS: [&str; 4] = ["supports_*", "supports_dynamic_groups", "supports_splits", "supports_merges"];

impl Field for &'static str {
    fn put(&self, out: &mut Vec<u8>) {
        METHODS.iter().position(|method| method == self).unwrap_or(0).put(out);
    }

    fn get(from: &mut Reader<'_>) -> Option<&'static str> {
        METHODS.get(usize::get(from)?).copied()
    }
}
