//! `cargo xtask`: see [`USAGE`].

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Result, bail};
use logdrive_xtask::workspace::Workspace;
use logdrive_xtask::{api, rules, tidy};

const USAGE: &str = "\
usage: cargo xtask tidy           check layers, import cycles, manifests and files
       cargo xtask tidy DIR       show the cycles in a folder, and the imports between its parts
       cargo xtask api            count the documented items, and check that the released API is still there
       cargo xtask api CHECKOUT [PATH...]
                                  list the documented API of a checkout, and its hidden items whose paths begin so";

fn main() -> ExitCode {
    match run() {
        Ok(problems) if problems.is_empty() => return ExitCode::SUCCESS,
        Ok(problems) => eprintln!("{}", problems.join("\n\n")),
        Err(error) => eprintln!("xtask: {error:#}"),
    }
    ExitCode::FAILURE
}

/// Returns the problems that a check found.
fn run() -> Result<Vec<String>> {
    api::become_rustdoc_if_asked()?;
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let here = || Workspace::containing(Path::new("."));
    let xtask = std::env::current_exe()?;
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["-h" | "--help"] | [_, "-h" | "--help"] => println!("{USAGE}"),
        ["tidy"] => return tidy::check(&here()?, &rules::RULES),
        ["tidy", folder] => print!("{}", tidy::describe(&here()?, Path::new(folder))?),
        ["api"] => {
            let workspace = here()?;
            let today = api::Api::build(&workspace, &xtask)?;
            print!("{}", today.summary());
            return today.check(&workspace.root.join("tools/rigs/xtask/api"));
        }
        ["api", checkout, ref kept @ ..] => {
            let api = api::Api::build(&Workspace::containing(Path::new(checkout))?, &xtask)?;
            eprint!("{}", api.summary());
            print!("{}", api.listing(kept));
        }
        _ => bail!("unknown command\n{USAGE}"),
    }
    Ok(Vec::new())
}
