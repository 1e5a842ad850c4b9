//! `logdrive completions` and `logdrive man`, made from the definition of the command line.

use std::path::PathBuf;

use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::print;

/// Arguments of `completions`.
#[derive(Debug, clap::Args)]
pub(crate) struct CompletionsArgs {
    /// The shell to complete for.
    shell: clap_complete::Shell,
}

/// Arguments of `man`.
#[derive(Debug, clap::Args)]
pub(crate) struct ManArgs {
    /// The output directory, such as /usr/local/share/man/man1.
    dir: PathBuf,
}

pub(crate) fn completions(args: &CompletionsArgs, mut command: clap::Command) -> Result<Exit, Failure> {
    // The generator panics if a write fails.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "logdrive", &mut script);
    print(&String::from_utf8_lossy(&script))?;
    Ok(Exit::Done)
}

pub(crate) fn man(args: &ManArgs, command: clap::Command) -> Result<Exit, Failure> {
    let written =
        std::fs::create_dir_all(&args.dir).and_then(|()| clap_mangen::generate_to(command, &args.dir));
    written.map_err(|error| Failure::io(args.dir.display(), &error))?;
    Ok(Exit::Done)
}
