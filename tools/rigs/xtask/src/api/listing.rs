//! The files of `tools/rigs/xtask/api/`: the listing of each release, and the exceptions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{Result, ensure};

/// Facts by path. A path followed by one of its facts is a *line*, such as `a::B::new fn() -> Self`.
///
/// A file has each path once. Its members follow, indented, and the facts about one subject are joined by ` | `.
#[derive(Default)]
pub(super) struct Listing(BTreeMap<String, BTreeSet<String>>);

impl Listing {
    pub(super) fn parse(source: &str) -> Self {
        let (mut listing, mut path) = (Self::default(), "");
        for row in source.lines() {
            let (subject, facts) = row.trim_start().split_once(' ').unwrap_or((row, ""));
            let member = if row.starts_with(' ') { subject } else { "" };
            if member.is_empty() {
                path = subject;
            }
            listing.add(path, facts.split(" | ").map(|fact| format!("{member} {fact}")).collect());
        }
        listing
    }

    pub(super) fn add(&mut self, path: &str, facts: BTreeSet<String>) {
        self.0.entry(path.to_owned()).or_default().extend(facts);
    }

    pub(super) fn has(&self, path: &str) -> bool {
        self.0.contains_key(path)
    }

    /// The lines that `today` lacks and that are not `excused`, each with what seems to replace it.
    pub(super) fn missing_from(&self, today: &Self, mut excused: impl FnMut(&str) -> bool) -> String {
        let (mut report, none) = (String::new(), BTreeSet::new());
        for (path, released) in &self.0 {
            let present = today.0.get(path).unwrap_or(&none);
            let mut missing: Vec<_> = released.difference(present).collect();
            missing.retain(|fact| !excused(&format!("{path}{fact}")));
            if present.is_empty() && !missing.is_empty() {
                report += &format!("  - {path}\n");
                continue;
            }
            for fact in missing {
                report += &format!("  - {path}{fact}\n");
                for new in present.difference(released).filter(|new| topic(new) == topic(fact)) {
                    report += &format!("  + {path}{new}\n");
                }
            }
        }
        report
    }
}

impl fmt::Display for Listing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (path, facts) in &self.0 {
            let mut rows: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
            for (member, fact) in facts.iter().filter_map(|fact| fact.split_once(' ')) {
                rows.entry(member).or_default().push(fact);
            }
            for (member, mut facts) in rows {
                facts.sort_by_key(|fact| fact.starts_with("impl "));
                writeln!(f, "{}{member} {}", if member.is_empty() { path } else { "  " }, facts.join(" | "))?;
            }
        }
        Ok(())
    }
}

/// The member that a fact is about, and its first word; for an implementation, also the trait.
fn topic(fact: &str) -> Vec<&str> {
    let words = if fact.starts_with(" impl ") { 3 } else { 2 };
    fact.split([' ', '(', '<']).take(words).collect()
}

/// Released lines that may be missing.
pub(super) struct Exceptions<'a> {
    /// Each row, and whether it has excused a line.
    rows: Vec<(&'a str, bool)>,
}

impl<'a> Exceptions<'a> {
    /// A row is a release and the start of a line. Each paragraph of rows starts with its reason, as a `#` comment.
    pub(super) fn parse(source: &'a str) -> Result<Self> {
        let (mut rows, mut has_reason) = (Vec::new(), false);
        for row in source.lines().map(str::trim) {
            if row.is_empty() || row.starts_with('#') {
                has_reason = !row.is_empty();
            } else {
                ensure!(has_reason, "`{row}` needs a comment above it that gives the reason");
                rows.push((row, false));
            }
        }
        Ok(Self { rows })
    }

    pub(super) fn excuse(&mut self, release: &str, line: &str) -> bool {
        let line = format!("{release} {line}");
        let ends_word = |rest: &str| !rest.starts_with(|next: char| next.is_alphanumeric() || next == '_');
        let row = self.rows.iter_mut().find(|(row, _)| line.strip_prefix(row).is_some_and(ends_word));
        row.map(|(_, used)| *used = true).is_some()
    }

    pub(super) fn unused(&self) -> impl Iterator<Item = &'a str> {
        self.rows.iter().filter(|(_, used)| !used).map(|(row, _)| *row)
    }
}
