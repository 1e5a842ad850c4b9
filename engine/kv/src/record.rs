//! A key with its value.

use std::sync::Arc;

use logdrive_api::DigestHash;
use logdrive_api::prefetch::prefetch_bytes;
use logdrive_wal::crc32c_append;
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use super::digest::mix;
use super::expiry::NEVER;
use super::object::Object;
use super::pack::RELOCATED_BYTES_MAX;
use super::reply::Failure;

/// The two lengths that precede a record in a snapshot.
pub(super) const RECORD_HEADER_BYTES: usize = 8;

/// The maximum size of a key plus value that a command may build from a shorter one. It is close to what a
/// client can send, so a short command costs no more than a long one. It is a constant because a setting
/// could make replicas diverge.
pub const KEY_BYTES_MAX: usize = 8 << 20;

/// How much of a record to prefetch. The hardware prefetcher handles the rest.
const PREFETCH_BYTES: usize = 256;

/// The length of the expiry time that precedes an expiring key's value.
const EXPIRY_BYTES: usize = 8;

/// The bit in [`Record::key_len`] that marks an expiring key.
const HAS_EXPIRY: u32 = 1 << 31;

/// A growing value of at least this length reserves an extra eighth, so that appends do not copy it every
/// time.
const SPARE_CAPACITY_FROM_BYTES: usize = 4_096;

/// Up to this many parts, the list of a collection's parts is relocated with them.
const CLONED_PARTS_MAX: usize = 256;

/// A key with its expiry and value.
///
/// For a string, all three share one allocation, so a lookup costs one cache miss in addition to the table's.
#[derive(Clone)]
pub(super) struct Record {
    /// Includes the [`HAS_EXPIRY`] flag.
    key_len: u32,
    /// For a string, the number of bytes in use.
    len: u32,
    /// The table's epoch when the record got this value, or an earlier epoch if no live view needed the old
    /// value. A view sees the record if this is below the view's epoch.
    epoch: u32,
    /// The key's order, cached so that a view can find the next record without a cache miss per key.
    order: u32,
    body: Body,
}

#[derive(Clone)]
enum Body {
    /// The key, the optional expiry time, and the string.
    String(Box<[u8]>),
    /// Copied on write.
    Object(Arc<Object>),
}

/// Half a cache line, so reading a record costs at most one miss.
const _: () = assert!(size_of::<Record>() == 32);

/// A key's value.
#[derive(Clone, Copy)]
pub(super) enum Content<'a> {
    String(&'a [u8]),
    Object(&'a Object),
}

impl<'a> Content<'a> {
    /// The string, or a wrong-type error.
    pub(super) fn string(self) -> Result<&'a [u8], Failure> {
        match self {
            Content::String(value) => Ok(value),
            Content::Object(_) => Err(Failure::WrongType),
        }
    }

    /// The collection, or a wrong-type error.
    pub(super) fn object(self) -> Result<&'a Object, Failure> {
        match self {
            Content::String(_) => Err(Failure::WrongType),
            Content::Object(object) => Ok(object),
        }
    }
}

impl Record {
    pub(super) fn new(key: &[u8], value: &[u8], end: u64, epoch: u32, order: u32) -> Record {
        let mut bytes =
            Vec::with_capacity(key.len() + if end == NEVER { 0 } else { EXPIRY_BYTES } + value.len());
        bytes.extend_from_slice(key);
        if end != NEVER {
            bytes.extend_from_slice(&end.to_le_bytes());
        }
        bytes.extend_from_slice(value);
        let len = bytes.len() as u32;
        Record { key_len: key_len(key, end), len, epoch, order, body: Body::String(bytes.into_boxed_slice()) }
    }

    pub(super) fn with_object(object: Object, epoch: u32, order: u32) -> Record {
        let key_len = key_len(&object.key, object.end);
        Record { key_len, len: 0, epoch, order, body: Body::Object(Arc::new(object)) }
    }

    fn has_expiry(&self) -> bool {
        self.key_len & HAS_EXPIRY != 0
    }

    fn value_at(&self) -> usize {
        (self.key_len & !HAS_EXPIRY) as usize + if self.has_expiry() { EXPIRY_BYTES } else { 0 }
    }

    pub(super) fn key(&self) -> &[u8] {
        match &self.body {
            Body::String(bytes) => &bytes[..(self.key_len & !HAS_EXPIRY) as usize],
            Body::Object(object) => &object.key,
        }
    }

    pub(super) fn content(&self) -> Content<'_> {
        match &self.body {
            Body::String(bytes) => Content::String(&bytes[self.value_at()..self.len as usize]),
            Body::Object(object) => Content::Object(object),
        }
    }

    /// The collection, unless this is a string.
    pub(super) fn object(&self) -> Option<&Arc<Object>> {
        match &self.body {
            Body::String(_) => None,
            Body::Object(object) => Some(object),
        }
    }

    /// The collection for writing. Clones keep the old contents.
    pub(super) fn object_mut(&mut self) -> Option<&mut Object> {
        match &mut self.body {
            Body::String(_) => None,
            Body::Object(object) => Some(Arc::make_mut(object)),
        }
    }

    /// The expiry time, or [`NEVER`].
    pub(super) fn end(&self) -> u64 {
        match &self.body {
            _ if !self.has_expiry() => NEVER,
            Body::String(bytes) => {
                let key_len = (self.key_len & !HAS_EXPIRY) as usize;
                u64::from_le_bytes(*bytes[key_len..].first_chunk().expect("the record has an expiry time"))
            }
            Body::Object(object) => object.end,
        }
    }

    /// Whether the key is unexpired at `clock`.
    pub(super) fn is_live(&self, clock: u64) -> bool {
        !self.has_expiry() || self.end() > clock
    }

    pub(super) fn epoch(&self) -> u32 {
        self.epoch
    }

    pub(super) fn order(&self) -> u32 {
        self.order
    }

    /// The approximate memory used.
    pub(super) fn len(&self) -> usize {
        match &self.body {
            Body::String(bytes) => bytes.len(),
            Body::Object(object) => size_of::<Object>() + object.key.len() + object.value.footprint(),
        }
    }

    /// Prefetches the start of the record, which usually covers all of it.
    pub(super) fn prefetch(&self) {
        if let Body::String(bytes) = &self.body {
            prefetch_bytes(&bytes[..bytes.len().min(PREFETCH_BYTES)]);
        }
    }

    /// Sets a string value and expiry, in place if the length is unchanged.
    pub(super) fn set(&mut self, value: &[u8], end: u64) {
        let (key_len, value_at, ends) = (self.key().len(), self.value_at(), self.has_expiry());
        match &mut self.body {
            Body::String(bytes) if ends == (end != NEVER) && value_at + value.len() == bytes.len() => {
                self.len = bytes.len() as u32;
                bytes[value_at..].copy_from_slice(value);
                if end != NEVER {
                    bytes[key_len..value_at].copy_from_slice(&end.to_le_bytes());
                }
            }
            _ => *self = Record::new(self.key(), value, end, self.epoch, self.order),
        }
    }

    /// Sets the expiry time.
    pub(super) fn set_expiry(&mut self, end: u64) {
        let (key_len, value_at, ends) = (self.key().len(), self.value_at(), self.has_expiry());
        match &mut self.body {
            Body::String(bytes) if ends && end != NEVER => {
                bytes[key_len..value_at].copy_from_slice(&end.to_le_bytes());
            }
            Body::String(bytes) if ends != (end != NEVER) => {
                let (key, value) = (&bytes[..key_len], &bytes[value_at..self.len as usize]);
                *self = Record::new(key, value, end, self.epoch, self.order);
            }
            Body::String(_) => {}
            Body::Object(object) => {
                Arc::make_mut(object).end = end;
                self.key_len = key_len as u32 | if end == NEVER { 0 } else { HAS_EXPIRY };
            }
        }
    }

    /// Overwrites part of a string, extending it and padding with zeros if needed.
    pub(super) fn write(&mut self, at: usize, part: &[u8]) {
        let start = self.value_at() + at;
        let Body::String(bytes) = &mut self.body else { unreachable!("only strings are written to") };
        let (end, len) = (start + part.len(), self.len as usize);
        if end > bytes.len() {
            let room = if end >= SPARE_CAPACITY_FROM_BYTES { end / 8 } else { 0 };
            let mut grown = std::mem::take(bytes).into_vec();
            grown.reserve_exact(end + room - grown.len());
            grown.resize(end + room, 0);
            *bytes = grown.into_boxed_slice();
        }
        if start > len {
            bytes[len..start].fill(0);
        }
        bytes[start..end].copy_from_slice(part);
        self.len = end.max(len) as u32;
    }

    /// Moves the record to a new place in memory, or as much of a collection from `part` onwards as `bytes_left` allows. Returns true
    /// if that was all. What others share stays, because it would then exist twice.
    pub(super) fn relocate(&mut self, part: &mut usize, bytes_left: &mut usize) -> bool {
        match &mut self.body {
            Body::String(bytes) if bytes.len() <= RELOCATED_BYTES_MAX => {
                *bytes_left = bytes_left.saturating_sub(bytes.len());
                *bytes = bytes.iter().as_slice().into();
                true
            }
            Body::String(_) => true,
            Body::Object(object) => {
                if *part == 0
                    && Arc::strong_count(object) == 1
                    && object.value.pack().piece_count() <= CLONED_PARTS_MAX
                {
                    *object = Arc::new(Object::clone(object));
                }
                Arc::get_mut(object).is_none_or(|object| object.value.relocate(part, bytes_left))
            }
        }
    }

    /// Moves the record to another epoch.
    pub(super) fn set_epoch(&mut self, epoch: u32) {
        self.epoch = epoch;
    }

    pub(super) fn digest(&self, hash: DigestHash) -> u64 {
        let bytes = match &self.body {
            Body::String(bytes) => bytes,
            Body::Object(object) => {
                let mut digest = ObjectDigest::new(object);
                object.value.pack().pieces().for_each(|piece| digest.add(piece));
                return digest.end();
            }
        };
        // The lengths mark where the key ends.
        let lengths = u64::from(self.key_len) << 32 | u64::from(self.len);
        if hash == DigestHash::Xxh3 {
            return xxh3_64_with_seed(&bytes[..self.len as usize], mix(lengths));
        }
        // Two checksums with different seeds make 64 bits.
        let low = u64::from(crc32c_append(0, &bytes[..self.len as usize]));
        let high = u64::from(crc32c_append(0x9E37_79B9, &bytes[self.value_at()..self.len as usize]));
        mix(mix(lengths) ^ (high << 32 | low))
    }

    /// A non-zero number that changes when the key does, and is the same on all replicas.
    pub(super) fn version(&self) -> u64 {
        match self.content() {
            Content::String(value) => xxh3_64_with_seed(value, self.end()).max(1),
            Content::Object(object) => mix(object.changed ^ mix(object.end)).max(1),
        }
    }
}

fn key_len(key: &[u8], end: u64) -> u32 {
    key.len() as u32 | if end == NEVER { 0 } else { HAS_EXPIRY }
}

/// Computes a collection's digest from its packed pieces, regardless of how they are split.
pub(super) struct ObjectDigest(Box<Xxh3>);

impl ObjectDigest {
    pub(super) fn new(object: &Object) -> ObjectDigest {
        let mut digest = Box::new(Xxh3::with_seed(object.value.kind() as u64));
        for number in [object.key.len() as u64, object.end, object.changed] {
            digest.update(&number.to_le_bytes());
        }
        digest.update(&object.key);
        ObjectDigest(digest)
    }

    pub(super) fn add(&mut self, piece: &[u8]) {
        self.0.update(piece);
    }

    pub(super) fn end(&self) -> u64 {
        self.0.digest()
    }
}
