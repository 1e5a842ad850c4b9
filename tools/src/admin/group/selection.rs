//! The groups that a command names.

use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::groups::Groups;

use crate::admin::args::CommonArgs;
use crate::admin::cluster::ClusterClient;

/// The selected groups, validated against the cluster.
pub(super) fn selected_groups(
    groups: &Groups,
    cluster: &mut ClusterClient,
    common: &CommonArgs,
) -> Result<Vec<u64>, Failure> {
    let status = cluster.status(&common.addr).map_err(|error| {
        let help = "pass the client address of a running node with --addr";
        Failure::with_help(Exit::Unhealthy, format!("{}: {error}", common.addr), help)
    })?;
    let known = cluster.group_ids(&status);
    groups.among(&known).map_err(|group| {
        let what = match known.iter().copied().eq(1..=status.groups) {
            true => format!("there is no group {group}: the cluster has groups 1 to {}", status.groups),
            false => format!("there is no group {group}"),
        };
        Failure::with_help(Exit::Refused, what, "`logdrive group list` lists them")
    })
}
