//! `logdrive backup DIR`: takes a backup of a running cluster.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use logdrive::maintenance::{BackupError, BackupOptions, BackupProgress, BackupReport, backup};
use logdrive_server::base::backups::{self, Progress};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::os;
use logdrive_server::base::output::{self, count, listed, note};
use logdrive_server::base::units::{self, Bytes};
use serde_json::json;

use crate::admin::args::CommonArgs;
use crate::admin::transport::ClientPorts;

/// Arguments of `backup` without a subcommand.
#[derive(Debug, clap::Args)]
#[group(id = "take")]
pub(crate) struct Args {
    /// The backup directory. Only what it lacks is copied, so repeat the command after an interruption.
    #[arg(required = true)]
    dir: Option<PathBuf>,
    /// What follows a misspelled subcommand. clap would blame that.
    #[arg(hide = true, trailing_var_arg = true)]
    surplus: Vec<PathBuf>,
    /// Copy at most this much per second, from all nodes together. 0 means no limit.
    #[arg(long, value_name = "SIZE", default_value = "128MiB", value_parser = Bytes::parse)]
    rate: Bytes,
    /// Keep trying for this long while a group has no leader, or is in the middle of a split.
    #[arg(long, value_name = "SECONDS", default_value_t = 30, value_parser = units::seconds::<u64>)]
    wait: u64,
    /// Begin every group with its newest snapshot, instead of adding entries to the files of earlier backups.
    #[arg(long)]
    full: bool,
    /// If groups are still down after --wait, back up the others. The backup is marked as partial, and the command exits with 5.
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    common: CommonArgs,
}

/// Runs the command.
pub(crate) fn run(args: &Args) -> Result<Exit, Failure> {
    let dir = args.dir.as_ref().expect("the directory is required without a subcommand");
    if let Some(meant) = misspelled_subcommand(dir) {
        let name = dir.display();
        let help = format!(
            "did you mean `logdrive backup {meant} DIR`? For a new directory of that name, write ./{name}"
        );
        return Err(Failure::with_help(
            Exit::Refused,
            format!("`{name}` is neither a subcommand nor a directory"),
            help,
        ));
    }
    if let Some(surplus) = args.surplus.first() {
        let what = format!("`{}` is no subcommand, so `{}` is unexpected", dir.display(), surplus.display());
        let help = "write `logdrive backup DIR`, or `logdrive backup list|verify|prune DIR`";
        return Err(Failure::with_help(Exit::Refused, what, help));
    }
    if let Some(data) = data_directory_around(dir) {
        let what = format!(
            "{} is a node's data directory, and would take the backup with it if it is lost",
            data.display()
        );
        return Err(Failure::with_help(
            Exit::Refused,
            what,
            "choose a directory outside it, on another disk",
        ));
    }
    let mut options = BackupOptions::default();
    options.bytes_per_s = args.rate.0;
    options.patience = Duration::from_secs(args.wait);
    (options.is_full, options.allows_partial) = (args.full, args.partial);
    let mut transport = ClientPorts::open(&args.common)?;
    let (began, mut progress) = (os::now(), Progress::start());
    let mut show = |&BackupProgress { groups, groups_copied, bytes_copied, setback, .. }: &BackupProgress| {
        match setback {
            Some(setback) => progress.say(format_args!("waiting: {setback}")),
            None => progress
                .say(format_args!("copied {groups_copied} of {groups} groups ({})", Bytes(bytes_copied))),
        }
        ControlFlow::Continue(())
    };
    match backup(&mut transport, dir, &options, &mut show) {
        Ok(report) => {
            print(&report, os::now().duration_since(began), args.common.json)?;
            Ok(if report.info.lacks.is_some() { Exit::Unhealthy } else { Exit::Done })
        }
        Err(error) => {
            if let (BackupError::Incomplete { missing, .. }, true) = (&error, args.common.json) {
                let groups = missing
                    .iter()
                    .map(|one| json!({ "group": one.group.0, "why": one.obstacle.to_string() }));
                output::print(&output::to_json(&json!({ "missing": groups.collect::<Vec<_>>() }))?)?;
            }
            Err(failure(error))
        }
    }
}

/// The subcommand that is at most two typing errors away from a bare name, unless that name exists.
fn misspelled_subcommand(dir: &Path) -> Option<&'static str> {
    let name = dir.to_str().filter(|name| !name.contains('/') && !dir.exists())?;
    let is_close = |word: &&str| strsim::osa_distance(name, word) <= word.len() / 3;
    ["list", "verify", "prune"].into_iter().find(is_close)
}

fn data_directory_around(dir: &Path) -> Option<PathBuf> {
    let existing = std::path::absolute(dir).ok()?.ancestors().find_map(|dir| dir.canonicalize().ok())?;
    let is_data = |dir: &&Path| dir.join("identity").is_file() && dir.join("placement").is_file();
    existing.ancestors().find(is_data).map(Path::to_owned)
}

fn print(report: &BackupReport, time: Duration, as_json: bool) -> Result<(), Failure> {
    let silent: Vec<u32> = report.silent_nodes.iter().map(|node| node.0).collect();
    let pause_ms = report.longest_pause.as_micros() as f64 / 1000.0;
    if as_json {
        let mut all = backups::to_json(&report.info);
        all["bytes_copied"] = json!(report.bytes_copied);
        all["seconds"] = json!(time.as_secs_f64());
        all["pauses"] = json!(report.pauses);
        all["longest_pause_ms"] = json!(pause_ms);
        all["silent_nodes"] = json!(silent);
        return output::print(&output::to_json(&all)?);
    }
    if let Some(lacks) = &report.info.lacks {
        note(format_args!("the backup lacks {}", output::printable(lacks)));
    } else if !silent.is_empty() {
        let noun = if silent.len() == 1 { "node" } else { "nodes" };
        note(format_args!("{noun} {} did not answer; the other nodes had every group", listed(&silent)));
    }
    output::print(&format!(
        "backup {} is {}: {}, {}; copied {} in {:.1} s; writes paused for {pause_ms:.1} ms\n",
        report.info.number,
        if report.info.lacks.is_some() { "PARTIAL" } else { "complete" },
        count(report.info.groups, "group"),
        Bytes(report.info.bytes),
        Bytes(report.bytes_copied),
        time.as_secs_f64(),
    ))
}

fn failure(error: BackupError) -> Failure {
    let (exit, help) = match error {
        BackupError::Archive(error) => return backups::failure(error),
        BackupError::Incomplete { .. } | BackupError::TooFewNodes { .. } => (
            Exit::Unhealthy,
            "`logdrive doctor` shows what is wrong. Then repeat this command: it keeps what it has copied. `logdrive node remove` drops a silent node that was retired. --partial backs up the groups that are up",
        ),
        BackupError::TooSlow { .. } => (Exit::Failed, "repeat this command with a higher --rate"),
        _ => (Exit::Failed, ""),
    };
    Failure::with_help(exit, error.to_string(), help)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misspelled_subcommand_is_not_taken_for_a_directory() {
        let meant =
            ["verfy", "lsit", "prun", "./verfy", "backups"].map(|name| misspelled_subcommand(name.as_ref()));
        assert_eq!(meant, [Some("verify"), Some("list"), Some("prune"), None, None]);
    }
}
