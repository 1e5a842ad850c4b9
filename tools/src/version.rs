//! What identifies this build. Libraries get the commit at run time, so that a new commit does not rebuild them.

use logdrive::node::LEVEL_MAX;

/// The source commit, or "unknown".
pub(crate) const COMMIT: &str = env!("LOGDRIVE_BUILT_COMMIT");

/// What `--version` prints after the program's name. Scripts expect one line that begins with the version.
pub(crate) fn long() -> String {
    format!("{} (commit {COMMIT}, feature levels up to {LEVEL_MAX})", env!("CARGO_PKG_VERSION"))
}
