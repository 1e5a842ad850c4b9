//! Checks a workspace against its [`Rules`].
//!
//! A file *imports* an item when its code or a private `use` names that item. The import leads to the file that
//! defines the item, through any re-exports and globs. Comments, `#[cfg(test)]` code, `mod` declarations and pure
//! re-exports import nothing.
//!
//! The checker knows no types, so a method call is not an import. A `use` inside a function counts for
//! its whole module.

mod cycles;
mod graph;
mod imports;
mod layers;
mod modules;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use self::imports::Sources;
use self::modules::Modules;
use crate::rules::{RULES_FILE, Rules};
use crate::workspace::Workspace;

/// Returns one message for each broken rule.
pub fn check(workspace: &Workspace, rules: &Rules<'_>) -> Result<Vec<String>> {
    let sources = Sources::read(workspace)?;
    let mut files = Vec::new();
    find_rust_files(&workspace.root, Path::new(""), &mut files)?;
    files.sort();

    let mut problems = layers::check_crates(workspace, rules.crates);
    for (folder, table) in rules.layers {
        problems.extend(layers::check_folder(&sources, folder, table));
    }
    problems.extend(cycles::check(&sources, rules.cycles));
    for (feature, allowed) in rules.test_features {
        problems.extend(check_test_feature(workspace, feature, allowed));
    }
    problems.extend(check_links(&workspace.root, &files, rules.links));
    problems.extend(check_test_files(workspace, &files)?);
    Ok(problems)
}

/// Describes the cycles in `folder` and the imports between its sub-folders and files.
pub fn describe(workspace: &Workspace, folder: &Path) -> Result<String> {
    let absolute = folder.canonicalize().with_context(|| format!("cannot open {}", folder.display()))?;
    let relative = absolute.strip_prefix(workspace.root.canonicalize()?).ok().filter(|_| absolute.is_dir());
    let folder = relative
        .and_then(Path::to_str)
        .with_context(|| format!("{} is not a folder of this workspace", folder.display()))?;
    let sources = Sources::read(workspace)?;
    Ok(cycles::describe(&sources, folder) + &layers::describe(&sources, folder))
}

/// Only a dev-dependency or a feature of the same name may enable `feature`, so no chain leads to it by accident.
fn check_test_feature(workspace: &Workspace, feature: &str, allowed: &[&str]) -> Vec<String> {
    let enables = |list: &[String]| list.iter().any(|entry| entry.rsplit('/').next() == Some(feature));
    let mut problems = Vec::new();
    for package in workspace.packages.iter().filter(|package| !allowed.contains(&package.name.as_str())) {
        let dependencies = package.dependencies.iter().filter(|(_, list)| enables(list));
        let features = package.features.iter().filter(|(name, list)| *name != feature && enables(list));
        let culprits = dependencies
            .map(|(name, _)| format!("dependency on {name}"))
            .chain(features.map(|(name, _)| format!("feature `{name}`")));
        problems.extend(culprits.map(|culprit| {
            format!(
                "{}: the {culprit} enables `{feature}`, so users would get it. Enable it in [dev-dependencies].",
                package.folder.join("Cargo.toml").display()
            )
        }));
    }
    problems
}

fn check_links(root: &Path, files: &[PathBuf], known: &[&str]) -> Vec<String> {
    let links: Vec<&str> =
        files.iter().filter(|file| root.join(file).is_symlink()).filter_map(|file| file.to_str()).collect();
    let new = links.iter().filter(|link| !known.contains(link));
    let stale = known.iter().filter(|link| !links.contains(link));
    new.map(|link| {
        format!("{link} is a symbolic link. Move the shared code into a crate that both sides use.")
    })
    .chain(
        stale.map(|link| format!("{link} is not a symbolic link. Remove it from the links in {RULES_FILE}.")),
    )
    .collect()
}

/// Cargo silently ignores a file in `tests/` that no test program includes.
fn check_test_files(workspace: &Workspace, files: &[PathBuf]) -> Result<Vec<String>> {
    let mut problems = Vec::new();
    for package in &workspace.packages {
        let mut modules = Modules::new(&workspace.root, true);
        for target in package.targets.iter().filter(|target| target.kind == "test") {
            modules.add_crate(&target.file)?;
        }
        let folder = package.folder.join("tests");
        for file in files.iter().filter(|file| file.starts_with(&folder)) {
            if modules.all.iter().all(|module| module.file != *file) {
                problems.push(format!(
                    "{} is not part of a test program, so it never runs. Declare it with `mod` in {}, or in the \
                     module of its folder.",
                    file.display(),
                    folder.join("main.rs").display()
                ));
            }
        }
    }
    Ok(problems)
}

fn find_rust_files(root: &Path, folder: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    for entry in root.join(folder).read_dir().with_context(|| format!("cannot list {}", folder.display()))? {
        let entry = entry?;
        let path = folder.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            let hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
            let built = entry.path().join("CACHEDIR.TAG").exists() || path == Path::new("target");
            if !hidden && !built {
                find_rust_files(root, &path, files)?;
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    Ok(())
}
