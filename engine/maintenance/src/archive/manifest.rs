//! The description of one backup: a line with the version and a checksum, then JSON.

use std::path::Path;

use logdrive_shard::{GroupId, LogEnd};
use serde::{Deserialize, Serialize};

use super::error::Flaw;
use super::piece::{GroupKey, Piece, VERSION, check_chain};
use crate::api::is_system_group;

const MAGIC: &str = "logdrive-backup";

/// A complete backup.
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
    groups: Vec<GroupJson>,
}

#[derive(Serialize, Deserialize)]
struct GroupJson {
    group: u64,
    origin: Vec<u8>,
    files: Vec<(String, u64)>,
}

impl Manifest {
    pub(super) fn encode(&self) -> Vec<u8> {
        let group = |GroupBackup { key, pieces }: &GroupBackup| GroupJson {
            group: key.group.0,
            origin: key.origin.clone(),
            files: pieces.iter().map(|piece| (piece.name(key.owner()), piece.bytes)).collect(),
        };
        let Manifest { cluster, unix_ms, level, configured_groups, .. } = *self;
        let (series, groups) = (format!("{:x}", self.series), self.groups.iter().map(group).collect());
        let history = (self.history != self.series).then(|| format!("{:x}", self.history));
        let json = Json { cluster, series, history, unix_ms, level, configured_groups, groups };
        let body = serde_json::to_string(&json).expect("numbers and strings can be encoded") + "\n";
        (first_line(crc32c::crc32c(body.as_bytes())) + &body).into_bytes()
    }

    pub(super) fn read(path: &Path, number: u64) -> Result<(Manifest, BackupInfo), Flaw> {
        Manifest::decode(&std::fs::read(path)?, number)
    }

    pub(super) fn decode(bytes: &[u8], number: u64) -> Result<(Manifest, BackupInfo), Flaw> {
        let (body, checksum) = unseal(bytes)?;
        let json: Json = serde_json::from_slice(body).map_err(Flaw::malformed)?;
        let Json { cluster, unix_ms, level, configured_groups, .. } = json;
        let series = u64::from_str_radix(&json.series, 16).map_err(Flaw::malformed)?;
        let history = json
            .history
            .map_or(Ok(series), |text| u64::from_str_radix(&text, 16))
            .map_err(Flaw::malformed)?;
        let groups = json.groups.into_iter().map(decode_group).collect::<Result<_, _>>()?;
        let manifest = Manifest { cluster, series, history, unix_ms, level, configured_groups, groups };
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
        };
        Ok((manifest, info))
    }

    /// Checks that every configured group is there, that no group is there twice, and that each can be rebuilt.
    pub(super) fn check(&self) -> Result<(), (GroupId, &'static str)> {
        let mut previous = 0;
        for GroupBackup { key, pieces } in &self.groups {
            if key.group.0 <= previous {
                return Err((key.group, "it is listed twice, or out of order"));
            }
            if previous < self.configured_groups && key.group.0 != previous + 1 {
                break;
            }
            if key.origin.is_empty() != (key.group.0 <= self.configured_groups) {
                return Err((key.group, "only dynamic groups have an origin, and each has one"));
            }
            check_chain(key, pieces).map_err(|what| (key.group, what))?;
            previous = key.group.0;
        }
        if previous < self.configured_groups {
            return Err((GroupId(previous + 1), "it is missing"));
        }
        Ok(())
    }
}

fn first_line(checksum: u32) -> String {
    format!("{MAGIC} {VERSION} {checksum:08x}\n")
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
    if version > VERSION {
        return Err(Flaw::Version { found: version });
    }
    let expected = u32::from_str_radix(checksum, 16).ok().filter(|checksum| first_line(*checksum) == line);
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
