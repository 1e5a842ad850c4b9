//! `logdrive backup list`, `verify` and `prune`: the commands on a backup directory that need no cluster.

use std::num::NonZeroUsize;
use std::path::PathBuf;

use logdrive::maintenance::archive::{self, ArchiveError, BackupInfo, BadFile, Completeness, PruneOptions};
use logdrive_server::base::backups::{self, Progress};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::{self, count, listed};
use logdrive_server::base::units::Bytes;
use serde_json::{Value, json};

/// Subcommands of `backup`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Show the backups in a directory. Reads only their manifests.
    List(Args),
    /// Check every byte of the backups. Exits with 5 and names each bad file and the backups that need it.
    Verify {
        #[command(flatten)]
        args: Args,
        /// Check only the backup with this number.
        #[arg(long, value_name = "NUMBER")]
        backup: Option<u64>,
    },
    /// Remove old backups, and the files that only they need. First verifies the backups that it keeps.
    Prune {
        #[command(flatten)]
        args: Args,
        /// Keep the newest N backups of each cluster. Partial ones displace no complete one, and the last before a recovery stays.
        #[arg(long, value_name = "N", required_unless_present_any = ["drop", "leftovers"])]
        keep: Option<NonZeroUsize>,
        /// Remove the backups with these numbers, even damaged ones and those that --keep spares.
        #[arg(long, value_name = "NUMBER,...", value_delimiter = ',')]
        drop: Vec<u64>,
        /// Also remove what an interrupted backup has copied.
        #[arg(long)]
        leftovers: bool,
    },
}

/// Arguments of all subcommands.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The backup directory.
    dir: PathBuf,
    /// Print JSON instead of text.
    #[arg(long)]
    json: bool,
}

/// Runs a subcommand.
pub(crate) fn run(command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::List(args) => list(args),
        Command::Verify { args, backup } => verify(args, *backup),
        Command::Prune { args, keep, drop, leftovers } => {
            let mut options = PruneOptions::default();
            (options.keep, options.drop, options.removes_leftovers) = (*keep, drop.clone(), *leftovers);
            prune(args, &options)
        }
    }
}

fn list(args: &Args) -> Result<Exit, Failure> {
    let listing = archive::list(&args.dir).map_err(backups::failure)?;
    let (found, bad_files) = (&listing.backups, &listing.bad_files);
    if args.json {
        print_json(&json!({ "backups": backups_json(found), "bad_files": bad_files_json(bad_files) }))?;
    } else if found.is_empty() && bad_files.is_empty() {
        output::print(&format!("{} has no complete backup\n", args.dir.display()))?;
    } else {
        output::print(&(table(found) + &describe_lacks(found) + &describe_bad_files(bad_files)))?;
    }
    Ok(exit_for(bad_files))
}

fn verify(args: &Args, number: Option<u64>) -> Result<Exit, Failure> {
    let mut progress = Progress::start();
    let verified =
        archive::verify(&args.dir, number, &mut |done, total| progress.show("verified", done, total));
    let verified = verified.map_err(backups::failure)?;
    let bad_files = &verified.bad_files;
    let mut spoiled: Vec<u64> = bad_files.iter().flat_map(|bad| bad.spoils.iter().copied()).collect();
    spoiled.sort_unstable();
    spoiled.dedup();
    if args.json {
        print_json(&json!({
            "sound": bad_files.is_empty(),
            "intact": backups_json(&verified.intact),
            "spoiled": spoiled,
            "bad_files": bad_files_json(bad_files),
            "files": verified.files,
            "bytes": verified.bytes,
        }))?;
    } else {
        output::print(&format!(
            "{}{}checked {} ({}): {} intact, {} damaged\n",
            describe_lacks(&verified.intact),
            describe_bad_files(bad_files),
            count(verified.files, "file"),
            Bytes(verified.bytes),
            count(verified.intact.len() as u64, "backup"),
            spoiled.len(),
        ))?;
    }
    Ok(exit_for(bad_files))
}

fn prune(args: &Args, options: &PruneOptions) -> Result<Exit, Failure> {
    let mut progress = Progress::start();
    let pruned =
        archive::prune_with(&args.dir, options, &mut |done, total| progress.show("verified", done, total));
    let pruned = pruned.map_err(|error| match error {
        ArchiveError::BadFile { .. } => Failure::with_help(
            Exit::Unhealthy,
            error.to_string(),
            "nothing was removed. Take a new backup, and pass those that `logdrive backup verify` reports to --drop",
        ),
        ArchiveError::NoSuchBackup { .. } => Failure::with_help(Exit::Refused, error.to_string(), "nothing was removed"),
        error => backups::failure(error),
    })?;
    if args.json {
        let (kept, removed) = (backups_json(&pruned.kept), backups_json(&pruned.removed));
        print_json(
            &json!({ "kept": kept, "removed": removed, "files": pruned.files, "bytes": pruned.bytes }),
        )?;
    } else {
        output::print(&format!(
            "removed {} and {} ({}); kept {}\n",
            count(pruned.removed.len() as u64, "backup"),
            count(pruned.files, "file"),
            Bytes(pruned.bytes),
            count(pruned.kept.len() as u64, "backup"),
        ))?;
    }
    Ok(Exit::Done)
}

fn exit_for(bad_files: &[BadFile]) -> Exit {
    if bad_files.is_empty() { Exit::Done } else { Exit::Unhealthy }
}

fn table(found: &[BackupInfo]) -> String {
    let row = |backup: &BackupInfo| {
        let (time, size) = (backups::utc(backup.unix_ms), Bytes(backup.bytes).to_string());
        let is_namesake =
            |other: &BackupInfo| other.cluster == backup.cluster && other.history != backup.history;
        let cluster = match found.iter().any(is_namesake) {
            true => format!("{} (history {:x})", backup.cluster, backup.history),
            false => backup.cluster.to_string(),
        };
        let complete = match backup.completeness {
            Completeness::Keys => "yes, by keys",
            Completeness::Partial => "PARTIAL",
            _ => "yes, by lineage",
        };
        let recovery = backup.recoveries.last().map_or_else(|| "-".to_owned(), |id| format!("{id:x}"));
        let recovery = recovery + if backup.is_left_out { ", LEFT OUT by a later one" } else { "" };
        vec![
            backup.number.to_string(),
            time,
            cluster,
            backup.groups.to_string(),
            size,
            complete.to_owned(),
            recovery,
        ]
    };
    let head = ["backup", "taken", "cluster", "groups", "size", "complete", "after recovery"]
        .map(str::to_owned)
        .to_vec();
    output::align(&std::iter::once(head).chain(found.iter().map(row)).collect::<Vec<_>>())
}

fn describe_lacks(found: &[BackupInfo]) -> String {
    let line = |backup: &BackupInfo| {
        Some(format!(
            "PARTIAL: backup {} lacks {}\n",
            backup.number,
            output::printable(backup.lacks.as_ref()?)
        ))
    };
    found.iter().filter_map(line).collect()
}

fn describe_bad_files(bad_files: &[BadFile]) -> String {
    let line = |BadFile { path, flaw, spoils, .. }: &BadFile| {
        let noun = if spoils.len() == 1 { "backup" } else { "backups" };
        format!("DAMAGED: {}: {flaw}; {noun} {} cannot be restored\n", path.display(), listed(spoils))
    };
    bad_files.iter().map(line).collect()
}

fn backups_json(found: &[BackupInfo]) -> Value {
    found.iter().map(backups::to_json).collect()
}

fn bad_files_json(bad_files: &[BadFile]) -> Value {
    let one = |BadFile { path, flaw, spoils, .. }: &BadFile| json!({ "file": path.display().to_string(), "what": flaw.to_string(), "spoils": spoils });
    bad_files.iter().map(one).collect()
}

fn print_json(value: &Value) -> Result<(), Failure> {
    output::print(&output::to_json(value)?)
}
