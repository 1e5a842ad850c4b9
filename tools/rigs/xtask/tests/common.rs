//! Made-up workspaces.

use std::fs;
use std::path::Path;

use logdrive_xtask::workspace::Workspace;
use tempfile::TempDir;

/// Writes a workspace in which each top-level folder is a crate. A manifest in `files` omits its `[package]`.
pub(crate) fn workspace(files: &[(&str, &str)]) -> (TempDir, Workspace) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let write = |file: &str, content: &str| {
        let path = folder.path().join(file);
        fs::create_dir_all(path.parent().unwrap_or(Path::new("."))).expect("a folder");
        fs::write(path, content).expect("a file");
    };
    let mut members: Vec<&str> = files.iter().filter_map(|(file, _)| file.split('/').next()).collect();
    members.sort_unstable();
    members.dedup();
    for (file, content) in files {
        write(file, content);
    }
    for member in &members {
        let manifest = format!("{member}/Cargo.toml");
        let rest = files.iter().find(|(file, _)| *file == manifest).map_or("", |(_, content)| content);
        write(
            &manifest,
            &format!("[package]\nname = {member:?}\nversion = \"0.1.0\"\nedition = \"2024\"\n{rest}"),
        );
    }
    write("Cargo.toml", &format!("[workspace]\nresolver = \"3\"\nmembers = {members:?}"));
    let workspace = Workspace::containing(folder.path()).expect("a valid workspace");
    (folder, workspace)
}

/// Asserts that there is one problem for each of `expected`, which contains that text.
#[track_caller]
pub(crate) fn assert_problems(problems: &[String], expected: &[&str]) {
    assert_eq!(problems.len(), expected.len(), "{problems:#?}");
    for (problem, expected) in problems.iter().zip(expected) {
        assert!(problem.contains(expected), "`{expected}` is not in: {problem}");
    }
}
