//! Which drive has each part of a node: a log, a core's snapshots, or the store.
//!
//! A part on another drive is a symbolic link in the data directory, so all other code, and every release, opens it under its usual name:
//!
//! ```text
//! core-3 -> DRIVE/logdrive-CLUSTER-NODE/core-3.TOKEN
//! ```
//!
//! The links are the only record of where the parts are. Each move draws a new token, so a link leads nowhere on a drive that is not
//! mounted, is another one, or is from before the move. The links of a folder that was copied or renamed lead to its old place, so the
//! settings can overrule them: see [`Wanted::new_target`].

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::dirs::{STORE, dirs_of_core};
use super::drive_error::DriveError;
use super::last_boot::owns;
use super::settings::NodeSettings;

/// Directories on other drives than the data directory's. Start from the default and set fields.
///
/// Each must exist, and serves one node. It may be the data directory, but not lie below it. A start moves what is elsewhere, in steps
/// that survive a crash, and leaves links in the data directory. What has no directory here stays where it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Directories {
    /// The cores' logs are spread evenly over these. Their order does not matter.
    pub logs: Vec<PathBuf>,
    /// For the snapshots of all cores.
    pub snapshots: Option<PathBuf>,
    /// For `store` in the data directory, if the node has a machine on disk. One that opens its files before the engine's first call
    /// needs [`Engine::move_files`](crate::runtime::Engine::move_files).
    pub store: Option<PathBuf>,
}

/// Where a part is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Site {
    Missing,
    /// In the data directory.
    Here,
    /// Below this one of the [`Directories`].
    Drive(PathBuf),
    /// Behind a link of the operator's.
    Linked,
    Mounted,
}

impl Site {
    pub(crate) fn of(path: &Path) -> Site {
        let Ok(own) = path.symlink_metadata() else { return Site::Missing };
        match path.read_link() {
            Ok(target) => drive_of(&target).map_or(Site::Linked, |drive| Site::Drive(resolved(drive))),
            Err(_) if device(&path.with_file_name(".")) == Some(own.dev()) => Site::Here,
            Err(_) => Site::Mounted,
        }
    }

    /// A directory on the file system of the part with this path in the data directory `dir`.
    pub(crate) fn place<'a>(&'a self, dir: &'a Path, part: &'a Path) -> &'a Path {
        match self {
            Site::Missing | Site::Here => dir,
            Site::Drive(drive) => drive,
            Site::Linked | Site::Mounted => part,
        }
    }

    /// Whether a start can put a part here.
    fn is_managed(&self) -> bool {
        matches!(self, Site::Here | Site::Drive(_))
    }
}

/// [`Directories`] as sites.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wanted {
    pub(crate) logs: Vec<Site>,
    pub(crate) snapshots: Option<Site>,
    pub(crate) store: Option<Site>,
}

impl Wanted {
    pub(crate) fn new(dir: &Path, directories: &Directories) -> Result<Wanted, DriveError> {
        let dir = resolved(dir);
        let site = |drive: &PathBuf| match resolved(drive) {
            drive if drive == dir => Ok(Site::Here),
            drive if drive.starts_with(&dir) => Err(DriveError::Inside { drive }),
            drive => Ok(Site::Drive(drive)),
        };
        Ok(Wanted {
            logs: distinct(&directories.logs.iter().map(site).collect::<Result<Vec<_>, _>>()?),
            snapshots: directories.snapshots.as_ref().map(site).transpose()?,
            store: directories.store.as_ref().map(site).transpose()?,
        })
    }

    pub(crate) fn drives(&self) -> impl Iterator<Item = &PathBuf> {
        let sites = self.logs.iter().chain(&self.snapshots).chain(&self.store);
        sites.filter_map(|site| if let Site::Drive(drive) = site { Some(drive) } else { None })
    }

    /// Whether the settings name the drive of this directory of the node.
    pub(crate) fn names(&self, home: &Path) -> bool {
        home.parent().map(resolved).is_some_and(|drive| self.drives().any(|named| *named == drive))
    }

    /// Where a link of the data directory `dir` must lead instead, because its drive was copied, renamed or mounted elsewhere: the
    /// same part on a drive that the settings name. A part that is known to be `dir`'s own is moved instead, as its copy may be older.
    pub(crate) fn new_target(&self, dir: &Path, link: &Path) -> Option<PathBuf> {
        let target = link.read_link().ok()?;
        let (home, part) = (target.parent()?, target.strip_prefix(drive_of(&target)?).ok()?);
        let stays = self.names(home) || (owns(dir, home) && target.exists());
        self.drives().map(|drive| drive.join(part)).find(|found| !stays && found.is_dir())
    }
}

/// The sites of all parts.
#[derive(Clone, Debug)]
pub(crate) struct Sites {
    /// By core.
    pub(crate) logs: Vec<Site>,
    pub(crate) snapshots: Vec<Site>,
    pub(crate) store: Site,
}

impl Sites {
    /// `site` gets the name of each part.
    pub(crate) fn read(cores: u16, site: impl Fn(&Path) -> Site) -> Sites {
        let names = (0..cores).map(|core| dirs_of_core(Path::new(""), core));
        let (logs, snapshots) = names.map(|names| (site(&names.log), site(&names.snapshots))).unzip();
        Sites { logs, snapshots, store: site(Path::new(STORE)) }
    }

    /// Each part's name and site.
    pub(crate) fn parts(&self) -> impl Iterator<Item = (PathBuf, &Site)> {
        let of_cores =
            (0..).zip(self.logs.iter().zip(&self.snapshots)).flat_map(|(core, (log, snapshots))| {
                let names = dirs_of_core(Path::new(""), core);
                [(names.log, log), (names.snapshots, snapshots)]
            });
        of_cores.chain([(STORE.into(), &self.store)])
    }

    /// Where the parts are after a start with these settings.
    pub(crate) fn arranged(&self, wanted: &Wanted, cores: u16) -> Sites {
        let (cores, keeps_cores) = (usize::from(cores), self.logs.len() == usize::from(cores));
        let arrange = |present: &[Site], wanted: &[Site], drives_max: usize| {
            let mut drives = distinct(if wanted.is_empty() { present } else { wanted });
            drives.truncate(drives_max);
            drives.extend(drives.is_empty().then_some(Site::Here));
            let mut sites = spread(if keeps_cores { present } else { &[] }, &drives, cores);
            if keeps_cores && wanted.is_empty() {
                let kept = sites.iter_mut().zip(present).filter(|(_, present)| **present != Site::Missing);
                kept.for_each(|(site, present)| site.clone_from(present));
            }
            sites
        };
        Sites {
            logs: arrange(&self.logs, &wanted.logs, usize::MAX),
            // Cores give each other snapshots as hard links.
            snapshots: arrange(&self.snapshots, wanted.snapshots.as_slice(), 1),
            store: wanted.store.clone().unwrap_or_else(|| self.store.clone()),
        }
    }
}

/// Gives each of `drives` an equal number of `cores`, give or take one, and moves as few as possible.
fn spread(present: &[Site], drives: &[Site], cores: usize) -> Vec<Site> {
    let (least, mut extras) = (cores / drives.len(), cores % drives.len());
    let mut counts = vec![0; drives.len()];
    let mut keep = |core: usize| {
        let at = drives.iter().position(|drive| Some(drive) == present.get(core))?;
        if counts[at] >= least {
            extras = extras.checked_sub(1).filter(|_| counts[at] == least)?;
        }
        counts[at] += 1;
        Some(at)
    };
    let kept: Vec<Option<usize>> = (0..cores).map(&mut keep).collect();
    let mut emptiest = || {
        let at = (0..drives.len()).min_by_key(|at| counts[*at]).expect("there is a drive");
        counts[at] += 1;
        at
    };
    kept.into_iter().map(|at| drives[at.unwrap_or_else(&mut emptiest)].clone()).collect()
}

/// The sites among these that can take parts, each once.
fn distinct(sites: &[Site]) -> Vec<Site> {
    let is_first = |(at, site): &(usize, &Site)| site.is_managed() && !sites[..*at].contains(site);
    sites.iter().enumerate().filter(is_first).map(|(_, site)| site.clone()).collect()
}

/// The node's directory on a drive.
pub(crate) fn home_on(drive: &Path, settings: &NodeSettings) -> PathBuf {
    drive.join(format!("logdrive-{}-{}", settings.cluster, settings.node))
}

/// The cluster and the node in the name of such a directory.
pub(crate) fn owner_of(home: &Path) -> Option<(u64, u32)> {
    let (cluster, node) = home.file_name()?.to_str()?.strip_prefix("logdrive-")?.split_once('-')?;
    Some((cluster.parse().ok()?, node.parse().ok()?))
}

/// Where the link to a new part leads.
pub(crate) fn target_in(home: &Path, link: &Path, token: u64) -> PathBuf {
    home.join(link.file_name().unwrap_or_default()).with_extension(format!("{token:016x}"))
}

/// The drive in such a target. `None` if the link is somebody else's.
pub(crate) fn drive_of(target: &Path) -> Option<&Path> {
    let has_token = target.is_absolute() && target.extension().is_some_and(|token| token.len() == 16);
    target.parent().filter(|home| has_token && owner_of(home).is_some())?.parent()
}

/// The file system on which a path is, or would be created.
pub(crate) fn device(path: &Path) -> Option<u64> {
    resolved(path).ancestors().find_map(|path| path.metadata().ok()).map(|found| found.dev())
}

/// A file below `dir` that this process has open.
pub(crate) fn open_file_in(dir: &Path) -> Option<PathBuf> {
    let real = dir.canonicalize().ok()?;
    let open = Path::new("/proc/self/fd").read_dir().into_iter().flatten().flatten();
    open.filter_map(|it| it.path().read_link().ok()).find(|path| path.starts_with(&real))
}

/// The absolute path without links, as far as it exists.
pub(crate) fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let resolve = |known: &Path| {
        let mut real = known.canonicalize().ok()?;
        real.extend(path.strip_prefix(known).ok()?);
        Some(real)
    };
    path.ancestors().find_map(resolve).unwrap_or_else(|| path.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A letter is a drive, `.` the data directory, `>` a link by hand, and `-` nothing.
    fn sites(letters: &str) -> Vec<Site> {
        let site = |letter| match letter {
            '.' => Site::Here,
            '>' => Site::Linked,
            '-' => Site::Missing,
            letter => Site::Drive(String::from(letter).into()),
        };
        letters.chars().map(site).collect()
    }

    #[test]
    fn logs_spread_evenly_with_the_fewest_moves() {
        for (present, wanted, expected) in [
            ("-----", "ab", "ababa"),
            ("ababab", "cba", "ababcc"),
            ("ababa", "ba", "ababa"),
            ("....", ".a", "..aa"),
            ("abcabc", "ab", "abaabb"),
            ("aa", "bca", "ab"),
            (">a", "a", "aa"),
            ("a>.a", "", "a>.a"),
            ("ab", "", "ababa"),
            ("--", "", ".."),
        ] {
            let now = Sites { logs: sites(present), snapshots: sites(present), store: Site::Missing };
            let wanted = Wanted { logs: sites(wanted), ..Wanted::default() };
            assert_eq!(now.arranged(&wanted, expected.len() as u16).logs, sites(expected), "{present}");
        }
    }

    #[test]
    fn new_snapshot_directories_join_the_others() {
        let now = Sites { logs: sites(".."), snapshots: sites("-s"), store: Site::Missing };
        assert_eq!(now.arranged(&Wanted::default(), 2).snapshots, sites("ss"));
        assert_eq!(now.arranged(&Wanted::default(), 3).snapshots, sites("sss"));
    }
}
