//! A key with its value.

use std::rc::Rc;

use logdrive_wal::crc32c_append;
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use super::digest::mix;
use super::expiry::NEVER;
use super::object::Object;
use super::reply::Failure;
use crate::prefetch::prefetch_bytes;

/// Bytes of a record that are asked for ahead; the processor goes on by itself with what is longer.
const PREFETCH_BYTES: usize = 256;

/// Bytes in front of the value of a key that ends: when.
const END_BYTES: usize = 8;

/// The bit of [`Record::key_len`] that says that the key ends.
const ENDS: u32 = 1 << 31;

/// A value that grows gets an eighth more room than it needs from this length on, so that adding to a long one does not copy it each time.
const ROOMY_BYTES: usize = 4_096;

/// A key with its end and its value.
///
/// A string has all three in one allocation: a lookup costs one cache miss beside the table's own.
#[derive(Clone)]
pub(super) struct Record {
    /// With [`ENDS`].
    key_len: u32,
    /// Of the bytes that are in use, if it is a string.
    len: u32,
    /// The table's epoch when the record got this value, or an earlier one if no view that was alive then had to keep the value
    /// before: a view sees the record if this is below the view's own epoch.
    born: u32,
    /// Of the key: a view that looks for what comes next need not look at the keys, each of which is somewhere else in memory.
    order: u32,
    body: Body,
}

#[derive(Clone)]
enum Body {
    /// Key, end if there is one, string.
    String(Box<[u8]>),
    /// Copies share it until one is changed.
    Object(Rc<Object>),
}

/// Half a cache line: a look at a record is one miss at most.
const _: () = assert!(size_of::<Record>() == 32);

/// What a key holds.
#[derive(Clone, Copy)]
pub(super) enum Content<'a> {
    String(&'a [u8]),
    Object(&'a Object),
}

impl<'a> Content<'a> {
    /// The string, or the answer to a command that needs one.
    pub(super) fn string(self) -> Result<&'a [u8], Failure> {
        match self {
            Content::String(value) => Ok(value),
            Content::Object(_) => Err(Failure::WrongType),
        }
    }

    /// What is no string, or the answer to a command that needs it.
    pub(super) fn object(self) -> Result<&'a Object, Failure> {
        match self {
            Content::String(_) => Err(Failure::WrongType),
            Content::Object(object) => Ok(object),
        }
    }
}

impl Record {
    pub(super) fn new(key: &[u8], value: &[u8], end: u64, born: u32, order: u32) -> Record {
        let bytes = match end {
            NEVER => [key, value].concat(),
            end => [key, &end.to_le_bytes(), value].concat(),
        };
        let len = bytes.len() as u32;
        Record { key_len: key_len(key, end), len, born, order, body: Body::String(bytes.into_boxed_slice()) }
    }

    pub(super) fn with_object(object: Object, born: u32, order: u32) -> Record {
        let key_len = key_len(&object.key, object.end);
        Record { key_len, len: 0, born, order, body: Body::Object(Rc::new(object)) }
    }

    fn ends(&self) -> bool {
        self.key_len & ENDS != 0
    }

    fn value_at(&self) -> usize {
        (self.key_len & !ENDS) as usize + if self.ends() { END_BYTES } else { 0 }
    }

    pub(super) fn key(&self) -> &[u8] {
        match &self.body {
            Body::String(bytes) => &bytes[..(self.key_len & !ENDS) as usize],
            Body::Object(object) => &object.key,
        }
    }

    pub(super) fn content(&self) -> Content<'_> {
        match &self.body {
            Body::String(bytes) => Content::String(&bytes[self.value_at()..self.len as usize]),
            Body::Object(object) => Content::Object(object),
        }
    }

    /// Its object, if it is no string.
    pub(super) fn object(&self) -> Option<&Rc<Object>> {
        match &self.body {
            Body::String(_) => None,
            Body::Object(object) => Some(object),
        }
    }

    /// Its object, for changing it: copies keep what it was.
    pub(super) fn object_mut(&mut self) -> Option<&mut Object> {
        match &mut self.body {
            Body::String(_) => None,
            Body::Object(object) => Some(Rc::make_mut(object)),
        }
    }

    /// When the key ends, or [`NEVER`].
    pub(super) fn end(&self) -> u64 {
        match &self.body {
            _ if !self.ends() => NEVER,
            Body::String(bytes) => {
                let key_len = (self.key_len & !ENDS) as usize;
                u64::from_le_bytes(*bytes[key_len..].first_chunk().expect("the record has an expiry time"))
            }
            Body::Object(object) => object.end,
        }
    }

    /// Whether the key is there at a time.
    pub(super) fn is_there(&self, clock: u64) -> bool {
        !self.ends() || self.end() > clock
    }

    pub(super) fn born(&self) -> u32 {
        self.born
    }

    pub(super) fn order(&self) -> u32 {
        self.order
    }

    /// The memory that it takes, about.
    pub(super) fn len(&self) -> usize {
        match &self.body {
            Body::String(bytes) => bytes.len(),
            Body::Object(object) => size_of::<Object>() + object.key.len() + object.value.footprint(),
        }
    }

    /// Asks the processor for the beginning of its bytes, which is all of most records.
    pub(super) fn prefetch(&self) {
        if let Body::String(bytes) = &self.body {
            prefetch_bytes(&bytes[..bytes.len().min(PREFETCH_BYTES)]);
        }
    }

    /// Asks the processor for the beginning of its key.
    pub(super) fn prefetch_key(&self) {
        if let Body::String(bytes) = &self.body {
            prefetch_bytes(&bytes[..bytes.len().min(1)]);
        }
    }

    /// Gives the key a string and an end, in place if the length stays the same.
    pub(super) fn set(&mut self, value: &[u8], end: u64) {
        let (key_len, value_at, ends) = (self.key().len(), self.value_at(), self.ends());
        match &mut self.body {
            Body::String(bytes) if ends == (end != NEVER) && value_at + value.len() == bytes.len() => {
                self.len = bytes.len() as u32;
                bytes[value_at..].copy_from_slice(value);
                if end != NEVER {
                    bytes[key_len..value_at].copy_from_slice(&end.to_le_bytes());
                }
            }
            _ => *self = Record::new(self.key(), value, end, self.born, self.order),
        }
    }

    /// Gives the key another end.
    pub(super) fn set_end(&mut self, end: u64) {
        let (key_len, value_at, ends) = (self.key().len(), self.value_at(), self.ends());
        match &mut self.body {
            Body::String(bytes) if ends && end != NEVER => {
                bytes[key_len..value_at].copy_from_slice(&end.to_le_bytes());
            }
            Body::String(bytes) if ends != (end != NEVER) => {
                let (key, value) = (&bytes[..key_len], &bytes[value_at..self.len as usize]);
                *self = Record::new(key, value, end, self.born, self.order);
            }
            Body::String(_) => {}
            Body::Object(object) => {
                Rc::make_mut(object).end = end;
                self.key_len = key_len as u32 | if end == NEVER { 0 } else { ENDS };
            }
        }
    }

    /// Writes a part of a string, which becomes longer if need be. Bytes that were missing before it are 0.
    pub(super) fn write(&mut self, at: usize, part: &[u8]) {
        let start = self.value_at() + at;
        let Body::String(bytes) = &mut self.body else { unreachable!("only strings are written to") };
        let (end, len) = (start + part.len(), self.len as usize);
        if end > bytes.len() {
            let room = if end >= ROOMY_BYTES { end / 8 } else { 0 };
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

    /// From now on it belongs to another epoch of its table.
    pub(super) fn set_born(&mut self, born: u32) {
        self.born = born;
    }

    pub(super) fn digest(&self) -> u64 {
        let bytes = match &self.body {
            Body::String(bytes) => bytes,
            Body::Object(object) => {
                let mut digest = ObjectDigest::new(object);
                object.value.pack().pieces().for_each(|piece| digest.add(piece));
                return digest.end();
            }
        };
        // Two checksums from different starts make 64 bits; the lengths tell where the key ends.
        let lengths = u64::from(self.key_len) << 32 | u64::from(self.len);
        let low = u64::from(crc32c_append(0, &bytes[..self.len as usize]));
        let high = u64::from(crc32c_append(0x9E37_79B9, &bytes[self.value_at()..self.len as usize]));
        mix(mix(lengths) ^ (high << 32 | low))
    }

    /// Another number after each change of the key, the same on all members. Never 0.
    pub(super) fn version(&self) -> u64 {
        match self.content() {
            Content::String(value) => xxh3_64_with_seed(value, self.end()).max(1),
            Content::Object(object) => mix(object.changed ^ mix(object.end)).max(1),
        }
    }
}

fn key_len(key: &[u8], end: u64) -> u32 {
    key.len() as u32 | if end == NEVER { 0 } else { ENDS }
}

/// The digest of a record that is no string, from its packed items in pieces: how they are cut does not matter.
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
