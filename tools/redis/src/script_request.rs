//! The script request and reply that the frontend and the state machine exchange. They never leave the process, so the format can
//! change freely.

use logdrive::kv::Draft;
use logdrive::kv::slots::Ownership;
use logdrive::levels;
use logdrive_shard::GroupId;
use logdrive_shard::bytes::Reader;

use crate::resp::reply::Protocol;

/// A script's SHA-1 digest.
pub(crate) type Digest = [u8; 20];

/// Key-value queries start with their version, which is far lower.
const TAG: u8 = 0xe5;

/// Where keys and arguments begin.
pub(crate) const TEXTS_AT: usize = 2 + 20 + 4 + 4 + 8 + 8 + 2 + 2 + 2 + 4;

const READ_ONLY: u8 = 1;
const RESP3: u8 = 2;
const OUT_OF_MEMORY: u8 = 4;
const MAY_WRITE: u8 = 8;

/// A script and its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ScriptRequest<'a> {
    pub(crate) digest: Digest,
    pub(crate) is_read_only: bool,
    /// Whether the account has the right to write, which a read-only script may ask.
    pub(crate) may_write: bool,
    pub(crate) refuses_growth: bool,
    pub(crate) memory_bytes_max: u32,
    pub(crate) entry_bytes_max: u32,
    /// See [`ResourceLimits::script_work_max`](crate::ResourceLimits::script_work_max).
    pub(crate) work_max: u64,
    pub(crate) collection_bytes_max: u64,
    /// The cluster's feature level.
    pub(crate) level: u16,
    /// The protocol of the reply.
    pub(crate) protocol: Protocol,
    /// The group's inclusive slot range. A script without declared keys may use any one of these slots.
    pub(crate) slots: (u16, u16),
    pub(crate) keys: Vec<&'a [u8]>,
    pub(crate) arguments: Vec<&'a [u8]>,
}

impl<'a> ScriptRequest<'a> {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let flags = flag(self.is_read_only, READ_ONLY)
            | flag(self.protocol == Protocol::Resp3, RESP3)
            | flag(self.may_write, MAY_WRITE)
            | flag(self.refuses_growth, OUT_OF_MEMORY);
        out.extend_from_slice(&[TAG, flags]);
        out.extend_from_slice(&self.digest);
        out.extend_from_slice(&self.memory_bytes_max.to_le_bytes());
        out.extend_from_slice(&self.work_max.to_le_bytes());
        out.extend_from_slice(&self.collection_bytes_max.to_le_bytes());
        out.extend_from_slice(&self.entry_bytes_max.to_le_bytes());
        out.extend_from_slice(&self.level.to_le_bytes());
        out.extend_from_slice(&self.slots.0.to_le_bytes());
        out.extend_from_slice(&self.slots.1.to_le_bytes());
        out.extend_from_slice(&(self.keys.len() as u32).to_le_bytes());
        for text in self.keys.iter().chain(&self.arguments) {
            out.extend_from_slice(&(text.len() as u32).to_le_bytes());
            out.extend_from_slice(text);
        }
    }

    /// Returns `None` if the bytes are not a script request.
    pub(crate) fn decode(bytes: &'a [u8]) -> Option<ScriptRequest<'a>> {
        let mut reader = Reader::new(bytes);
        let [TAG, flags] = reader.array()? else { return None };
        let (digest, memory_bytes_max, work_max) = (reader.array()?, reader.u32()?, reader.u64()?);
        let (collection_bytes_max, entry_bytes_max) = (reader.u64()?, reader.u32()?);
        let (level, slots, keys) = (reader.u16()?, (reader.u16()?, reader.u16()?), reader.u32()?);
        let mut texts = Vec::new();
        while reader.left() >= size_of::<u32>() {
            texts.push(reader.prefixed()?);
        }
        let arguments = texts.split_off((keys as usize).min(texts.len()));
        Some(ScriptRequest {
            digest,
            is_read_only: flags & READ_ONLY != 0,
            may_write: flags & MAY_WRITE != 0,
            refuses_growth: flags & OUT_OF_MEMORY != 0,
            memory_bytes_max,
            entry_bytes_max,
            work_max,
            collection_bytes_max,
            level,
            protocol: if flags & RESP3 != 0 { Protocol::Resp3 } else { Protocol::Resp2 },
            slots,
            keys: texts,
            arguments,
        })
    }

    /// Gives a draft the limits that its entry will have.
    pub(crate) fn limit(&self, draft: &mut Draft<'_>) {
        draft.set_limited(self.level >= levels::LIMITED_ENTRIES);
        if self.level >= levels::LARGE_COLLECTIONS {
            draft.limit_collections(self.collection_bytes_max);
        }
    }

    /// Adopts the group's own slots, because the frontend may not know of the latest split.
    pub(crate) fn restrict_to(&mut self, ownership: Option<Ownership>) {
        if let Some(ownership) = ownership {
            self.slots = (ownership.slots().start, ownership.slots().end - 1);
        }
    }

    /// [`Ownership::query_moved`] for a query that may be a script.
    pub(crate) fn query_moved(ownership: Ownership, request: &[u8]) -> Option<GroupId> {
        match ScriptRequest::decode(request) {
            Some(script) => ownership.key_moved(script.keys.first()?),
            None => ownership.query_moved(request),
        }
    }

    /// Whether a query is a script request, without decoding it.
    pub(crate) fn is_script(bytes: &[u8]) -> bool {
        bytes.first() == Some(&TAG)
    }
}

/// The result of running a script.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// The entry to propose; empty if nothing changed.
    pub(crate) payload: Vec<u8>,
    /// The encoded messages to publish once the entry has taken effect.
    pub(crate) publications: Vec<u8>,
    /// The reply, as the client gets it.
    pub(crate) reply: Vec<u8>,
    /// The work that it took. It is not encoded.
    pub(crate) work: u64,
}

impl Outcome {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for part in [&self.payload, &self.publications] {
            out.extend_from_slice(&(part.len() as u32).to_le_bytes());
            out.extend_from_slice(part);
        }
        out.extend_from_slice(&self.reply);
    }

    /// Payload, publications and reply.
    pub(crate) fn decode(bytes: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
        let mut reader = Reader::new(bytes);
        Some((reader.prefixed()?, reader.prefixed()?, reader.rest()))
    }
}
