//! The description of one backup: a line with the version and a checksum, then JSON.

use std::path::Path;

use logdrive_shard::{GroupId, LogEnd};
use serde::{Deserialize, Serialize};

use super::coverage::{Misfit, Spans, misfits};
use super::error::Flaw;
use super::piece::{GroupKey, Piece, check_chain};
use crate::api::is_system_group;
use crate::wire::maintenance::LEVEL_WITH_HISTORIES;
use crate::wire::maintenance::common::Span;
use crate::wire::program::Agreement;

const MAGIC: &str = "logdrive-backup";
/// The first version has no [`Proof`].
const VERSION_MAX: u32 = 2;

/// A finished backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupInfo {
    /// Its number in the directory. Later backups have higher numbers.
    pub number: u64,
    /// The id of the cluster that it was taken of.
    pub cluster: u64,
    /// Tells that cluster from others that were created with the same id.
    pub history: u64,
    /// The time of its cut, in milliseconds since 1970.
    pub unix_ms: u64,
    /// The cluster's feature level.
    pub level: u16,
    /// The cluster's number of configured groups.
    pub configured_groups: u64,
    /// The number of groups in it, without system groups such as the catalog.
    pub groups: u64,
    /// The size of all files that it needs. Other backups may share them.
    pub bytes: u64,
    /// The checksum of its manifest. It tells backups apart, in any copy of the directory.
    pub checksum: u32,
    /// Whether it has all data, and how that is known.
    pub completeness: Completeness,
    /// What a partial backup lacks, in words.
    pub lacks: Option<String>,
    /// The random ids of the cluster's latest forced recoveries, oldest first. They are known from feature level 7 on.
    pub recoveries: Vec<u64>,
    /// It is of nodes that had learned that a recovery left them out.
    pub is_left_out: bool,
    /// The cluster's program, from feature level 8 on.
    #[doc(hidden)]
    pub program: Option<Agreement>,
}

impl BackupInfo {
    /// Whether both are of one cluster, and not of one that was created again.
    pub(super) fn has_cluster_of(&self, other: &BackupInfo) -> bool {
        (self.cluster, self.history) == (other.cluster, other.history)
    }

    /// Whether the cluster has had a recovery since the state that `other` continues.
    pub(super) fn is_recovered_from(&self, other: &BackupInfo) -> bool {
        let Some((_, earlier)) = self.recoveries.split_last() else { return false };
        self.has_cluster_of(other) && other.recoveries.last().is_none_or(|last| earlier.contains(last))
    }
}

/// Whether a backup has all data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Completeness {
    /// It has: according to their states, its groups hold each key or hash slot exactly once.
    Keys,
    /// It has every group that the nodes knew of, through all splits and merges. The state machine does not say which keys a group has,
    /// or the cluster is below feature level 7.
    #[default]
    Lineage,
    /// It lacks some.
    Partial,
}

/// What a manifest says about its completeness, and about the cluster's recoveries and program.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Proof {
    pub(crate) completeness: Completeness,
    pub(crate) lacks: Option<String>,
    pub(crate) recoveries: Vec<u64>,
    pub(crate) is_left_out: bool,
    /// Before a gap that was made on purpose, `next` is 0.
    pub(crate) spans: Spans,
    /// The roots of the families whose first keys were removed on purpose.
    pub(crate) without_first_keys: Vec<u64>,
    pub(crate) program: Option<Agreement>,
}

/// One group of a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupBackup {
    /// The group.
    pub key: GroupKey,
    /// At most one snapshot, then runs of entries without a gap. Empty if the group's log was.
    pub pieces: Vec<Piece>,
}

impl GroupBackup {
    /// The group's last entry in the backup.
    pub fn cut(&self) -> LogEnd {
        self.pieces.last().map_or_else(LogEnd::default, |piece| piece.end)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Manifest {
    pub(super) cluster: u64,
    pub(super) series: u64,
    pub(super) history: u64,
    pub(super) unix_ms: u64,
    pub(super) level: u16,
    pub(super) configured_groups: u64,
    /// Ascending by id.
    pub(super) groups: Vec<GroupBackup>,
    pub(super) proof: Proof,
}

#[derive(Serialize, Deserialize)]
struct Json {
    cluster: u64,
    series: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    history: Option<String>,
    unix_ms: u64,
    level: u16,
    configured_groups: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    completeness: Option<Completeness>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    lacks: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    recoveries: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    left_out: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    without_first_keys: Vec<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    program: Option<Agreement>,
    groups: Vec<GroupJson>,
}

#[derive(Serialize, Deserialize)]
struct GroupJson {
    group: u64,
    origin: Vec<u8>,
    files: Vec<(String, u64)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    span: Option<SpanJson>,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Span")]
struct SpanFields {
    start: Vec<u8>,
    end: Option<Vec<u8>>,
    next: u64,
    are_slots: bool,
}

#[derive(Serialize, Deserialize)]
struct SpanJson(#[serde(with = "SpanFields")] Span);

impl Manifest {
    /// Below feature level 7, older builds must be able to restore it. They must refuse a partial one.
    pub(super) fn encode(&self) -> Vec<u8> {
        let has_proof =
            self.level >= LEVEL_WITH_HISTORIES || self.proof.completeness == Completeness::Partial;
        let Proof { completeness, lacks, recoveries, is_left_out, spans, without_first_keys, program } =
            if has_proof { self.proof.clone() } else { Proof::default() };
        let group = |GroupBackup { key, pieces }: &GroupBackup| GroupJson {
            group: key.group.0,
            origin: key.origin.clone(),
            files: pieces.iter().map(|piece| (piece.name(key.owner()), piece.bytes)).collect(),
            span: spans.get(&key.group).cloned().map(SpanJson),
        };
        let Manifest { cluster, unix_ms, level, configured_groups, .. } = *self;
        let (series, groups) = (format!("{:x}", self.series), self.groups.iter().map(group).collect());
        let history = (self.history != self.series).then(|| format!("{:x}", self.history));
        let (completeness, recoveries) =
            (has_proof.then_some(completeness), recoveries.iter().map(|id| format!("{id:x}")).collect());
        let json = Json {
            cluster,
            series,
            history,
            unix_ms,
            level,
            configured_groups,
            completeness,
            lacks,
            recoveries,
            left_out: is_left_out,
            without_first_keys,
            program,
            groups,
        };
        let body = serde_json::to_string(&json).expect("numbers and strings can be encoded") + "\n";
        (first_line(1 + u32::from(has_proof), crc32c::crc32c(body.as_bytes())) + &body).into_bytes()
    }

    pub(super) fn read(path: &Path, number: u64) -> Result<(Manifest, BackupInfo), Flaw> {
        Manifest::decode(&std::fs::read(path)?, number)
    }

    pub(super) fn decode(bytes: &[u8], number: u64) -> Result<(Manifest, BackupInfo), Flaw> {
        let (body, checksum) = unseal(bytes)?;
        let json: Json = serde_json::from_slice(body).map_err(Flaw::malformed)?;
        let Json { cluster, unix_ms, level, configured_groups, .. } = json;
        let number_in = |text: &String| u64::from_str_radix(text, 16).map_err(Flaw::malformed);
        let series = number_in(&json.series)?;
        let history = json.history.as_ref().map_or(Ok(series), number_in)?;
        let span_of = |group: &GroupJson| Some((GroupId(group.group), group.span.as_ref()?.0.clone()));
        let proof = Proof {
            completeness: json.completeness.unwrap_or_default(),
            lacks: json.lacks,
            is_left_out: json.left_out,
            recoveries: json.recoveries.iter().map(number_in).collect::<Result<_, _>>()?,
            spans: json.groups.iter().filter_map(span_of).collect(),
            without_first_keys: json.without_first_keys,
            program: json.program,
        };
        let groups = json.groups.into_iter().map(decode_group).collect::<Result<_, _>>()?;
        let manifest =
            Manifest { cluster, series, history, unix_ms, level, configured_groups, groups, proof };
        manifest.check().map_err(|(group, what)| Flaw::malformed(format_args!("group {group}: {what}")))?;
        let pieces = manifest.groups.iter().flat_map(|group| &group.pieces);
        let bytes = pieces.fold(0_u64, |sum, piece| sum.saturating_add(piece.bytes));
        let groups = manifest.groups.iter().filter(|group| !is_system_group(group.key.group)).count() as u64;
        let info = BackupInfo {
            number,
            cluster,
            history,
            unix_ms,
            level,
            configured_groups,
            groups,
            bytes,
            checksum,
            completeness: manifest.proof.completeness,
            lacks: manifest.proof.lacks.clone(),
            recoveries: manifest.proof.recoveries.clone(),
            is_left_out: manifest.proof.is_left_out,
            program: manifest.proof.program.clone(),
        };
        Ok((manifest, info))
    }

    /// Checks that no group is there twice, and that each can be rebuilt. Unless the backup is partial, every configured group must be
    /// there, and every key in one group.
    pub(super) fn check(&self) -> Result<(), (GroupId, &'static str)> {
        let (mut previous, Proof { completeness, spans, without_first_keys, .. }) = (0, &self.proof);
        let required = if *completeness == Completeness::Partial { 0 } else { self.configured_groups };
        for GroupBackup { key, pieces } in &self.groups {
            if key.group.0 <= previous {
                return Err((key.group, "it is listed twice, or out of order"));
            }
            if previous < required && key.group.0 != previous + 1 {
                break;
            }
            if key.origin.is_empty() != (key.group.0 <= self.configured_groups) {
                return Err((key.group, "only dynamic groups have an origin, and each has one"));
            }
            check_chain(key, pieces).map_err(|what| (key.group, what))?;
            if *completeness == Completeness::Keys
                && !is_system_group(key.group)
                && !spans.contains_key(&key.group)
            {
                return Err((key.group, "its keys are not listed"));
            }
            previous = key.group.0;
        }
        if previous < required {
            return Err((GroupId(previous + 1), "it is missing"));
        }
        misfits(self.groups.iter().map(|group| &group.key), spans).into_iter().try_for_each(|misfit| {
            match misfit {
                _ if *completeness == Completeness::Partial => Ok(()),
                Misfit::Gap { below: None, missing } if without_first_keys.contains(&missing.0) => Ok(()),
                Misfit::Gap { missing: GroupId(0), .. } => Ok(()),
                Misfit::Gap { missing, .. } => Err((missing, "no group has its keys")),
                Misfit::Overlap { upper, .. } => Err((upper, "another group has its keys too")),
            }
        })
    }
}

fn first_line(version: u32, checksum: u32) -> String {
    format!("{MAGIC} {version} {checksum:08x}\n")
}

/// Checks the first line, and returns the rest with its checksum.
fn unseal(bytes: &[u8]) -> Result<(&[u8], u32), Flaw> {
    let bad = || Flaw::malformed("its first line is not that of a manifest");
    let (line, body) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n').ok_or_else(bad)? + 1);
    let line = std::str::from_utf8(line).map_err(|_| bad())?;
    let [MAGIC, version, checksum] = line.split_whitespace().collect::<Vec<_>>()[..] else {
        return Err(bad());
    };
    let version: u32 = version.parse().map_err(|_| bad())?;
    if version > VERSION_MAX {
        return Err(Flaw::Version { found: version });
    }
    let expected = u32::from_str_radix(checksum, 16)
        .ok()
        .filter(|checksum| version > 0 && first_line(version, *checksum) == line);
    let (expected, found) = (expected.ok_or_else(bad)?, crc32c::crc32c(body));
    if expected != found {
        return Err(Flaw::Checksum { expected, found });
    }
    Ok((body, found))
}

fn decode_group(json: GroupJson) -> Result<GroupBackup, Flaw> {
    let key = GroupKey { group: GroupId(json.group), origin: json.origin };
    let piece = |(name, bytes): &(String, u64)| match Piece::parse(name, *bytes) {
        Some((owner, piece)) if owner == key.owner() => Ok(piece),
        _ => Err(Flaw::malformed(format_args!("{name:?} is not a file of group {}", key.group))),
    };
    let pieces = json.files.iter().map(piece).collect::<Result<_, _>>()?;
    Ok(GroupBackup { key, pieces })
}
