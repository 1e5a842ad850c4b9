//! Runs every shell command of docs/operate/backup.md, as it stands.

use std::path::Path;
use std::process::Command;

use logdrive_testkit::temp_dir;
use logdrive_testkit_base::wait::retry;
use logdrive_testkit_processes::{Cluster, Shape, logdrive, program, text};
use redis::Commands;

use super::admin::{DONE, UNWELL};
use super::placement::done;
use super::restore::prepare_new;

const PAGE: &str = include_str!("../../../docs/operate/backup.md");

/// The commands under a heading.
fn commands(heading: &str) -> Vec<&'static str> {
    let section = PAGE.split("\n## ").find(|section| section.lines().next() == Some(heading)).unwrap();
    let blocks = section.split("```sh\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
    blocks.flat_map(str::lines).map(str::trim).filter(|line| !line.is_empty()).collect()
}

/// Runs them where the first node's configuration is. `serve` starts that node, and has to become ready.
fn follow(heading: &str, cluster: &mut Cluster, backups: &Path) {
    let node = &mut cluster.nodes[0];
    let paths = std::env::var_os("PATH").unwrap_or_default();
    let paths = program().parent().map(Path::to_owned).into_iter().chain(std::env::split_paths(&paths));
    let (paths, dir, address) =
        (std::env::join_paths(paths).unwrap(), node.dir.with_file_name(""), node.clients.clone());
    for line in commands(heading) {
        let shell = || {
            let mut shell = Command::new("sh");
            shell.arg("-c").arg(format!("exec {line}")).current_dir(&dir);
            shell.env("PATH", &paths).env("ADDR", &address).env("BACKUPS", backups);
            shell
        };
        if line.starts_with("logdrive serve ") {
            node.spawn_command(shell());
            node.wait_ready();
            continue;
        }
        // A node needs a moment to notice that others are gone, or to elect its leaders.
        let output = retry(line, || {
            let output = shell().output().unwrap();
            if output.status.code() == Some(UNWELL) { Err(format!("{output:?}")) } else { Ok(output) }
        });
        assert_eq!(
            output.status.code(),
            Some(DONE),
            "{line}: {}{}",
            text(&output.stdout),
            text(&output.stderr)
        );
    }
}

#[test]
#[ignore = "long"]
fn commands_of_the_page_run() {
    let sections =
        ["Backup", "Listing, verifying and pruning", "Restore", "Recovery", "Starting from copies"];
    let in_blocks =
        PAGE.split("```sh\n").skip(1).map(|rest| rest.split_once("```").unwrap().0.trim().lines().count());
    assert_eq!(
        sections.map(|heading| commands(heading).len()).iter().sum::<usize>(),
        in_blocks.sum::<usize>()
    );
    let assert_serves = |cluster: &Cluster| assert_eq!(cluster.client().get("key"), Ok("value".to_owned()));

    let (backups, shape) = (temp_dir(), Shape { groups: 4, ..Shape::default() });
    let mut old = Cluster::start(shape.clone());
    old.client().set::<_, _, ()>("key", "value").unwrap();
    follow(sections[0], &mut old, backups.path());
    follow(sections[1], &mut old, backups.path());
    let refused = logdrive(&["backup", old.nodes[0].dir.join("backups").to_str().unwrap()]);
    assert!(
        refused.status.code() == Some(2) && text(&refused.stderr).contains("data directory"),
        "{refused:?}"
    );

    done(&old, "group digest all");
    old.nodes.drain(1..).for_each(|mut node| node.kill());
    follow(sections[3], &mut old, backups.path());
    assert_serves(&old);

    // What a killed node leaves is a copy of one moment.
    old.nodes[0].kill();
    follow(sections[4], &mut old, backups.path());
    assert_serves(&old);
    drop(old);

    let mut new = prepare_new(Shape { nodes: 1, ..shape });
    follow(sections[2], &mut new, backups.path());
    assert_serves(&new);
}
