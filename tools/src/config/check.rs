//! Collects the problems of a node's file. Each table adds its own checks to [`Check`].

use std::ops::{Deref, DerefMut, Range};
use std::path::Path;

use logdrive_config::Problem;

/// The machine that a file is checked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Machine {
    /// The node runs here, so its CPUs are checked, and the names under `[listen]` are looked up.
    This,
    /// The node may run elsewhere, and nothing will bind its addresses.
    Any,
}

/// Whether a node was created in a data directory.
pub(super) fn has_data(dir: &Path) -> bool {
    dir.join("identity").exists()
}

/// A validation in progress, with what it knows about the node.
pub(super) struct Check<'a> {
    pub(super) file: logdrive_config::Check<'a>,
    /// A node has run in the data directory.
    pub(super) has_data: bool,
    pub(super) machine: Machine,
}

impl Check<'_> {
    /// Records a mistake that earlier releases accepted. A node with existing data must still start, so it only gets a warning.
    pub(super) fn refuse_new_node(&mut self, span: Range<usize>, reason: impl Into<String>) -> &mut Problem {
        if self.has_data { self.warn(span, reason) } else { self.refuse(span, reason) }
    }
}

impl<'a> Deref for Check<'a> {
    type Target = logdrive_config::Check<'a>;

    fn deref(&self) -> &Self::Target {
        &self.file
    }
}

impl DerefMut for Check<'_> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.file
    }
}
