//! Lists the public API from rustdoc's JSON, and checks that today's has every line of the releases.
//!
//! Only paths and signatures count. An item may move to another module or crate behind a re-export, or become
//! `#[doc(hidden)]`, and its lines stay the same. `cargo-semver-checks` reports both as breaks.
//!
//! The listing omits blanket implementations, and the members of types that have no public path. It cannot tell two of
//! our types with the same name apart in a signature.

mod docs;
mod facts;
mod listing;
mod signature;

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use self::docs::{Docs, Paths};
use self::listing::{Exceptions, Listing};
use crate::workspace::{Workspace, cargo};

/// Tells `xtask` that cargo runs it in place of rustdoc, and holds the real rustdoc.
const REAL_RUSTDOC: &str = "XTASK_REAL_RUSTDOC";
const RUSTDOC_FLAGS: &str =
    "-Zunstable-options --output-format=json --document-hidden-items --cap-lints=allow";
const EXCEPTIONS: &str = "exceptions.txt";

/// The public API of the published libraries of a workspace.
pub struct Api {
    docs: Docs,
    paths: Paths,
}

impl Api {
    /// Runs rustdoc through the program `xtask`. Dependencies are shared with `cargo doc --workspace`.
    pub fn build(workspace: &Workspace, xtask: &Path) -> Result<Self> {
        let status = cargo(&workspace.root)
            .args(["doc", "--quiet", "--no-deps", "--workspace", "--lib", "--locked"])
            .env(REAL_RUSTDOC, std::env::var_os("RUSTDOC").unwrap_or_else(|| "rustdoc".into()))
            .env("RUSTDOC", xtask)
            .env("RUSTDOCFLAGS", RUSTDOC_FLAGS)
            .status()?;
        ensure!(status.success(), "cargo doc failed in {}", workspace.root.display());
        let packages = workspace.packages.iter().filter(|package| package.published);
        let libraries = packages.flat_map(|package| &package.targets).filter(|target| target.kind == "lib");
        let docs =
            Docs::read(&workspace.target_dir.join("doc"), libraries.map(|target| target.name.as_str()))?;
        Ok(Self { paths: docs.public_paths(), docs })
    }

    /// The listing to commit for a release. It has a hidden item only if its path begins with one of `kept`.
    pub fn listing(&self, kept: &[&str]) -> String {
        facts::of_release(&self.docs, &self.paths, kept).to_string()
    }

    /// Compares the API with each `RELEASE.api` in `folder`, and returns what broke.
    pub fn check(&self, folder: &Path) -> Result<Vec<String>> {
        let read = |file: &Path| {
            std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))
        };
        let mut releases = BTreeMap::new();
        for entry in folder.read_dir().with_context(|| format!("cannot list {}", folder.display()))? {
            let file = entry?.path();
            if let Some(release) = file.file_name().and_then(|name| name.to_str()?.strip_suffix(".api")) {
                releases.insert(release.to_owned(), Listing::parse(&read(&file)?));
            }
        }
        ensure!(!releases.is_empty(), "{} has no listing of a release", folder.display());
        let exceptions = read(&folder.join(EXCEPTIONS))?;
        let mut exceptions = Exceptions::parse(&exceptions).context(EXCEPTIONS)?;
        let mut problems = Vec::new();
        for (release, released) in &releases {
            let today = facts::to_compare(&self.docs, &self.paths, released);
            let missing = released.missing_from(&today, |line| exceptions.excuse(release, line));
            if !missing.is_empty() {
                problems.push(format!(
                    "These lines of release {release} are gone (-), or have changed (+):\n{missing}Keep a re-export or \
                     the old signature. If no program can notice, add an exception to {}.",
                    folder.join(EXCEPTIONS).display()
                ));
            }
        }
        problems.extend(
            exceptions.unused().map(|line| format!("{EXCEPTIONS}: `{line}` excuses nothing. Remove it.")),
        );
        Ok(problems)
    }

    /// How many items each crate defines, counting methods and associated items but not fields and variants, and how many
    /// its front page lists. An item is documented if any of its paths is.
    pub fn summary(&self) -> String {
        let mut counts: BTreeMap<&str, [usize; 3]> = BTreeMap::new();
        for (&item, paths) in &self.paths {
            let hidden = paths.iter().all(|path| path.hidden);
            let count = counts.entry(self.docs.crate_name(item)).or_default();
            count[usize::from(hidden)] += 1;
            for (owner, member) in self.docs.associated_items(item) {
                count[usize::from(hidden || self.docs.is_hidden(owner) || self.docs.is_hidden(member))] += 1;
            }
            let documented =
                paths.iter().filter(|path| !path.hidden).filter_map(|path| path.text.split_once("::"));
            for (name, _) in documented.filter(|(_, rest)| !rest.contains("::")) {
                counts.entry(name).or_default()[2] += 1;
            }
        }
        let [documented, hidden] = [0, 1].map(|kind| counts.values().map(|count| count[kind]).sum::<usize>());
        let line = |(name, [documented, hidden, front]): (_, [usize; 3])| {
            format!("{name}: {documented} documented items, {hidden} hidden, {front} on its front page\n")
        };
        String::from_iter(counts.into_iter().map(line))
            + &format!("in all: {documented} documented items, {hidden} hidden\n")
    }
}

/// Replaces this process with rustdoc if [`Api::build`] had cargo start it.
///
/// JSON output needs `RUSTC_BOOTSTRAP`. If cargo saw that variable, it would rebuild many dependencies.
pub fn become_rustdoc_if_asked() -> Result<()> {
    let Some(rustdoc) = std::env::var_os(REAL_RUSTDOC) else { return Ok(()) };
    let error = Command::new(rustdoc).args(std::env::args_os().skip(1)).env("RUSTC_BOOTSTRAP", "1").exec();
    Err(error).context("cannot run rustdoc")
}
