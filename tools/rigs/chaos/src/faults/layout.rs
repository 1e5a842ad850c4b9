//! Starts that move a node's files: with other cores, with other drives, or from another folder.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;

use super::aside::delete_files;
use crate::cluster::{Cluster, DRIVES, Host};
use crate::report::sleep_ms;
use crate::sandbox::run_command;

/// A start that is killed is followed by one with the same settings, or with yet others.
pub(super) fn change(cluster: &mut Cluster, choose: fn(&mut Host)) -> Result<String> {
    // A node with damage keeps its cores.
    cluster.wait_for_repairs();
    delete_files(cluster)?;
    let (at, kills) = (cluster.any(), cluster.rng.u32(..3));
    for start in 0..=kills {
        let signal = if start == 0 && cluster.chance(50) { Signal::TERM } else { Signal::KILL };
        cluster.hosts[at].stop(signal);
        if start == 0 || cluster.chance(30) {
            choose(&mut cluster.hosts[at]);
            cluster.configure(at)?;
        }
        cluster.hosts[at].start();
        sleep_ms(cluster.one_of(&[20, 50, 100, 200, 500]));
    }
    cluster.wait_for_repairs();
    let Host { node, cores, drives, .. } = &cluster.hosts[at];
    Ok(format!("{} has {cores} cores and {drives:?}, after {kills} killed starts", node.id))
}

/// The copy reaches no other node, as in the rehearsal of an upgrade. It may be refused, but must leave the original alone.
pub(super) fn copy_folder(cluster: &mut Cluster) -> Result<String> {
    let at = cluster.any();
    let folder = cluster.hosts[at].node.dir.parent().context("a data directory is in a folder")?.to_owned();
    if cluster.hosts[at].drives.is_none() {
        cluster.hosts[at].stop(Signal::TERM);
        cluster.hosts[at].change_drives();
        start_in(cluster, at, &folder)?;
        cluster.wait_for_repairs();
    }
    let signal = cluster.one_of(&[Signal::TERM, Signal::KILL]);
    cluster.hosts[at].stop(signal);
    let (id, copy, before) =
        (cluster.hosts[at].node.id, cluster.sandbox.data().join("copy"), files(&folder)?);
    run_command(Command::new("cp").arg("-a").arg(&folder).arg(&copy), "")?;
    cluster.isolate(&[at])?;
    start_in(cluster, at, &copy)?;
    let end = cluster.wait_for_start(at)?;
    ensure!(end.is_none_or(|end| end.code() == Some(3)), "a copy of node {id} ended with {end:?}");
    sleep_ms(cluster.rng.u64(..1500));
    cluster.hosts[at].stop(Signal::KILL);
    fs::remove_dir_all(&copy)?;
    cluster.heal()?;
    let after = files(&folder)?;
    if let Some(file) = before.lines().find(|file| !after.lines().any(|it| it == *file)) {
        bail!("the start of a copy of node {id} has deleted {file}");
    }
    let is_renamed = cluster.chance(50);
    let next =
        if is_renamed { folder.with_extension(cluster.rng.u32(..).to_string()) } else { folder.clone() };
    fs::rename(&folder, &next)?;
    start_in(cluster, at, &next)?;
    cluster.wait_for_repairs();
    let fate = if end.is_some() { "was refused" } else { "ran" };
    Ok(format!("a copy of {id} {fate}{}", if is_renamed { ", and the original was renamed" } else { "" }))
}

fn start_in(cluster: &mut Cluster, at: usize, folder: &Path) -> Result<()> {
    cluster.hosts[at].node.dir = folder.join(DRIVES[0]);
    cluster.configure(at)?;
    cluster.hosts[at].start();
    Ok(())
}

fn files(folder: &Path) -> Result<String> {
    run_command(Command::new("find").arg(folder).args(["-type", "f"]), "")
}
