//! Import cycles: sets of files in which each file leads to every other.

use std::collections::BTreeSet;
use std::path::Path;

use super::graph::Graph;
use super::imports::{Import, Sources};
use crate::rules::RULES_FILE;

/// Where the files of a long cycle are wrapped.
const ENTRY_WIDTH: usize = 95;

pub(super) fn check(sources: &Sources, known: &[(&str, &str)]) -> Vec<String> {
    let entries: Vec<BTreeSet<String>> = known
        .iter()
        .map(|(folder, files)| files.split_whitespace().map(|file| format!("{folder}/{file}.rs")).collect())
        .collect();
    let entry_of = |file: &str| entries.iter().position(|entry| entry.contains(file));
    let cycles = find(sources);
    let mut problems = Vec::new();
    for cycle in &cycles {
        let is_new =
            |import: &Import| entry_of(&import.from).is_none_or(|entry| entry_of(&import.to) != Some(entry));
        if let Some(imports) = shortest_loop(sources, cycle, is_new) {
            problems.push(format!(
                "New import cycle: {}\n{imports}Move what these files share into a file below them, or the code that \
                 drives them into one above. A re-export or glob does not open a cycle.",
                table_entry(cycle)
            ));
        }
    }
    for (entry, (folder, files)) in entries.iter().zip(known) {
        if cycles.iter().any(|cycle| entry.iter().all(|file| cycle.contains(file.as_str()))) {
            continue;
        }
        let left = cycles.iter().filter(|cycle| cycle.iter().all(|file| entry.contains(*file)));
        let left: String = left.map(|cycle| format!("\n    {},", table_entry(cycle))).collect();
        let advice = if left.is_empty() { "Remove it." } else { "Replace it with what is left:" };
        let files = files.split_whitespace().collect::<Vec<_>>().join(" ");
        problems.push(format!(
            "{RULES_FILE} lists a cycle that is none: ({folder:?}, {files:?}). {advice}{left}"
        ));
    }
    problems
}

/// The cycles that have a file in `folder`, each with its shortest loop.
pub(super) fn describe(sources: &Sources, folder: &str) -> String {
    let mut cycles = find(sources);
    cycles.retain(|cycle| cycle.iter().any(|file| Path::new(file).starts_with(folder)));
    let mut text = format!("Import cycles: {}\n", cycles.len());
    for cycle in &cycles {
        let imports = shortest_loop(sources, cycle, |_| true).unwrap_or_default();
        text += &format!("  {},\n{imports}", table_entry(cycle));
    }
    text
}

fn find(sources: &Sources) -> Vec<BTreeSet<&str>> {
    let mut cycles = graph(&sources.imports).components(sources.files.iter().map(String::as_str));
    cycles.retain(|component| component.len() > 1);
    cycles.sort();
    cycles
}

/// The imports of the shortest loop in `cycle` that has a `wanted` import, one per line.
fn shortest_loop(
    sources: &Sources,
    cycle: &BTreeSet<&str>,
    wanted: impl Fn(&Import) -> bool,
) -> Option<String> {
    let inside =
        |import: &&Import| cycle.contains(import.from.as_str()) && cycle.contains(import.to.as_str());
    let imports: Vec<&Import> = sources.imports.iter().filter(inside).collect();
    let graph = graph(imports.iter().copied());
    let ways_back = imports
        .iter()
        .filter(|import| wanted(import))
        .map(|import| graph.shortest_path(&import.to, &import.from));
    let mut files = ways_back.min_by_key(Vec::len)?;
    files.insert(0, files.last()?);
    let steps =
        files.windows(2).filter_map(|pair| imports.iter().find(|i| i.from == pair[0] && i.to == pair[1]));
    Some(steps.map(|import| format!("    {import}\n")).collect())
}

fn graph<'a>(imports: impl IntoIterator<Item = &'a Import>) -> Graph<'a> {
    Graph::new(imports.into_iter().map(|import| (import.from.as_str(), import.to.as_str())))
}

/// A cycle as it is written in the rules.
fn table_entry(cycle: &BTreeSet<&str>) -> String {
    let first = Path::new(cycle.first().copied().unwrap_or_default());
    let folder =
        first.ancestors().find(|folder| cycle.iter().all(|file| Path::new(file).starts_with(folder)));
    let folder = folder.and_then(Path::to_str).unwrap_or_default();
    let mut lines = Vec::<String>::new();
    for file in cycle {
        let file = file[folder.len()..].trim_start_matches('/').trim_end_matches(".rs");
        match lines.last_mut() {
            Some(line) if line.len() + file.len() < ENTRY_WIDTH => *line += &format!(" {file}"),
            _ => lines.push(file.to_owned()),
        }
    }
    format!("({folder:?}, \"{}\")", lines.join("\n         "))
}
