//! The tidy test of this repository, and tests of the checks on made-up workspaces.

mod api;
mod architecture;
mod common;
mod tidy;

use std::path::Path;

use logdrive_xtask::rules::RULES;
use logdrive_xtask::workspace::Workspace;

#[test]
#[ignore = "long"]
fn repository_is_tidy() -> anyhow::Result<()> {
    let workspace = Workspace::containing(Path::new(env!("CARGO_MANIFEST_DIR")))?;
    let problems = logdrive_xtask::tidy::check(&workspace, &RULES)?;
    assert!(problems.is_empty(), "\n{}\n", problems.join("\n\n"));
    Ok(())
}
