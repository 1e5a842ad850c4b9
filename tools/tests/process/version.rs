//! A binary and a running node say which build they are.

use logdrive::node::LEVEL_MAX;
use logdrive_testkit_base::wait::retry;
use logdrive_testkit_processes::{Shape, logdrive, text};

use super::doctor::{bootstrap, small};
use super::metrics::{prepare, scrape};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const COMMIT: &str = env!("LOGDRIVE_BUILT_COMMIT");

#[test]
fn long_version_appends_commit_and_feature_level() {
    assert_eq!(text(&logdrive(&["-V"]).stdout), format!("logdrive {VERSION}\n"));
    assert_eq!(
        text(&logdrive(&["--version"]).stdout),
        format!("logdrive {VERSION} (commit {COMMIT}, feature levels up to {LEVEL_MAX})\n")
    );
}

#[test]
fn info_and_metrics_show_commit_and_feature_level() {
    let (mut cluster, addresses) = prepare(Shape { nodes: 1, ..small("lan") });
    bootstrap(&mut cluster);
    cluster.wait_for_leaders();

    let mut client = cluster.nodes[0].connect().unwrap();
    let info = retry("INFO", || redis::cmd("INFO").arg("server").query::<String>(&mut client));
    for field in [
        format!("logdrive_version:{VERSION}"),
        format!("logdrive_commit:{COMMIT}"),
        format!("logdrive_feature_level:{LEVEL_MAX}"),
        format!("logdrive_feature_level_max:{LEVEL_MAX}"),
    ] {
        assert!(info.lines().any(|line| line == field), "{field} is not in {info}");
    }

    let series = scrape(&addresses[0], "");
    let identity = series.keys().find(|name| name.starts_with("node_info{")).unwrap();
    let labels = format!(r#"version="{VERSION}",commit="{COMMIT}",feature_level_max="{LEVEL_MAX}""#);
    assert!(identity.contains(&labels), "{identity}");
    assert_eq!(series["feature_level"], f64::from(LEVEL_MAX));
}

#[test]
fn changelog_and_kubernetes_manifest_name_this_version() {
    assert!(include_str!("../../../CHANGELOG.md").contains(&format!("| {VERSION} | {LEVEL_MAX} |")));
    let manifest = include_str!("../../packaging/kubernetes/logdrive.yaml");
    assert!(manifest.contains(&format!("image: logdrive:{VERSION}\n")));
}
