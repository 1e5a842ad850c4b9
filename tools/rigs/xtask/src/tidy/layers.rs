//! The layers of the parts of a folder, and of the crates.

use std::collections::{BTreeMap, BTreeSet};

use super::graph::Graph;
use super::imports::{Import, Sources};
use crate::rules::RULES_FILE;
use crate::workspace::Workspace;

pub(super) fn check_folder(sources: &Sources, folder: &str, table: &str) -> Vec<String> {
    let layers = Layers::new(table);
    let mut problems = layers.compare(&parts(sources, folder), &format!("the layers of {folder}"));
    for ((from, to), imports) in imports_between_parts(sources, folder) {
        if layers.of(from).zip(layers.of(to)).is_some_and(|(from, to)| from < to) {
            let imports: String = imports.iter().map(|import| format!("    {import}\n")).collect();
            problems.push(format!(
                "Import against the layers of {folder}: `{from}` is below `{to}`.\n{imports}Move these items down, or \
                 the code that needs them up. The layers are in {RULES_FILE}."
            ));
        }
    }
    problems
}

pub(super) fn check_crates(workspace: &Workspace, table: &str) -> Vec<String> {
    let layers = Layers::new(table);
    let names: BTreeSet<&str> = workspace.packages.iter().map(|package| package.name.as_str()).collect();
    let mut problems = layers.compare(&names, "the layers of the crates");
    for package in &workspace.packages {
        for (dependency, _) in package.dependencies.iter().filter(|(name, _)| names.contains(name.as_str())) {
            if layers.of(&package.name).zip(layers.of(dependency)).is_some_and(|(from, to)| from <= to) {
                problems.push(format!(
                    "{} depends on {dependency}, which is not below it. Move what they share into a lower crate, or \
                     make it a dev-dependency. The layers are in {RULES_FILE}.",
                    package.folder.join("Cargo.toml").display()
                ));
            }
        }
    }
    problems
}

/// The imports between the parts of `folder`, and the layers that follow from them.
pub(super) fn describe(sources: &Sources, folder: &str) -> String {
    let between = imports_between_parts(sources, folder);
    let graph = Graph::new(between.keys().copied());
    let mut text = String::from("Imports between the parts, from the bottom up (pairs of files):\n");
    let (mut mutual, mut layers, mut heights) = (String::new(), Vec::new(), BTreeMap::new());
    for component in graph.components(parts(sources, folder)) {
        let below = component.iter().flat_map(|part| graph.successors(part)).filter_map(|to| heights.get(to));
        let height = below.max().map_or(0, |height| height + 1);
        layers.resize(layers.len().max(height + 1), BTreeSet::new());
        for &from in &component {
            heights.insert(from, height);
            layers[height].insert(from);
            let mut targets = Vec::new();
            for to in graph.successors(from) {
                let imports = &between[&(from, to)];
                targets.push(format!("{to} ({})", imports.len()));
                if between.get(&(to, from)).is_some_and(|back| imports.len() <= back.len()) {
                    mutual.extend(imports.iter().map(|import| format!("  {import}\n")));
                }
            }
            text += &format!(
                "  {from}: {}\n",
                if targets.is_empty() { "none".into() } else { targets.join(", ") }
            );
        }
    }
    if !mutual.is_empty() {
        text += &format!("The rarer direction where two parts import each other:\n{mutual}");
    }
    let layers: Vec<String> = layers.into_iter().map(|layer| Vec::from_iter(layer).join(" ")).collect();
    text + &format!("Layers that hold:\n  ({folder:?}, {:?}),\n", layers.join(" < "))
}

/// The height of each name in a table such as `a < b c < *`.
struct Layers<'a>(BTreeMap<&'a str, usize>);

impl<'a> Layers<'a> {
    fn new(table: &'a str) -> Self {
        let layers = table.split('<').enumerate();
        Self(
            layers
                .flat_map(|(height, layer)| layer.split_whitespace().map(move |name| (name, height)))
                .collect(),
        )
    }

    fn of(&self, name: &str) -> Option<usize> {
        self.0.get(name).or(self.0.get("*")).copied()
    }

    /// Reports the names that only the table has, and those that it lacks.
    fn compare(&self, present: &BTreeSet<&str>, table: &str) -> Vec<String> {
        let missing = present.iter().filter(|name| self.of(name).is_none());
        let stale = self.0.keys().filter(|name| **name != "*" && !present.contains(*name));
        missing
            .map(|name| format!("`{name}` has no layer. Add it to {table} in {RULES_FILE}."))
            .chain(
                stale.map(|name| format!("`{name}` does not exist. Remove it from {table} in {RULES_FILE}.")),
            )
            .collect()
    }
}

/// The sub-folder or file of `folder` that holds `file`. `a.rs` and `a/` are the same part.
fn part<'a>(file: &'a str, folder: &str) -> Option<&'a str> {
    let inside = if folder.is_empty() { file } else { file.strip_prefix(folder)?.strip_prefix('/')? };
    inside.split(['/', '.']).next()
}

fn parts<'a>(sources: &'a Sources, folder: &str) -> BTreeSet<&'a str> {
    sources.files.iter().filter_map(|file| part(file, folder)).collect()
}

fn imports_between_parts<'a>(
    sources: &'a Sources,
    folder: &str,
) -> BTreeMap<(&'a str, &'a str), Vec<&'a Import>> {
    let mut between = BTreeMap::<_, Vec<_>>::new();
    for import in &sources.imports {
        if let (Some(from), Some(to)) = (part(&import.from, folder), part(&import.to, folder))
            && from != to
        {
            between.entry((from, to)).or_default().push(import);
        }
    }
    between
}
