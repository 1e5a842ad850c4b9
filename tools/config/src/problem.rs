//! Configuration errors and warnings, with their source locations.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use miette::{Diagnostic, LabeledSpan, NamedSource, Severity, SourceCode};

/// The text of a configuration file, shared by all problems found in it.
#[derive(Clone, Debug)]
pub struct Source {
    name: String,
    text: Arc<NamedSource<String>>,
}

impl Source {
    /// A file's name as the user gave it, and its text.
    pub fn new(name: &str, text: String) -> Source {
        let text = Arc::new(NamedSource::new(name, text).with_language("TOML"));
        Source { name: name.to_owned(), text }
    }

    /// The text.
    pub fn text(&self) -> &str {
        self.text.inner()
    }

    /// The file's name as the user gave it.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Line and column of a byte, both counted from 1; the column counts characters.
    pub fn place(&self, offset: usize) -> (usize, usize) {
        let mut end = offset.min(self.text().len());
        while !self.text().is_char_boundary(end) {
            end -= 1;
        }
        let before = &self.text()[..end];
        let line_start = before.rfind('\n').map_or(0, |at| at + 1);
        (before.matches('\n').count() + 1, before[line_start..].chars().count() + 1)
    }
}

/// An error or a warning in a configuration file.
#[derive(Debug)]
pub struct Problem {
    source: Source,
    span: Range<usize>,
    reason: String,
    help: String,
    severity: Severity,
}

impl Problem {
    /// An invalid value.
    pub fn error(source: &Source, span: Range<usize>, reason: impl Into<String>) -> Problem {
        Problem {
            source: source.clone(),
            span,
            reason: reason.into(),
            help: String::new(),
            severity: Severity::Error,
        }
    }

    /// A value that works but is probably a mistake.
    pub fn warning(source: &Source, span: Range<usize>, reason: impl Into<String>) -> Problem {
        Problem { severity: Severity::Warning, ..Problem::error(source, span, reason) }
    }

    /// An error from the TOML library, on one line.
    pub(crate) fn from_toml(source: &Source, error: &toml::de::Error) -> Problem {
        Problem::error(source, error.span().unwrap_or(0..0), error.message().trim().replace('\n', ", "))
    }

    /// Attaches advice on how to fix the problem.
    pub(crate) fn with_help(self, help: impl Into<String>) -> Problem {
        Problem { help: help.into(), ..self }
    }

    /// Attaches advice on how to fix the problem.
    pub fn set_help(&mut self, help: impl Into<String>) {
        self.help = help.into();
    }

    /// Whether it points at this part of the file.
    pub fn is_at(&self, span: &Range<usize>) -> bool {
        self.span == *span
    }

    /// The line where it begins, counted from 1, and the reason with any advice.
    pub fn line_and_text(&self) -> (usize, String) {
        let help = if self.help.is_empty() { String::new() } else { format!("; {}", self.help) };
        (self.source.place(self.span.start).0, printable(&self.reason) + &help)
    }

    /// Whether the node must not start.
    pub fn is_error(&self) -> bool {
        self.severity == Severity::Error
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (line, column) = self.source.place(self.span.start);
        write!(f, "{}:{line}:{column}: {}", self.source.name, printable(&self.reason))
    }
}

impl std::error::Error for Problem {}

impl Diagnostic for Problem {
    fn severity(&self) -> Option<Severity> {
        Some(self.severity)
    }

    fn help<'a>(&'a self) -> Option<Box<dyn fmt::Display + 'a>> {
        (!self.help.is_empty()).then(|| Box::new(&self.help) as Box<dyn fmt::Display>)
    }

    fn source_code(&self) -> Option<&dyn SourceCode> {
        (!self.source.text().is_empty()).then_some(&*self.source.text)
    }

    fn labels(&self) -> Option<Box<dyn Iterator<Item = LabeledSpan> + '_>> {
        let label = LabeledSpan::new_with_span(None, self.span.clone());
        Some(Box::new(std::iter::once(label)))
    }
}

/// All problems in a file. They are printed together so that the user can fix them in one pass.
#[derive(Debug)]
pub struct Invalid {
    /// The file's name.
    pub name: String,
    /// At least one.
    pub problems: Vec<Problem>,
}

impl From<Problem> for Invalid {
    fn from(problem: Problem) -> Invalid {
        Invalid { name: problem.source.name.clone(), problems: vec![problem] }
    }
}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.problems.len();
        write!(f, "{}: {count} problem{}; nothing was started", self.name, if count == 1 { "" } else { "s" })
    }
}

impl std::error::Error for Invalid {}

impl Diagnostic for Invalid {
    fn related<'a>(&'a self) -> Option<Box<dyn Iterator<Item = &'a dyn Diagnostic> + 'a>> {
        Some(Box::new(self.problems.iter().map(|problem| problem as &dyn Diagnostic)))
    }
}

/// Escapes control characters, so that untrusted text cannot forge a line or control a terminal.
pub fn printable(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { c.escape_default().to_string() } else { c.to_string() })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_names_file_line_column_and_reason() {
        let source = Source::new("node.toml", "node = 1\nname = \"ü\" cores = 0\n".to_owned());
        let at = source.text().find("cores").expect("it is there");
        let problem = Problem::error(&source, at..at + 5, "no cores");
        assert_eq!(problem.to_string(), "node.toml:2:12: no cores");
        let end = Problem::error(&source, 4000..4000, "past the end");
        assert_eq!(end.to_string(), "node.toml:3:1: past the end");
    }
}
