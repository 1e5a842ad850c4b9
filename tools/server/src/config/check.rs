//! Collects the problems of a node's file. Each table adds its own checks to [`Check`].

use std::ops::{Deref, DerefMut, Range};
use std::path::Path;

use logdrive_config::Problem;

use super::program::Program;

/// The machine that a file is checked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Machine {
    /// The node runs here, so its CPUs are checked, and the names under `[listen]` are looked up.
    This,
    /// As `This`, but `cores = "auto"` stands for the number that the data directory has.
    Keeping { cores: u16 },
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
    pub(super) program: &'a Program,
}

impl Check<'_> {
    /// Records a mistake that earlier releases accepted. A node with existing data must still start, so it only gets a warning.
    pub(super) fn refuse_new_node(&mut self, span: Range<usize>, reason: impl Into<String>) -> &mut Problem {
        if self.has_data { self.warn(span, reason) } else { self.refuse(span, reason) }
    }

    /// Checks a name or a path, in which any text is valid, for what a shell or a template should have removed. The value keeps its
    /// literal meaning, because a node's data may be in a directory of that name.
    pub(super) fn literal(&mut self, key: &str, span: Range<usize>, value: &str) {
        let is_stray = |c: char| c.is_whitespace() || matches!(c, '"' | '\'' | '“' | '”');
        let (mistake, help) = if has_variable(value) {
            (
                "a variable that is not expanded",
                "write ${env:NAME} or ${env:NAME:-default}, without nesting; ${node} works only under [security]",
            )
        } else if value.starts_with(is_stray) || value.ends_with(is_stray) || value.contains(char::is_control)
        {
            (
                "stray quotes or white space",
                "remove them, here or from the variable that the value comes from",
            )
        } else {
            return;
        };
        let data = if self.has_data && key == "directory" {
            ". First stop the node and move its data, which is under that name"
        } else {
            ""
        };
        self.refuse_new_node(span, format!("`{key}` is {value:?}, with {mistake}"))
            .set_help(format!("{help}{data}"));
    }
}

/// `$NAME`, `${NAME}`, `$(NAME)`, `%NAME%`, `{{ name }}`, or the brace that a nested reference leaves behind.
fn has_variable(value: &str) -> bool {
    let is_letter = |c: char| c.is_ascii_alphabetic() || c == '_';
    let is_name =
        |name: &str| name.starts_with(is_letter) && name.chars().all(|c| is_letter(c) || c.is_ascii_digit());
    value.split('$').skip(1).any(|rest| rest.starts_with(is_letter) || rest.starts_with(['{', '(']))
        || value.split_inclusive('%').skip(1).any(|part| part.strip_suffix('%').is_some_and(is_name))
        || value.contains("{{")
        || value.matches('}').count() > value.matches('{').count()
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
