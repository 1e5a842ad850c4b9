//! Snapshots made of a store's own files.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

use futures_lite::future::block_on;
use logdrive::GroupId;
use logdrive::api::{
    ApplyEntry, CheckpointLoader, DiskMachine, DiskResult, RecordWrite, Replies, SnapshotStream,
    stream_checkpoint,
};
use logdrive::runtime::Engine;
use logdrive_testkit::simulated::counting_machine::Backend;
use logdrive_testkit::simulated::ms;
use logdrive_testkit::simulated::store::SimStore;
use logdrive_testkit::temp_dir;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::eventually;

fn unpack(dir: PathBuf, bytes: &[u8], step: usize) -> DiskResult<()> {
    let (mut loader, mut unused) = (CheckpointLoader::new(dir), Vec::new());
    for part in bytes.chunks(step) {
        unused.extend(part);
        while !unused.is_empty()
            && let used @ 1.. = loader.load(&unused)?
        {
            unused.drain(..used);
        }
    }
    loader.finish()
}

#[test]
fn checkpoint_unpacks_from_any_part_size_and_bad_one_is_refused() {
    let dir = temp_dir();
    let at = |name: &str| dir.path().join(name);
    let files = [("aaaa", &b"first"[..]), ("tables/1", &[7; 300]), ("tables/empty", b"")];
    fs::create_dir_all(at("source/tables")).unwrap();
    files.iter().for_each(|(name, bytes)| fs::write(at("source").join(name), bytes).unwrap());
    let bytes: Vec<u8> = stream_checkpoint(at("source")).unwrap().flat_map(Result::unwrap).collect();
    assert!(!at("source").exists());
    for step in [1, 13, 4096] {
        let target = at(&step.to_string());
        unpack(target.clone(), &bytes, step).unwrap();
        assert!(files.iter().all(|(name, bytes)| fs::read(target.join(name)).unwrap() == *bytes));
    }
    for (bad, expected) in [
        (bytes[..bytes.len() - 1].to_vec(), "end of file"),
        ([&bytes[..], b"x"].concat(), "after its end"),
        (bytes[1..].to_vec(), "format is unknown"),
        ([&bytes[..18], b"../a", &bytes[22..]].concat(), "leads outside"),
    ] {
        let error =
            unpack(at(&bad.len().to_string()).join(&expected[..1]), &bad, 50).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

/// Appends each group's payloads to a file. It does not survive a crash.
struct Files {
    root: PathBuf,
    records: SimStore,
}

struct GroupFile {
    dir: PathBuf,
    staged: Vec<u8>,
    loader: Option<CheckpointLoader>,
}

fn append(dir: &Path, bytes: &[u8]) -> DiskResult<()> {
    fs::create_dir_all(dir)?;
    Ok(fs::File::options().create(true).append(true).open(dir.join("data"))?.write_all(bytes)?)
}

impl DiskMachine for Files {
    type Group = GroupFile;

    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        Ok(self.records.scan(prefix))
    }
    fn open(&self, group: GroupId) -> DiskResult<GroupFile> {
        Ok(GroupFile { dir: self.root.join(group.to_string()), staged: Vec::new(), loader: None })
    }
    fn apply(
        &self,
        group: &mut GroupFile,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        for entry in entries {
            group.staged.extend(entry.payload);
            replies.push(&[]);
        }
        Ok(())
    }
    fn commit(&self, groups: &mut [&mut GroupFile], records: &[RecordWrite]) -> DiskResult<()> {
        for group in groups.iter_mut().filter(|group| !group.staged.is_empty()) {
            append(&group.dir, &std::mem::take(&mut group.staged))?;
        }
        self.records.write(records.to_vec())
    }
    fn sync(&self) -> DiskResult<()> {
        Ok(())
    }
    fn query(&self, _: &GroupFile, _: &[u8], _: &mut Vec<u8>) -> DiskResult<()> {
        Ok(())
    }
    fn snapshot(&self, group: &GroupFile) -> DiskResult<SnapshotStream> {
        let links = tempfile::tempdir_in(&self.root)?.keep();
        fs::hard_link(group.dir.join("data"), links.join("data"))?;
        stream_checkpoint(links)
    }
    fn load(&self, group: &mut GroupFile, bytes: &[u8]) -> DiskResult<usize> {
        group.loader.get_or_insert_with(|| CheckpointLoader::new(group.dir.clone())).load(bytes)
    }
    fn finish_load(&self, group: &mut GroupFile) -> DiskResult<()> {
        group.loader.take().ok_or("an empty snapshot")?.finish()
    }
    fn destroy(&self, group: GroupId) -> DiskResult<()> {
        let dir = self.open(group)?.dir;
        if dir.exists() {
            fs::remove_dir_all(dir)?;
        }
        Ok(())
    }
}

#[test]
fn new_member_receives_store_files_under_writes() {
    let mut cluster = Cluster::steady(2, 1, 1);
    for node in [1, 2] {
        cluster.settings(node).core.snapshots.keep_trailing_entries = 0;
        let files =
            Files { root: cluster.path().join(format!("store-{node}")), records: SimStore::default() };
        cluster.engines[node as usize - 1] =
            Some(Engine::start_on_disk(cluster.settings(node).clone(), None, files, Vec::new()).unwrap());
    }
    let (id, nodes) = (GroupId(10), [1, 2].map(logdrive::NodeId));
    eventually("the group exists", || block_on(cluster.engine(1).create_group(id, &nodes[..1])).ok());
    let group = cluster.engine(1).group(id).unwrap();
    (0..40).for_each(|n| drop(eventually("a write", || block_on(group.propose(vec![n; 60_000])).ok())));
    block_on(group.snapshot()).unwrap();
    assert!(block_on(group.status()).unwrap().snapshot.log_first.0 > 40);
    std::thread::scope(|scope| {
        let mover = scope
            .spawn(|| eventually("the move", || block_on(cluster.engine(1).move_group(id, &nodes)).ok()));
        while !mover.is_finished() {
            // The leader may change near the end.
            let _ = block_on(group.propose(b"meanwhile".to_vec()));
            std::thread::sleep(ms(2));
        }
    });
    eventually("equal digests", || {
        (block_on(group.digest()).ok()? == block_on(cluster.group(2, 10).digest()).ok()?).then_some(())
    });
    assert!(fs::metadata(cluster.path().join("store-2/10/data")).unwrap().len() >= 2_400_000);
}
