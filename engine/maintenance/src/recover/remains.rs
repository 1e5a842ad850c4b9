//! Saving the intact entries that follow damage in a survivor's log. No state can apply them, and a recovery deletes them.
//!
//! The coordinator writes the files, because the survivor's disk has just failed.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use logdrive_shard::{GroupId, LogIndex};

use super::aside::OLDER_BUILD;
use super::decide::Decision;
use super::survey::{Census, Survivor};
use super::types::{RecoverError, RecoverOptions, RecoveryPlan, SetAside};
use crate::ask::{PATIENCE, Place, ask_if_known};
use crate::transport::Transport;
use crate::wire::EntryKind;
use crate::wire::maintenance::backup::LogEntry;
use crate::wire::maintenance::recovery::{ReadRemains, Remains};

/// The most reads in a row that find only new damage.
const DAMAGED_READS_MAX: u32 = 10_000;

/// Fails if the plan has entries to save, and their directory takes no file. It changes nothing in the cluster.
pub(super) fn check_dir(
    transport: &mut dyn Transport,
    options: &RecoverOptions,
    census: &Census,
    plan: &RecoveryPlan,
) -> Result<(), RecoverError> {
    let Some(dir) = options.entries_dir.as_ref().filter(|_| !options.deletes_unsaved) else { return Ok(()) };
    let probe = dir.join(format!("probe-{}.partial", transport.unix_ms()));
    let Err(cause) = File::create_new(&probe).and_then(|_| fs::remove_file(&probe)) else { return Ok(()) };
    let emptied =
        plan.without_survivor.iter().filter(|it| options.discard_lost_groups || options.give_up.contains(it));
    for (group, kept) in
        plan.groups.iter().map(|it| (it.group, it.last)).chain(emptied.map(|it| (*it, LogIndex(0))))
    {
        for survivor in census.replicas_of(group).filter(is_cut) {
            let mut source = Source { transport, place: survivor.place, group, from: kept.next().0 };
            if source.read().is_ok_and(|entries| !entries.is_empty()) {
                let (node, dir, why) = (survivor.node(), dir.clone(), cause.to_string());
                return Err(RecoverError::CannotSaveEntries { group, node, dir, why });
            }
        }
    }
    Ok(())
}

/// Writes the files that are not in `done` yet, and adds them to it. Call it before a fence, which hides the damage and may restart the log.
pub(super) fn save(
    transport: &mut dyn Transport,
    options: &RecoverOptions,
    census: &Census,
    decision: &Decision<'_>,
    done: &mut Vec<SetAside>,
) -> Result<(), RecoverError> {
    let continued =
        decision.choices.iter().chain(&decision.ending).map(|it| (it.key, it.chosen.last().index));
    let emptied = decision.discards.iter().copied().chain(census.given_up().map(|(key, _)| key));
    let emptied = emptied.filter(|key| !decision.continues(key)).map(|key| (key, LogIndex(0)));
    for (key, kept) in continued.chain(emptied) {
        for survivor in census.groups[key].iter().filter(is_cut) {
            if done.iter().all(|done| (done.group, done.node) != (key.0, survivor.node())) {
                let source = Source { transport, place: survivor.place, group: key.0, from: kept.next().0 };
                done.extend(source.save(options)?);
            }
        }
    }
    done.sort_by_key(|file| (file.group, file.node));
    Ok(())
}

fn is_cut(survivor: &&Survivor) -> bool {
    survivor.details.is_damaged && survivor.given_up.is_none()
}

/// The rest of one survivor's log.
struct Source<'a> {
    transport: &'a mut dyn Transport,
    place: Place,
    group: GroupId,
    from: u64,
}

impl Source<'_> {
    /// The file, or why there is none. `None` if no entry is left.
    fn save(mut self, options: &RecoverOptions) -> Result<Option<SetAside>, RecoverError> {
        let (group, node) = (self.group, self.place.0);
        let what = format!("the entries of group {group} that follow the damage on node {node}");
        let name = format!("group-{group}-node-{node}-{}.entries.jsonl", self.transport.unix_ms());
        let why = match options.entries_dir.as_ref().map(|dir| (dir, self.copy_to(dir, &name))) {
            Some((_, Ok(None))) => return Ok(None),
            Some((_, Ok(Some((path, bytes))))) => {
                let file = path.display().to_string();
                (options.on_step)(&format!("saved {what} in {file}"));
                return Ok(Some(SetAside { group, node, bytes, obstacle: None, file: Some(file) }));
            }
            Some((dir, Err(cause))) => match cause.to_string() {
                why if options.deletes_unsaved || why == OLDER_BUILD => why,
                why => return Err(RecoverError::CannotSaveEntries { group, node, dir: dir.clone(), why }),
            },
            None => "no `entries_dir` is set".to_owned(),
        };
        tracing::warn!(why, "{what} are not saved");
        Ok(Some(SetAside { group, node, bytes: 0, obstacle: Some(why), file: None }))
    }

    /// Returns the path and size of the durable file, unless no entry is left. Only a complete file has its name.
    fn copy_to(&mut self, dir: &Path, name: &str) -> io::Result<Option<(PathBuf, u64)>> {
        let mut entries = self.read()?;
        if entries.is_empty() {
            return Ok(None);
        }
        let path = dir.canonicalize()?.join(name);
        let partial = path.with_extension("partial");
        let mut out =
            BufWriter::new(File::options().write(true).create_new(true).mode(0o600).open(&partial)?);
        while !entries.is_empty() {
            entries.iter().try_for_each(|(index, entry)| write_line(&mut out, *index, entry))?;
            entries = self.read()?;
        }
        let file = out.into_inner()?;
        file.sync_all()?;
        fs::rename(&partial, &path)?;
        File::open(dir)?.sync_all()?;
        Ok(Some((path, file.metadata()?.len())))
    }

    /// The next entries; none at the end.
    fn read(&mut self) -> io::Result<Vec<(u64, LogEntry)>> {
        let question = [(self.place, ReadRemains { group: self.group.0, from: self.from })];
        for _ in 0..DAMAGED_READS_MAX {
            let answer =
                ask_if_known(self.transport, &question, PATIENCE).remove(0).map_err(io::Error::other)?;
            match answer.transpose().map_err(io::Error::other)? {
                Some(Remains::Entries(entries)) => {
                    self.from = entries.last().map_or(self.from, |last| last.0.saturating_add(1));
                    return Ok(entries);
                }
                Some(Remains::Damaged) => {}
                Some(Remains::End) => return Ok(Vec::new()),
                None => return Err(io::Error::other(OLDER_BUILD)),
            }
        }
        Err(io::Error::other("its disk keeps returning damaged data"))
    }
}

fn write_line(
    out: &mut impl Write,
    index: u64,
    LogEntry { term, kind, payload }: &LogEntry,
) -> io::Result<()> {
    let kind = EntryKind::from_number(*kind)
        .map_or_else(|| kind.to_string(), |kind| format!("{kind:?}").to_lowercase());
    write!(out, r#"{{"index":{index},"term":{term},"kind":"{kind}","payload":""#)?;
    payload.iter().try_for_each(|byte| write!(out, "{byte:02x}"))?;
    out.write_all(b"\"}\n")
}
