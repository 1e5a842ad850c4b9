//! `logdrive snapshot`: read-only inspection of snapshot files. Complete files are immutable, so the node may be running.

mod inspect;
mod verify;

use std::io::ErrorKind;
use std::path::Path;

use logdrive::runtime::check_drives;
use logdrive::snapshot::offline::{Depth, Examined, Found, examine_all, find};
use logdrive_server::base::failure::{Exit, Failure};
use serde_json::{Value, json};

/// Subcommands of `snapshot`. All are read-only.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Show each file's group, generation, index, term, members and size. Reads only the headers.
    Inspect(Args),
    /// Check every byte of the files. Exits with 5 and reports the file and offset if anything is damaged.
    Verify(Args),
}

/// Arguments of both subcommands.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// A snapshot file, a directory of snapshots, or a node's data directory.
    path: std::path::PathBuf,
    /// Print JSON instead of text.
    #[arg(long)]
    json: bool,
}

/// Runs a subcommand.
pub(crate) fn run(command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::Inspect(args) => inspect::inspect(args),
        Command::Verify(args) => verify::verify(args),
    }
}

/// The files below a path.
fn files(path: &Path) -> Result<Found, Failure> {
    check_drives(path).map_err(|error| Failure::with_help(Exit::Directory, error.to_string(), ""))?;
    let found = find(path).map_err(|error| Failure::io(path.display(), &error))?;
    if found.files.is_empty() && found.half_written.is_empty() {
        let what = format!("{} holds no snapshots, and neither do its subdirectories", path.display());
        let help = "pass a snapshot file, a directory of snapshots, or a node's data directory";
        return Err(Failure::with_help(Exit::Directory, what, help));
    }
    Ok(found)
}

/// Examines the snapshots in a file. Returns none if the node has deleted it in the meantime.
fn examine_if_present(path: &Path, depth: Depth) -> Result<Vec<Examined>, Failure> {
    match examine_all(path, depth) {
        Ok(examined) => Ok(examined),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(Failure::io(path.display(), &error)),
    }
}

/// The JSON that both subcommands print for a file.
fn to_json(examined: &Examined) -> Value {
    let damage = |damage: &logdrive::snapshot::Damage| json!({ "offset": damage.offset, "what": damage.kind.to_string() });
    let members = examined.membership.as_ref().map(|membership| {
        json!({
            "voters": ids(membership.voters()),
            "outgoing": ids(membership.outgoing()),
            "learners": ids(membership.learners()),
            "learners_next": ids(membership.learners_next()),
        })
    });
    let header = examined.header.as_ref().map(|header| {
        json!({
            "id": format!("{:016x}", header.id.0),
            "group": header.group.0,
            "life": header.life,
            "index": header.index.0,
            "term": header.term.0,
            "membership_index": header.membership_index.0,
            "compression": header.compression,
            "content_bytes": header.content_bytes,
            "sessions_bytes": header.sessions_bytes,
            "chunks": header.chunks(),
            "chunk_bytes": header.chunk_bytes,
            "content_crc": header.content_crc,
        })
    });
    json!({
        "file": examined.path.display().to_string(),
        "bytes": examined.bytes,
        "header": header,
        "members": members,
        "sessions": examined.sessions,
        "damages": examined.damages.iter().map(damage).collect::<Value>(),
    })
}

fn ids(nodes: &[logdrive_shard::NodeId]) -> Vec<u32> {
    nodes.iter().map(|node| node.0).collect()
}

/// The half-written files, as JSON.
fn half_written(found: &Found) -> Value {
    found.half_written.iter().map(|path| path.display().to_string()).collect()
}
