//! Calls the adapter in the engine's order, with a store that keeps a list of words in one file.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use logdrive_shard::{GroupId, LogIndex, Term};

use super::adapter::Handle;
use crate::*;

type Machine = PerGroupStore<Words>;
/// The words, the first word that has moved with its new group, and the records.
type State = (Vec<String>, Option<(String, u64)>, Vec<(Vec<u8>, Vec<u8>)>);

const ONE: GroupId = GroupId(1);
const TWO: GroupId = GroupId(2);

struct Words {
    file: PathBuf,
    state: State,
}

impl Words {
    fn open(dir: &Path) -> DiskResult<Words> {
        let file = dir.join("words");
        let state = match fs::exists(&file)? {
            true => {
                serde_json::from_slice(&fs::read(&file)?).map_err(|why| DiskFault::Damaged.because(why))?
            }
            false => Default::default(),
        };
        Ok(Words { file, state })
    }
}

impl GroupStore for Words {
    const USES_TIME: bool = true;
    const SPLITS: bool = true;

    fn apply(&mut self, entry: &ApplyEntry<'_>, stamp: Stamp, reply: &mut Vec<u8>) -> DiskResult<()> {
        self.state.0.push(str::from_utf8(entry.payload)?.into());
        reply.extend(format!("{} {}", stamp.term.0, stamp.time).bytes());
        Ok(())
    }
    fn commit(&mut self, records: &[RecordWrite]) -> DiskResult<()> {
        let mut all = BTreeMap::from_iter(self.state.2.drain(..).map(|(key, value)| (key, Some(value))));
        all.extend(records.iter().cloned());
        self.state.2 = all.into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
        Ok(fs::write(&self.file, serde_json::to_vec(&self.state)?)?)
    }
    fn records(&self) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        Ok(self.state.2.clone())
    }
    fn query(&self, _request: &[u8], time: u64, reply: &mut Vec<u8>) -> DiskResult<()> {
        reply.extend(format!("{} at {time}", self.state.0.join(" ")).bytes());
        Ok(())
    }
    fn checkpoint(&self, dir: &Path) -> DiskResult<()> {
        Ok(fs::copy(&self.file, dir.join("words")).map(drop)?)
    }
    fn become_child(&mut self, argument: &[u8]) -> DiskResult<()> {
        self.state.0.retain(|word| word.as_bytes() >= argument);
        Ok(())
    }
    fn split(&mut self, child: GroupId, argument: &[u8]) -> DiskResult<()> {
        self.state.0.retain(|word| word.as_bytes() < argument);
        self.state.1 = Some((str::from_utf8(argument)?.into(), child.0));
        Ok(())
    }
    fn router(&self) -> Option<crate::Router> {
        let (from, group) = self.state.1.clone()?;
        Some(Box::new(move |payload| (payload >= from.as_bytes()).then_some(GroupId(group))))
    }
    fn entry_moved(&self, payload: &[u8]) -> Option<GroupId> {
        self.state.1.as_ref().filter(|(from, _)| payload >= from.as_bytes()).map(|moved| GroupId(moved.1))
    }
}

fn start(root: &Path) -> Machine {
    PerGroupStore::new(root, Words::open)
}

fn record(core: u8, group: GroupId, part: &[u8], value: &str) -> (Vec<u8>, Vec<u8>) {
    ([&[0, core], &group.0.to_be_bytes()[..], part].concat(), value.into())
}

fn put((key, value): (Vec<u8>, Vec<u8>)) -> RecordWrite {
    (key, Some(value))
}

fn stamped(command: &[u8], time: u64) -> Vec<u8> {
    let mut payload = command.to_vec();
    let write = if command == crate::stamp::TIME_ENTRY { crate::write_own_time } else { write_time };
    write(&mut payload, command.len(), time);
    payload
}

fn stage(machine: &Machine, handle: &mut Handle<Words>, command: &[u8], time: u64) -> String {
    let (payload, mut replies) = (stamped(command, time), Replies::default());
    replies.set_term(0, Term(3));
    let entry = ApplyEntry { slot: 0, group: ONE, index: LogIndex(1), payload: &payload };
    machine.apply(handle, &[entry], &mut replies).unwrap();
    String::from_utf8(replies.get(0).into()).unwrap()
}

/// A group with two words at time 20, and two records.
fn filled(machine: &Machine, core: u8, group: GroupId) -> Handle<Words> {
    let mut handle = machine.open(group).unwrap();
    stage(machine, &mut handle, b"ant", 10);
    stage(machine, &mut handle, b"yak", 20);
    machine.commit(&mut [&mut handle], &filled_records(core, group).map(put)).unwrap();
    handle
}

fn filled_records(core: u8, group: GroupId) -> [(Vec<u8>, Vec<u8>); 2] {
    [record(core, group, b"a", "head"), record(core, group, b"longer", "more")]
}

/// An empty group with the record that says so, as before a load or a fork.
fn marked(machine: &Machine, group: GroupId) -> Handle<Words> {
    machine.discard_damage(group, true).unwrap();
    machine.commit(&mut [], &[put(record(0, group, b"a", "marker"))]).unwrap();
    machine.open(group).unwrap()
}

fn read(machine: &Machine, handle: &Handle<Words>) -> String {
    let mut reply = Vec::new();
    machine.query(handle, b"", &mut reply).unwrap();
    String::from_utf8(reply).unwrap()
}

fn snapshot(machine: &Machine, handle: &Handle<Words>) -> Vec<u8> {
    machine.snapshot(handle).unwrap().flat_map(Result::unwrap).collect()
}

fn load(machine: &Machine, handle: &mut Handle<Words>, mut bytes: &[u8]) {
    while let used @ 1.. = if bytes.is_empty() { 0 } else { machine.load(handle, bytes).unwrap() } {
        bytes = &bytes[used..];
        machine.commit(&mut [handle], &[]).unwrap();
    }
}

fn count(dir: PathBuf) -> usize {
    fs::read_dir(dir).unwrap().count()
}

#[test]
fn restart_gives_each_core_its_records() {
    let root = tempfile::tempdir().unwrap();
    let machine = start(root.path());
    drop((filled(&machine, 0, ONE), filled(&machine, 1, TWO), machine.open(GroupId(3)), machine));

    let machine = start(root.path());
    assert_eq!(machine.records(&[0, 1]).unwrap(), filled_records(1, TWO));
    assert_eq!(machine.records(&[0, 0]).unwrap(), filled_records(0, ONE));
    assert_eq!(count(root.path().join("groups")), 2, "a store without records is deleted");
    let mut handle = machine.open(ONE).unwrap();
    assert_eq!(read(&machine, &handle), "ant yak at 20");
    assert_eq!(stage(&machine, &mut handle, b"bee", 5), "3 20", "the clock does not go back");
}

#[test]
fn new_handle_discards_staged_changes() {
    let root = tempfile::tempdir().unwrap();
    let machine = start(root.path());
    let mut first = filled(&machine, 0, ONE);
    stage(&machine, &mut first, b"lost", 30);
    drop(first);
    let mut second = machine.open(ONE).unwrap();
    stage(&machine, &mut second, b"lost", 30);
    let mut third = machine.open(ONE).unwrap();
    stage(&machine, &mut third, b"kept", 25);
    assert!(machine.commit(&mut [&mut second], &[]).is_err());
    drop(second);
    machine.commit(&mut [&mut third], &[]).unwrap();
    assert_eq!(read(&machine, &third), "ant yak kept at 25");
}

#[test]
fn time_entry_only_advances_the_clock() {
    let root = tempfile::tempdir().unwrap();
    let machine = start(root.path());
    let mut handle = filled(&machine, 0, ONE);
    assert_eq!(stage(&machine, &mut handle, machine.time_entry(), 50), "");
    machine.commit(&mut [&mut handle], &[]).unwrap();
    drop(handle);
    assert_eq!(read(&machine, &machine.open(ONE).unwrap()), "ant yak at 50");
}

#[test]
fn load_replaces_the_senders_records() {
    let roots = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (sender, receiver) = (start(roots[0].path()), start(roots[1].path()));
    let sent = filled(&sender, 1, ONE);
    let mut handle = marked(&receiver, ONE);
    load(&receiver, &mut handle, &snapshot(&sender, &sent));
    receiver.finish_load(&mut handle).unwrap();
    assert_eq!(read(&receiver, &handle), "ant yak at 20");
    assert_eq!(receiver.digest(&handle).unwrap(), sender.digest(&sent).unwrap());
    assert_eq!(roots.each_ref().map(|root| count(root.path().join("scratch"))), [0, 0]);
    assert_eq!(start(roots[1].path()).records(&[]).unwrap(), [record(0, ONE, b"a", "marker")]);
}

#[test]
fn interrupted_load_leaves_only_the_marker() {
    let roots = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (sender, receiver) = (start(roots[0].path()), start(roots[1].path()));
    let bytes = snapshot(&sender, &filled(&sender, 1, ONE));
    let mut handle = marked(&receiver, ONE);
    load(&receiver, &mut handle, &bytes[..bytes.len() - 20]);
    assert!(receiver.finish_load(&mut handle).is_err());
    load(&receiver, &mut handle, &bytes);
    // A crash runs no destructor.
    std::mem::forget(handle);

    let receiver = start(roots[1].path());
    assert_eq!(count(roots[1].path().join("scratch")), 1, "the directory is not locked yet");
    assert_eq!(receiver.records(&[]).unwrap(), [record(0, ONE, b"a", "marker")]);
    assert_eq!(read(&receiver, &receiver.open(ONE).unwrap()), " at 0");
    assert_eq!(count(roots[1].path().join("scratch")), 0);
}

#[test]
fn split_divides_the_data_and_copies_the_clock() {
    let root = tempfile::tempdir().unwrap();
    let machine = start(root.path());
    let (mut parent, mut child) = (filled(&machine, 0, ONE), marked(&machine, TWO));
    machine.fork(&parent, &mut child, b"m").unwrap();
    machine.split(&mut parent, TWO, b"m").unwrap();
    machine.commit(&mut [&mut parent], &[]).unwrap();
    drop((parent, child));

    let machine = start(root.path());
    let (parent, child) = (machine.open(ONE).unwrap(), machine.open(TWO).unwrap());
    assert_eq!([read(&machine, &parent), read(&machine, &child)], ["ant at 20", "yak at 20"]);
    assert_eq!(machine.records(&record(0, TWO, b"", "").0).unwrap(), [record(0, TWO, b"a", "marker")]);
    let moved = |command| machine.entry_moved(&parent, &stamped(command, 30));
    assert_eq!([moved(b"bee"), moved(b"owl"), moved(machine.time_entry())], [None, Some(TWO), None]);
    let routed = |command| machine.router(&parent).unwrap()(&stamped(command, 30));
    assert_eq!([routed(b"bee"), routed(b"owl"), routed(machine.time_entry())], [None, Some(TWO), None]);
}

#[test]
fn damaged_group_does_not_fail_the_start() {
    let root = tempfile::tempdir().unwrap();
    let machine = start(root.path());
    drop((filled(&machine, 0, ONE), filled(&machine, 0, TWO), machine));
    fs::write(root.path().join("groups/1/words"), "garbage").unwrap();

    let machine = start(root.path());
    assert_eq!(machine.records(&[0, 0]).unwrap(), filled_records(0, TWO));
    let error = machine.open(ONE).map(drop).unwrap_err();
    assert_eq!(error.source().unwrap().downcast_ref(), Some(&DiskFault::Damaged));
    assert_eq!(read(&machine, &marked(&machine, ONE)), " at 0");
}

#[test]
fn other_errors_fail_the_start_and_delete_nothing() {
    let root = tempfile::tempdir().unwrap();
    drop(filled(&start(root.path()), 0, ONE));
    let machine = Machine::new(root.path(), |_| Err("too many open files".into()));
    assert!(machine.records(&[0, 0]).unwrap_err().to_string().ends_with("groups/1: too many open files"));
    assert_eq!(start(root.path()).records(&[0, 0]).unwrap(), filled_records(0, ONE));
}

#[test]
fn destroyed_group_leaves_no_directory() {
    let root = tempfile::tempdir().unwrap();
    let machine = start(root.path());
    drop(filled(&machine, 0, ONE));
    machine.destroy(ONE).unwrap();
    machine.commit(&mut [], &filled_records(0, ONE).map(|(key, _)| (key, None))).unwrap();
    assert_eq!(["groups", "scratch"].map(|dir| count(root.path().join(dir))), [0, 0]);
}

#[test]
fn emptied_root_is_refused_once_the_node_has_run() {
    let root = tempfile::tempdir().unwrap();
    let machine = start(root.path());
    machine.verify(false).unwrap();
    assert!(machine.verify(true).unwrap_err().to_string().contains("groups is missing"));
    start(&root.path().join("moved")).verify(true).unwrap();
    fs::create_dir(root.path().join("groups")).unwrap();
    machine.verify(true).unwrap();
}
