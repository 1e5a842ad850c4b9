//! Deletes files of one node, and expects what `docs/operate/failures.md` promises for each.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use super::members::replace_node;
use crate::cluster::{Cluster, Host};
use crate::operator::Operator;
use crate::report::{lock, require, retry};

const CHECK: &str = "lost files";

/// A running node writes these again.
const SMALL_FILES: [&str; 6] = ["identity", "placement", "nodes", "peers", "manifest-a", "manifest-b"];
const STORE_FILES: [&str; 3] =
    ["store/tree/version", "store/tree/inventory", "store/tree/keyspaces/1/current"];

/// A stopped node does not start without one of these.
const VITAL_PATHS: [&str; 4] = ["identity", "placement", "nodes", "core-0"];

pub(super) fn delete(cluster: &mut Cluster, operator: &Mutex<Operator>) -> Result<String> {
    // A group survives the loss of one copy only, so the repairs before and after are part of this fault.
    cluster.wait_for_repairs();
    let at = cluster.any();
    let id = cluster.hosts[at].node.id;
    let what = match cluster.rng.u32(..6) {
        0 | 1 => small_file(cluster, at)?,
        2 if cluster.hosts[at].is_on_disk => small_file(cluster, at)?,
        2 => snapshots_while_running(&mut cluster.hosts[at])?,
        3 => state_while_stopped(&mut cluster.hosts[at])?,
        4 => vital_path(cluster, at)?,
        _ => log_while_running(cluster, at, operator)?,
    };
    cluster.wait_for_repairs();
    Ok(format!("{what} of node {id}"))
}

fn small_file(cluster: &mut Cluster, at: usize) -> Result<String> {
    let is_in_store = cluster.hosts[at].is_on_disk && cluster.chance(50);
    let name = cluster.one_of(if is_in_store { &STORE_FILES[..] } else { &SMALL_FILES });
    let (host, patience) = (&mut cluster.hosts[at], cluster.options.patience());
    let path = host.node.dir.join(name);
    // A node that has just joined may not have written it yet.
    retry(patience, || Ok(fs::remove_file(&path)?))
        .with_context(|| format!("cannot delete {}", path.display()))?;
    let is_back =
        retry(patience, || path.metadata().with_context(|| format!("{} stays lost", path.display())));
    require(CHECK, is_back);
    host.stop(Signal::KILL);
    host.start();
    Ok(format!("{name}, while it ran,"))
}

/// A shutdown waits until they are written again.
fn snapshots_while_running(host: &mut Host) -> Result<String> {
    let count =
        host.node.while_frozen(|| delete_all(&host.node.dir.join("snapshots-0"), &["snapshot", "bundle"]))?;
    host.stop(Signal::TERM);
    host.start();
    Ok(format!("{count} snapshot files, while it ran,"))
}

/// The other members refill its groups.
fn state_while_stopped(host: &mut Host) -> Result<String> {
    host.stop(Signal::KILL);
    let store = host.node.dir.join("store");
    let what = if store.is_symlink() {
        fs::remove_dir_all(store.join("tree"))?;
        fs::create_dir(store.join("tree.new")).map(|()| "the store on its drive".to_owned())?
    } else if host.is_on_disk {
        fs::remove_dir_all(store).map(|()| "the store".to_owned())?
    } else {
        format!("{} snapshot files", delete_all(&host.node.dir.join("snapshots-0"), &["snapshot", "bundle"])?)
    };
    host.start();
    Ok(what)
}

/// The start is refused, and putting the file back is the whole cure.
fn vital_path(cluster: &mut Cluster, at: usize) -> Result<String> {
    let name = cluster.one_of(&VITAL_PATHS);
    let host = &mut cluster.hosts[at];
    host.stop(Signal::KILL);
    let (path, aside) = (host.node.dir.join(name), host.node.dir.with_file_name("aside"));
    fs::rename(&path, &aside).with_context(|| format!("cannot move {}", path.display()))?;
    host.start();
    require(CHECK, expect_exit(host, 3).with_context(|| format!("a start without {name}")));
    host.stop(Signal::KILL);
    fs::rename(&aside, &path).with_context(|| format!("cannot put back {}", path.display()))?;
    host.start();
    Ok(format!("{name}, for one start,"))
}

/// The node stops, and says whether a restart is enough.
fn log_while_running(cluster: &mut Cluster, at: usize, operator: &Mutex<Operator>) -> Result<String> {
    let host = &mut cluster.hosts[at];
    let logged = host.node.stderr().len();
    let count = host.node.while_frozen(|| delete_all(&host.node.dir.join("core-0"), &["seg"]))?;
    require(CHECK, expect_exit(host, 1).context("its log was deleted"));
    let log = host.node.stderr().split_off(logged);
    if log
        .split_whitespace()
        .filter(|word| word.is_ascii())
        .collect::<String>()
        .contains("thenrestartthisnode")
    {
        host.start();
        return Ok(format!("{count} segments, which it put back,"));
    }
    host.stop(Signal::KILL);
    let _operator = lock(operator);
    let new = cluster.join(cluster.hosts[at].region)?;
    replace_node(cluster, at, new);
    Ok(format!("{count} segments, for good,"))
}

fn expect_exit(host: &mut Host, code: i32) -> Result<()> {
    let status = host.wait_end()?;
    ensure!(
        status.code() == Some(code),
        "node {} ended with {status}, not {code}:\n{}",
        host.node.id,
        host.log_tail()
    );
    Ok(())
}

/// Returns how many files with these extensions it has deleted. Freeze a running node, or this could delete what it has put back.
fn delete_all(directory: &Path, extensions: &[&str]) -> Result<usize> {
    Ok(files_in(directory, extensions)?.iter().filter(|path| fs::remove_file(path).is_ok()).count())
}

pub(super) fn files_in(directory: &Path, extensions: &[&str]) -> Result<Vec<PathBuf>> {
    let entries = directory.read_dir().with_context(|| format!("cannot list {}", directory.display()))?;
    let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    paths.retain(|path| {
        path.extension().is_some_and(|found| extensions.iter().any(|wanted| found == *wanted))
    });
    Ok(paths)
}
