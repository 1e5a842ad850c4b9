//! The catalog as bytes. Below feature level 6, it is one piece. From then on it is a series of small frames, so that it can be written
//! and loaded in slices.

use std::collections::BTreeMap;

use logdrive_formats::api::BadSnapshot;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::record::GroupRecord;
use crate::state::Catalog;
use crate::to_json;

const MAGIC: [u8; 4] = *b"LDCA";
const WHOLE_VERSION: u32 = 1;
const FRAMES_VERSION: u32 = 2;
/// The magic and the version; also the length and the checksum of a frame.
const HEADER_BYTES: usize = 8;
pub(crate) const GROUPS_PER_FRAME: usize = 64;

impl Catalog {
    /// The bytes of a snapshot, which are also the reply to an empty query.
    pub fn encode(&self) -> Vec<u8> {
        if !self.has_level_6() {
            let json = to_json(self);
            let crc = crc32c::crc32c(&json);
            return [&MAGIC[..], &WHOLE_VERSION.to_le_bytes(), &crc.to_le_bytes(), &json].concat();
        }
        let (mut out, mut groups) = (self.first_frame(), self.groups.iter());
        while !write_groups(
            &groups.by_ref().take(GROUPS_PER_FRAME).map(|(id, it)| (*id, it)).collect(),
            &mut out,
        ) {}
        out
    }

    /// Reads what [`Catalog::encode`] wrote.
    pub fn decode(bytes: &[u8]) -> Result<Catalog, BadSnapshot> {
        let mut loader = Loader::default();
        loader.push(bytes, |_, _| {})?;
        loader.finish()
    }

    /// Equal for equal states.
    pub fn digest(&self) -> u64 {
        logdrive_api::DigestHash::wanted().of(&to_json(self))
    }

    /// The start of a series of frames, with all but the groups.
    pub(crate) fn first_frame(&self) -> Vec<u8> {
        let mut out = [MAGIC, FRAMES_VERSION.to_le_bytes()].concat();
        write_frame(&self.without_groups(), &mut out);
        out
    }
}

/// Appends a frame of groups. Returns true if it is empty, which ends the series.
pub(crate) fn write_groups(groups: &BTreeMap<u64, &GroupRecord>, out: &mut Vec<u8>) -> bool {
    write_frame(groups, out);
    groups.is_empty()
}

fn write_frame(value: &impl Serialize, out: &mut Vec<u8>) {
    let json = to_json(value);
    out.extend([json.len() as u32, crc32c::crc32c(&json)].into_iter().flat_map(u32::to_le_bytes));
    out.extend(json);
}

/// A catalog that is being loaded.
#[derive(Debug, Default)]
pub struct Loader {
    unused: Vec<u8>,
    /// The position of `unused` in the snapshot.
    at: u64,
    version: Option<u32>,
    catalog: Option<Catalog>,
    has_ended: bool,
}

impl Loader {
    /// Takes the next bytes. Calls `on_group` with each group of a frame.
    pub(crate) fn push(
        &mut self,
        bytes: &[u8],
        mut on_group: impl FnMut(u64, &GroupRecord),
    ) -> Result<(), BadSnapshot> {
        let mut unused = std::mem::take(&mut self.unused);
        unused.extend_from_slice(bytes);
        let mut rest = &unused[..];
        while self.version != Some(WHOLE_VERSION)
            && !self.has_ended
            && let Some((header, body)) = rest.split_first_chunk::<HEADER_BYTES>()
        {
            let [first, second] = [0, 1].map(|at| u32::from_le_bytes(header.as_chunks().0[at]));
            let mut used = HEADER_BYTES;
            if self.version.is_none() {
                self.version = Some(check_header(first, second)?);
            } else {
                let Some(json) = body.get(..first as usize) else { break };
                self.take_frame(second, json, &mut on_group)?;
                used += json.len();
            }
            (rest, self.at) = (&rest[used..], self.at + used as u64);
        }
        if self.has_ended && !rest.is_empty() {
            return Err(BadSnapshot::Trailing { at: self.at });
        }
        unused.drain(..unused.len() - rest.len());
        self.unused = unused;
        Ok(())
    }

    pub(crate) fn has_frames(&self) -> bool {
        self.version == Some(FRAMES_VERSION)
    }

    pub(crate) fn finish(self) -> Result<Catalog, BadSnapshot> {
        match (self.version, self.unused.split_first_chunk(), self.catalog) {
            (Some(WHOLE_VERSION), Some((crc, json)), _) => parse(12, u32::from_le_bytes(*crc), json),
            (_, _, Some(catalog)) if self.has_ended => Ok(catalog),
            _ => Err(BadSnapshot::Truncated { bytes: self.at + self.unused.len() as u64 }),
        }
    }

    fn take_frame(
        &mut self,
        crc: u32,
        json: &[u8],
        on_group: &mut impl FnMut(u64, &GroupRecord),
    ) -> Result<(), BadSnapshot> {
        let Some(catalog) = &mut self.catalog else {
            return parse(self.at, crc, json).map(|first| self.catalog = Some(first));
        };
        let groups: BTreeMap<u64, GroupRecord> = parse(self.at, crc, json)?;
        self.has_ended = groups.is_empty();
        for (group, record) in groups {
            on_group(group, &record);
            catalog.set_group(group, Some(record));
        }
        catalog.derived.replaced.clear();
        Ok(())
    }
}

fn check_header(magic: u32, version: u32) -> Result<u32, BadSnapshot> {
    if magic.to_le_bytes() != MAGIC {
        return Err(BadSnapshot::Malformed { at: 0, what: "the wrong magic", found: magic.into() });
    }
    if !(WHOLE_VERSION..=FRAMES_VERSION).contains(&version) {
        return Err(BadSnapshot::Version { found: version, known: FRAMES_VERSION });
    }
    Ok(version)
}

fn parse<T: DeserializeOwned>(at: u64, crc: u32, json: &[u8]) -> Result<T, BadSnapshot> {
    if crc != crc32c::crc32c(json) {
        return Err(BadSnapshot::Digest { expected: crc.into(), found: crc32c::crc32c(json).into() });
    }
    serde_json::from_slice(json).map_err(|error| BadSnapshot::Malformed {
        at,
        what: "invalid JSON in column",
        found: error.column() as u64,
    })
}
