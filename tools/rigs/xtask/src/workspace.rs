//! The crates of a workspace, from `cargo metadata`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::json::{list, text};

/// A cargo workspace. The paths of its packages and targets are relative to its root.
pub struct Workspace {
    /// The folder of the workspace's manifest.
    pub root: PathBuf,
    pub(crate) target_dir: PathBuf,
    pub(crate) packages: Vec<Package>,
}

pub(crate) struct Package {
    pub(crate) name: String,
    pub(crate) folder: PathBuf,
    pub(crate) published: bool,
    pub(crate) targets: Vec<Target>,
    /// Normal and build dependencies, each with the features that it asks for.
    pub(crate) dependencies: Vec<(String, Vec<String>)>,
    pub(crate) features: BTreeMap<String, Vec<String>>,
}

pub(crate) struct Target {
    pub(crate) name: String,
    /// Cargo's word for it: `lib`, `bin`, `test` and so on.
    pub(crate) kind: String,
    pub(crate) file: PathBuf,
}

impl Workspace {
    /// Reads the workspace that `folder` is part of. This compiles and downloads nothing.
    pub fn containing(folder: &Path) -> Result<Self> {
        let output = cargo(folder)
            .args(["metadata", "--format-version=1", "--no-deps", "--offline"])
            .output()
            .with_context(|| format!("cannot run cargo in {}", folder.display()))?;
        ensure!(output.status.success(), "cargo metadata: {}", String::from_utf8_lossy(&output.stderr));
        let metadata: Value = serde_json::from_slice(&output.stdout)?;
        let root = PathBuf::from(text(&metadata["workspace_root"]));
        let packages = list(&metadata["packages"]).iter().map(|json| Package::new(json, &root)).collect();
        Ok(Self { root, target_dir: text(&metadata["target_directory"]).into(), packages })
    }
}

impl Package {
    fn new(json: &Value, root: &Path) -> Self {
        let strings = |value: &Value| list(value).iter().map(|entry| text(entry).to_owned()).collect();
        let relative = |value: &Value| {
            let path = Path::new(text(value));
            path.strip_prefix(root).unwrap_or(path).to_owned()
        };
        let targets = list(&json["targets"]).iter().map(|target| Target {
            name: text(&target["name"]).replace('-', "_"),
            kind: text(&target["kind"][0]).to_owned(),
            file: relative(&target["src_path"]),
        });
        let dependencies = list(&json["dependencies"])
            .iter()
            .filter(|dependency| dependency["kind"] != "dev")
            .map(|dependency| (text(&dependency["name"]).to_owned(), strings(&dependency["features"])));
        let features = json["features"].as_object().into_iter().flatten();
        let mut folder = relative(&json["manifest_path"]);
        folder.pop();
        Self {
            name: text(&json["name"]).to_owned(),
            folder,
            published: !json["publish"].as_array().is_some_and(Vec::is_empty),
            targets: targets.collect(),
            dependencies: dependencies.collect(),
            features: features.map(|(name, enabled)| (name.clone(), strings(enabled))).collect(),
        }
    }
}

pub(crate) fn cargo(folder: &Path) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(folder);
    // `cargo run` sets these for xtask. ring's build script watches them, and would run again.
    for (name, _) in std::env::vars_os() {
        if name
            .to_str()
            .is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_"))
        {
            command.env_remove(name);
        }
    }
    command
}
