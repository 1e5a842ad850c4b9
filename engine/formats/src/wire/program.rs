//! Which program a cluster runs, and the rules for that. They do no I/O.
//!
//! Each node states its [`Build`] in the handshake. From feature level 8, the nodes derive an [`Agreement`] from their builds. They
//! spread it by gossip, and keep it in their directories and backups. A build alone records nothing, so a wrong one leaves no trace.
//!
//! Only `used` is final. The name and the version follow the nodes in both directions, so an upgrade can be undone until a command needs it.
//! The agreement is no consensus, and need not be: a replica that meets a later command than it knows stops instead of diverging.

use std::cmp::Reverse;
use std::fmt;

use logdrive_api::Declaration;
pub use logdrive_api::NAME_BYTES_MAX;
use logdrive_shard::NodeId;
use serde::{Deserialize, Serialize};

use super::bytes::{Put, Reader};
use super::reject::Reject;

/// What a program is built on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// The engine without a server. It may run the same machine as the next two.
    #[default]
    Embedded,
    Redis,
    /// A server with a machine of the lower level.
    Lower,
    Rows,
}

/// A program's declared name, or else a guess from its machine's type, which may be empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Name {
    pub is_declared: bool,
    pub text: String,
}

/// The program that one node runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Build {
    pub kind: Kind,
    pub name: Name,
    /// The name that it replaces. Unless one is declared, that is the guess.
    pub former_name: Name,
    /// The highest version of commands that it knows.
    pub version: u32,
}

/// The program of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Agreement {
    /// Counts the changes of the next four fields. The highest wins.
    pub revision: u64,
    pub kind: Kind,
    pub name: Name,
    /// The name before this one, to which the nodes can roll back; the same name at first.
    pub previous_name: Name,
    /// The version that all nodes know.
    pub version: u32,
    /// The highest version of a command that has run. It never falls.
    pub used: u32,
    /// Counts the operator's holds and releases, so it is odd during a hold. The highest wins.
    pub holds: u32,
}

/// What a node reports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramStatus {
    pub build: Build,
    pub agreement: Option<Agreement>,
    /// The nodes that it has no connection to. They keep the version from rising.
    pub unheard: Vec<u32>,
    /// See [`Declaration::lacks_version_of`].
    pub lacks_version_of: bool,
}

/// Why a build cannot use a cluster's data. The message follows the name of that data.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Mismatch {
    #[error("belongs to {expected}, but this is {found}: run the program that has written it")]
    Kind { expected: String, found: String },
    #[error(
        "belongs to {expected}, but this is {found}: run the program that has written it. If this is that program, declare that name \
         as its name or its former name"
    )]
    Name { expected: String, found: String },
    #[error(
        "is of a cluster that has run commands of version {used}, but this build has version {found}: run a later build"
    )]
    Version { used: u32, found: u32 },
}

impl Kind {
    const ALL: [Kind; 4] = [Kind::Embedded, Kind::Redis, Kind::Lower, Kind::Rows];

    fn fits(self, other: Kind) -> bool {
        self == other || (self.min(other) == Kind::Embedded && self.max(other) != Kind::Rows)
    }

    fn decode(from: &mut Reader<'_>) -> Option<Kind> {
        Kind::ALL.get(usize::from(from.u8()?)).copied()
    }

    fn describe(self, name: &Name, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, text) = match self {
            Kind::Redis => return f.write_str("the Redis server"),
            Kind::Embedded => return f.write_str("a program that embeds the engine"),
            Kind::Lower => ("lower-level program", &name.text),
            Kind::Rows => ("rows program", &name.text),
        };
        match name.is_declared {
            true => write!(f, "the {what} {text:?}"),
            false if text.is_empty() => write!(f, "an unnamed {what}"),
            false => write!(f, "an unnamed {what} ({})", text.escape_debug()),
        }
    }
}

impl Name {
    /// The default if `text` is empty.
    pub fn declared(text: &str) -> Name {
        Name { is_declared: !text.is_empty(), text: text.to_owned() }
    }

    /// The end of the innermost path in a type's name. Wrappers and constant arguments do not tell programs apart.
    pub fn guessed(type_name: &str) -> Name {
        let path =
            type_name.rsplit(['<', '>', ',', ' ']).find(|part| part.contains("::")).unwrap_or(type_name);
        let start = path.ceil_char_boundary(path.len().saturating_sub(NAME_BYTES_MAX));
        Name { is_declared: false, text: path[start..].to_owned() }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        let text = &self.text[..self.text.floor_char_boundary(NAME_BYTES_MAX)];
        out.extend([u8::from(self.is_declared), text.len() as u8]);
        out.extend_from_slice(text.as_bytes());
    }

    fn decode(from: &mut Reader<'_>) -> Option<Name> {
        let (is_declared, len) = (from.u8()? != 0, usize::from(from.u8()?));
        let text = String::from_utf8(from.bytes(len)?.to_vec()).ok()?;
        (len <= NAME_BYTES_MAX).then_some(Name { is_declared, text })
    }
}

impl Build {
    pub fn of_rows(declaration: &Declaration) -> Build {
        let Declaration { name, former_name, type_name, version, .. } = *declaration;
        let [name, former_name] = [name, former_name]
            .map(|it| if it.is_empty() { Name::guessed(type_name) } else { Name::declared(it) });
        Build { kind: Kind::Rows, name, former_name, version }
    }

    /// Accepts or refuses the build of the peer `node`.
    pub fn judge(&self, agreement: Option<&Agreement>, node: NodeId, theirs: &Build) -> Result<(), Reject> {
        let are_related = self.is_related_to(theirs);
        let are_both_declared = self.name.is_declared && theirs.name.is_declared;
        // This node may have missed the agreement on a new name.
        let has_name =
            are_related || (!are_both_declared && agreement.is_none_or(|it| it.has_name_of(theirs)));
        let has_kind = self.kind.fits(theirs.kind) && agreement.is_none_or(|it| it.kind.fits(theirs.kind));
        let used = agreement.map_or(0, |it| it.used);
        if !has_kind || !has_name {
            Err(Reject::OtherProgram { node })
        } else if theirs.version < used && theirs.version < self.version {
            // Nodes that were already behind when the cluster first agreed keep serving their other ranges while they run.
            Err(Reject::OlderProgram { node, found: theirs.version, used })
        } else {
            Ok(())
        }
    }

    /// A cluster that is being founded is not gaining a name, so there a named program also refuses an unnamed one.
    pub fn may_found_with(&self, theirs: &Build) -> bool {
        self.is_related_to(theirs) || !(self.name.is_declared || theirs.name.is_declared)
    }

    /// Whether nothing shows that this is the program called `name`. That only warns, since a type may be renamed.
    pub fn is_in_doubt(&self, name: &Name) -> bool {
        !name.text.is_empty() && !self.name.text.is_empty() && !self.answers_to(name)
    }

    fn is_related_to(&self, theirs: &Build) -> bool {
        self.answers_to(&theirs.name) || theirs.answers_to(&self.name)
    }

    fn answers_to(&self, name: &Name) -> bool {
        self.name == *name || (name.is_declared && self.former_name == *name)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        self.name.encode(out);
        self.former_name.encode(out);
        out.put_u32(self.version);
    }

    pub(super) fn decode(from: &mut Reader<'_>) -> Option<Build> {
        let (kind, name, former_name) = (Kind::decode(from)?, Name::decode(from)?, Name::decode(from)?);
        Some(Build { kind, name, former_name, version: from.u32()? })
    }
}

impl Agreement {
    /// What follows from a node's own build and those of its connected `peers`, while `unheard` others are not connected.
    ///
    /// A majority makes the first agreement, because a new cluster serves without its last founders. After that, a new name or a higher
    /// version needs every node, and one node lowers the version.
    pub fn settle(
        before: Option<&Agreement>,
        own: &Build,
        peers: &[&Build],
        unheard: usize,
    ) -> Option<Agreement> {
        if before.is_none() && peers.len() < unheard {
            return None;
        }
        let mut next = before.cloned().unwrap_or_default();
        let is_decisive = before.is_none() || unheard == 0;
        if is_decisive && own.kind != Kind::Embedded && peers.iter().all(|peer| peer.kind == own.kind) {
            next.kind = own.kind;
            // No peer confirms the name of a sole node, so its build must be related to the one before.
            let is_stranger = peers.is_empty()
                && own.name.is_declared
                && !next.name.is_declared
                && !["", &own.former_name.text].contains(&next.name.text.as_str());
            if !is_stranger && next.name != own.name && peers.iter().all(|peer| peer.name == own.name) {
                next.previous_name = before.map_or(&own.name, |it| &it.name).clone();
                next.name = own.name.clone();
            }
        }
        let lowest = peers.iter().map(|peer| peer.version).fold(own.version, u32::min);
        if lowest < next.version || (is_decisive && !next.is_held()) {
            next.version = lowest;
        }
        next.revision = next.revision.saturating_add((before != Some(&next)).into());
        Some(next)
    }

    /// Takes in another node's agreement. The order of merges does not matter.
    pub fn merge(&mut self, other: &Agreement) {
        let (used, holds) = (self.used.max(other.used), self.holds.max(other.holds));
        if other.rank() > self.rank() {
            self.clone_from(other);
        }
        (self.used, self.holds) = (used, holds);
    }

    /// Of two concurrent changes, the one that claims less wins.
    fn rank(&self) -> impl Ord {
        (self.revision, Reverse((&self.name, self.version, self.kind, &self.previous_name)))
    }

    /// The highest version of a command that a leader may append.
    pub fn usable(&self) -> u32 {
        self.version.max(self.used)
    }

    pub fn is_held(&self) -> bool {
        self.holds % 2 == 1
    }

    pub fn set_held(&mut self, is_held: bool) {
        self.holds = self.holds.saturating_add((is_held != self.is_held()).into());
    }

    /// Fails unless `build` may use this cluster's directories and backups.
    pub fn check(&self, build: &Build) -> Result<(), Mismatch> {
        let (expected, found) = (self.to_string(), build.to_string());
        if !self.kind.fits(build.kind) {
            Err(Mismatch::Kind { expected, found })
        } else if !self.has_name_of(build) {
            Err(Mismatch::Name { expected, found })
        } else if build.version < self.used {
            Err(Mismatch::Version { used: self.used, found: build.version })
        } else {
            Ok(())
        }
    }

    fn has_name_of(&self, build: &Build) -> bool {
        !self.name.is_declared || build.answers_to(&self.name) || build.name == self.previous_name
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.revision.to_le_bytes().to_vec();
        out.push(self.kind as u8);
        self.name.encode(&mut out);
        self.previous_name.encode(&mut out);
        [self.version, self.used, self.holds].into_iter().for_each(|number| out.put_u32(number));
        out
    }

    pub fn decode(from: &mut Reader<'_>) -> Option<Agreement> {
        let (revision, kind) = (from.u64()?, Kind::decode(from)?);
        let (name, previous_name) = (Name::decode(from)?, Name::decode(from)?);
        let [version, used, holds] = from.numbers(u32::from_le_bytes)?;
        Some(Agreement { revision, kind, name, previous_name, version, used, holds })
    }
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.kind.describe(&self.name, f)
    }
}

impl fmt::Display for Agreement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.kind.describe(&self.name, f)
    }
}

#[cfg(test)]
#[path = "program_tests.rs"]
mod tests;
