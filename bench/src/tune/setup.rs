//! The directory and the first results of a tuning.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::file::NodeToml;
use super::subject::{Subject, real};
use crate::cli::{RunArgs, TuneArgs};
use crate::directory::DataDir;
use crate::results::Results;
use crate::run::{self, target};

pub(super) fn prepare(
    arguments: &TuneArgs,
    baseline: &RunArgs,
    subject: &Subject,
) -> Result<(DataDir, Results)> {
    let given = arguments.output.data.dir.as_deref();
    let directory = directory(given, subject.file.as_ref(), baseline.cluster.has_hosts)?;
    let warnings = target::validate(baseline)?;
    let mut results = run::describe_machines("tune", baseline, Some(&directory))?;
    warnings.into_iter().for_each(|warning| results.warn(warning));
    let data = subject.file.as_ref().and_then(NodeToml::data_directory).map(real);
    if let Some(data) =
        data.filter(|data| device(data) != device(directory.path()) && !baseline.cluster.has_hosts)
    {
        results.warn(format!(
            "--dir is not on the file system of {}, so another drive is measured",
            data.display()
        ));
    }
    Ok((directory, results))
}

/// Unless one is given, it is on the drive of the node's data directory.
fn directory(given: Option<&Path>, file: Option<&NodeToml>, has_hosts: bool) -> Result<DataDir> {
    let data = file.and_then(NodeToml::data_directory).map(real);
    if let Some(given) = given.map(real) {
        // It is emptied, and a node may have moved into the directory of an earlier benchmark.
        let drives = file.iter().map(|file| &file.config.directories);
        let drives = drives.flat_map(|all| all.logs.iter().chain(&all.snapshots).chain(&all.store));
        for used in drives.map(|drive| real(drive)).chain(data.clone()) {
            ensure!(
                !used.starts_with(&given) && (Some(&used) != data.as_ref() || !given.starts_with(&used)),
                "--dir overlaps {}, which belongs to the node: name a directory beside it",
                used.display()
            );
        }
    }
    let Some(data) = data.filter(|_| given.is_none() && !has_hosts) else { return DataDir::prepare(given) };
    let beside = data.ancestors().skip(1).find(|path| path.exists()).map(Path::to_owned);
    let parents = [Some(real(Path::new("."))), Some(real(&std::env::temp_dir())), beside];
    let mut fitting =
        parents.iter().flatten().filter(|it| device(it) == device(&data) && !it.starts_with(&data));
    fitting.find_map(|parent| DataDir::within(parent).ok()).with_context(|| {
        format!(
            "there is no place beside {}: name an empty directory on its file system with --dir",
            data.display()
        )
    })
}

fn device(path: &Path) -> Option<u64> {
    path.ancestors().find_map(|path| path.metadata().ok()).map(|metadata| metadata.dev())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_never_overlaps_the_nodes_data() {
        let top = tempfile::tempdir().unwrap();
        let path = |name: &str| top.path().join(name);
        drop(DataDir::prepare(Some(&path("old"))).unwrap());
        std::fs::create_dir(path("old/data")).unwrap();
        std::os::unix::fs::symlink(path("old"), path("link")).unwrap();
        std::fs::write(path("node.toml"), "directory = 'link/data'\nlog.directories = ['drive']").unwrap();
        let file = NodeToml::read(&path("node.toml")).unwrap();
        for name in ["old", "old/data", "link/data/new", "drive", "new/../old"] {
            let error = directory(Some(&path(name)), Some(&file), false).unwrap_err();
            assert!(error.to_string().contains("belongs to the node"), "{name}: {error}");
        }
        directory(Some(&path("drive/bench")), Some(&file), false).unwrap();
        assert_eq!(path("old/data").read_dir().unwrap().count(), 0);
    }
}
