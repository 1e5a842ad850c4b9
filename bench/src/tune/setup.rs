//! The directory and the first results of a tuning.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Result, ensure};

use super::file::NodeToml;
use crate::cli::{RunArgs, TuneArgs};
use crate::directory::DataDir;
use crate::results::Results;
use crate::run::{self, target};

pub(super) fn prepare(
    arguments: &TuneArgs,
    baseline: &RunArgs,
    file: Option<&NodeToml>,
) -> Result<(DataDir, Results)> {
    let given = arguments.output.data.dir.as_deref();
    let directory = DataDir::prepare(given)?;
    if let Some(data) =
        file.and_then(NodeToml::data_directory).filter(|_| given.is_none() && !baseline.cluster.has_hosts)
    {
        ensure!(
            device(&data) == device(directory.path()),
            "{} is on another file system: name an empty directory there with --dir",
            data.display()
        );
    }
    let warnings = target::validate(baseline)?;
    let mut results = run::describe_machines("tune", baseline, Some(&directory))?;
    warnings.into_iter().for_each(|warning| results.warn(warning));
    Ok((directory, results))
}

fn device(path: &Path) -> Option<u64> {
    path.ancestors().find_map(|path| path.metadata().ok()).map(|metadata| metadata.dev())
}
