//! The list of cases, and what each does to the files.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::fields::Layout;
use super::fixture::Fixture;
use super::image::{Image, is_within, join};
use super::kinds::{Kind, Store};

pub(super) struct Case {
    /// As in `disk/stopped/newest-segment+marks/deleted`.
    pub(super) name: String,
    pub(super) is_running: bool,
    /// One or two, or none in the control case.
    pub(super) kinds: Vec<&'static Kind>,
    pub(super) damage: Damage,
}

#[derive(Clone, PartialEq, Eq)]
pub(super) enum Damage {
    Deleted,
    Emptied,
    /// Cut in the middle of the part that is used.
    Cut,
    /// Replaced by a copy from an earlier boot.
    OlderBoot,
    /// Replaced by a copy from before the last few writes.
    OlderWrites,
    Flipped(String),
}

/// The losses that no start can detect, because what is left is a state that the node really had. A peer that has seen a later state
/// must refuse the node. Until it meets one, the node can undo acknowledged writes together with a node that lags.
const ONLY_PEERS_DETECT: [(&str, Damage); 2] =
    [("data-dir", Damage::OlderBoot), ("data-dir", Damage::OlderWrites)];

pub(super) fn all(fixture: &Fixture) -> Vec<Case> {
    let (store, mut cases) = (fixture.store, Vec::new());
    for is_running in [false, true] {
        cases.push(Case::new(store, is_running, Vec::new(), Damage::Deleted));
        for (at, kind) in store.kinds().enumerate() {
            let alone = damages(fixture, kind, is_running).into_iter();
            cases.extend(alone.map(|damage| Case::new(store, is_running, vec![kind], damage)));
            // A directory comes before its files, and deleting it deletes them.
            let others = store.kinds().skip(at + 1).filter(|other| {
                let is_inside = kind.layout == Layout::Directory && is_within(other.pattern, kind.pattern);
                let adds_nothing = is_running && (kind.is_expendable || other.is_expendable);
                !is_inside && !adds_nothing
            });
            cases
                .extend(others.map(|other| Case::new(store, is_running, vec![kind, other], Damage::Deleted)));
        }
    }
    cases
}

fn damages(fixture: &Fixture, kind: &Kind, is_running: bool) -> Vec<Damage> {
    let image = fixture.victim();
    let bytes = image.bytes(kind.find(image).unwrap());
    let mut fields = kind.layout.fields(bytes);
    if is_running {
        // Only a start interprets the fields, so one for each structure will do.
        fields.reverse();
        fields.dedup_by(|one, other| one.name.split('.').next() == other.name.split('.').next());
    }
    let damages = [
        (Damage::Deleted, true),
        (Damage::Emptied, kind.layout == Layout::Directory || !bytes.is_empty()),
        (Damage::Cut, !bytes.is_empty()),
        (Damage::OlderBoot, older_copy(kind, image, &fixture.earlier_boot).is_some()),
        (Damage::OlderWrites, kind.is_busy),
    ];
    let damages = damages.into_iter().filter_map(|(damage, applies)| applies.then_some(damage));
    damages.chain(fields.into_iter().map(|field| Damage::Flipped(field.name))).collect()
}

/// The path in `older` of an older copy. For a file that is replaced rather than changed, that is its predecessor.
fn older_copy<'a>(kind: &Kind, image: &Image, older: &'a Image) -> Option<&'a str> {
    let path = kind.find(image)?;
    let has_changed = image.differences(older).iter().any(|changed| is_within(changed, path));
    let is_older = |old: &&str| match *old == path {
        true => has_changed,
        false => (old.len(), *old) < (path.len(), path) && older.get(old) != image.get(path),
    };
    kind.family(older).into_iter().rfind(is_older)
}

impl Case {
    fn new(store: Store, is_running: bool, kinds: Vec<&'static Kind>, damage: Damage) -> Case {
        let names: Vec<_> = kinds.iter().map(|kind| kind.name).collect();
        let parts = [
            match store {
                Store::Memory => "memory",
                Store::Disk => "disk",
                Store::Ordered => "ordered",
            },
            if is_running { "running" } else { "stopped" },
            &if names.is_empty() { "nothing".to_owned() } else { names.join("+") },
            &match &damage {
                Damage::Deleted => "deleted".to_owned(),
                Damage::Emptied => "emptied".to_owned(),
                Damage::Cut => "cut".to_owned(),
                Damage::OlderBoot => "older-boot".to_owned(),
                Damage::OlderWrites => "older-writes".to_owned(),
                Damage::Flipped(field) => format!("flipped-{field}"),
            },
        ];
        Case { name: parts.join("/"), is_running, kinds, damage }
    }

    pub(super) fn only_peers_detect(&self) -> bool {
        self.kinds.iter().any(|kind| ONLY_PEERS_DETECT.contains(&(kind.name, self.damage.clone())))
    }

    /// Whether the files and the field exist.
    pub(super) fn fits(&self, image: &Image) -> bool {
        self.kinds.iter().all(|kind| {
            kind.find(image).is_some_and(|path| match &self.damage {
                Damage::Flipped(name) => {
                    kind.layout.fields(image.bytes(path)).iter().any(|field| field.name == *name)
                }
                _ => true,
            })
        })
    }

    /// Damages `dir`, whose contents are `image`, and keeps the originals in `aside`.
    ///
    /// What is deleted or replaced is moved there. That is the harder case for a running node, whose open files still have a name.
    pub(super) fn inflict(&self, dir: &Path, image: &Image, older: &Image, aside: &Path) {
        for kind in &self.kinds {
            let path = kind.find(image).unwrap();
            let (target, original, bytes) = (join(dir, path), join(aside, path), image.bytes(path));
            std::fs::create_dir_all(original.parent().unwrap()).unwrap();
            let in_place = || {
                image.write(path, &original);
                File::options().write(true).open(&target).unwrap()
            };
            match &self.damage {
                Damage::Deleted => std::fs::rename(&target, &original).unwrap(),
                Damage::Emptied if kind.layout == Layout::Directory => {
                    std::fs::create_dir(&original).unwrap();
                    for child in target.read_dir().unwrap().map(Result::unwrap) {
                        std::fs::rename(child.path(), original.join(child.file_name())).unwrap();
                    }
                }
                Damage::Emptied => in_place().set_len(0).unwrap(),
                Damage::Cut => {
                    let used = kind.layout.fields(bytes).iter().map(|field| field.bytes.end).max();
                    let used = used.filter(|_| kind.layout != Layout::Opaque).unwrap_or(bytes.len());
                    in_place().set_len(used as u64 / 2).unwrap();
                }
                Damage::OlderBoot | Damage::OlderWrites => {
                    std::fs::rename(&target, &original).unwrap();
                    older.write(older_copy(kind, image, older).expect("an older copy"), &target);
                }
                Damage::Flipped(name) => {
                    let field = kind.layout.fields(bytes).into_iter().find(|field| field.name == *name);
                    let (at, mask) = field.unwrap().bit(bytes);
                    in_place().write_all_at(&[bytes[at] ^ mask], at as u64).unwrap();
                }
            }
        }
    }
}
