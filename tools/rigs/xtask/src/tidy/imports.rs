//! Resolves each path that a file mentions to the file that defines the item.

use std::collections::BTreeMap;

use anyhow::Result;

use super::modules::{Binding, Meaning, ModuleId, Modules};
use crate::workspace::Workspace;

/// What one file imports from another.
pub(super) struct Import {
    pub(super) from: String,
    pub(super) to: String,
    /// Each item, with the first line that mentions it.
    items: BTreeMap<String, usize>,
}

impl std::fmt::Display for Import {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let line = self.items.values().min().unwrap_or(&1);
        let items: Vec<&str> = self.items.keys().map(String::as_str).collect();
        write!(f, "{}:{line} imports {} from {}", self.from, items.join(", "), self.to)
    }
}

/// The files of all libraries and binaries and the imports between them, both sorted.
pub(super) struct Sources {
    pub(super) files: Vec<String>,
    pub(super) imports: Vec<Import>,
}

impl Sources {
    pub(super) fn read(workspace: &Workspace) -> Result<Self> {
        let mut modules = Modules::new(&workspace.root, false);
        let mut libraries = BTreeMap::new();
        for target in workspace.packages.iter().flat_map(|package| &package.targets) {
            match target.kind.as_str() {
                "lib" => _ = libraries.insert(target.name.as_str(), modules.add_crate(&target.file)?),
                "bin" => _ = modules.add_crate(&target.file)?,
                _ => {}
            }
        }
        let mut files: Vec<String> =
            modules.all.iter().map(|module| module.file.display().to_string()).collect();
        let mut resolver = Resolver { modules: &modules, libraries, open: Vec::new() };
        let mut pairs: BTreeMap<(&String, &String), BTreeMap<String, usize>> = BTreeMap::new();
        for (id, module) in modules.all.iter().enumerate() {
            for (path, &line) in &module.mentions {
                for found in resolver.resolve(id, path) {
                    if let Found::Item(owner, name) = found
                        && files[owner] != files[id]
                    {
                        let items = pairs.entry((&files[id], &files[owner])).or_default();
                        let first = items.entry(name.to_owned()).or_insert(line);
                        *first = line.min(*first);
                    }
                }
            }
        }
        let imports = pairs
            .into_iter()
            .map(|((from, to), items)| Import { from: from.clone(), to: to.clone(), items })
            .collect();
        files.sort();
        files.dedup();
        Ok(Self { files, imports })
    }
}

#[derive(Clone, Copy)]
enum Found<'a> {
    Module(ModuleId),
    Item(ModuleId, &'a str),
    /// Something outside the workspace.
    Foreign,
}

struct Resolver<'a> {
    modules: &'a Modules<'a>,
    libraries: BTreeMap<&'a str, ModuleId>,
    /// The `use` items being followed. Globs may form loops, and `use a::a` seems to refer to itself.
    open: Vec<&'a Binding>,
}

impl<'a> Resolver<'a> {
    /// Everything that `path` means in module `from`. A module and a function may share a name.
    fn resolve(&mut self, from: ModuleId, path: &'a [String]) -> Vec<Found<'a>> {
        let (mut found, rest) = match path {
            [first, name, rest @ ..] if first == "::" => (vec![self.library(name)], rest),
            [first, rest @ ..] => (self.resolve_first(from, first, !rest.is_empty()), rest),
            [] => return Vec::new(),
        };
        for segment in rest {
            let Some(&Found::Module(module)) = found.iter().find(|found| matches!(found, Found::Module(_)))
            else {
                // The rest names a variant or an associated item, which counts as its type.
                break;
            };
            found = self.lookup(module, segment, module);
            // A macro may have defined it.
            if found.is_empty() && self.modules.all[module].globs.iter().all(|glob| !glob.public) {
                found.push(Found::Item(module, segment));
            }
        }
        found
    }

    fn resolve_first(&mut self, from: ModuleId, name: &'a str, continues: bool) -> Vec<Found<'a>> {
        let mut found = match name {
            "crate" => self.ancestors(from).last().map(Found::Module).into_iter().collect(),
            "self" => vec![Found::Module(from)],
            _ => self.lookup(from, name, from),
        };
        if continues && name.starts_with(char::is_lowercase) {
            // `time::now` is not about a function that is also called `time`.
            found.retain(|found| !matches!(found, Found::Item(..)));
        }
        if found.is_empty() {
            found.push(self.library(name));
        }
        found
    }

    /// What `name` means in `module`, as far as `viewer` may see it.
    fn lookup(&mut self, module: ModuleId, name: &'a str, viewer: ModuleId) -> Vec<Found<'a>> {
        let scope = &self.modules.all[module];
        if name == "super" {
            return scope.parent.map(Found::Module).into_iter().collect();
        }
        let sees_private = self.ancestors(viewer).any(|ancestor| ancestor == module);
        let visible = |binding: &&Binding| binding.public || sees_private;
        let mut found = Vec::new();
        for binding in scope.names.get(name).into_iter().flatten().filter(visible) {
            match &binding.meaning {
                Meaning::Item => found.push(Found::Item(module, name)),
                Meaning::Module(child) => found.push(Found::Module(*child)),
                Meaning::Use(_) => found.extend(self.follow(module, binding, |_, target| vec![target])),
            }
        }
        if found.is_empty() {
            for glob in scope.globs.iter().filter(visible) {
                found.extend(self.follow(module, glob, |resolver, target| match target {
                    Found::Module(source) => resolver.lookup(source, name, module),
                    _ => Vec::new(),
                }));
            }
        }
        found
    }

    /// Applies `then` to each target of a `use` item, unless that item is being followed already.
    fn follow(
        &mut self,
        module: ModuleId,
        binding: &'a Binding,
        then: impl Fn(&mut Self, Found<'a>) -> Vec<Found<'a>>,
    ) -> Vec<Found<'a>> {
        let Meaning::Use(path) = &binding.meaning else { return Vec::new() };
        if self.open.iter().any(|open| std::ptr::eq(*open, binding)) {
            return Vec::new();
        }
        self.open.push(binding);
        let found = self.resolve(module, path).into_iter().flat_map(|target| then(self, target)).collect();
        self.open.pop();
        found
    }

    fn library(&self, name: &str) -> Found<'a> {
        self.libraries.get(name).map_or(Found::Foreign, |&root| Found::Module(root))
    }

    fn ancestors(&self, module: ModuleId) -> impl Iterator<Item = ModuleId> {
        std::iter::successors(Some(module), |&id| self.modules.all[id].parent)
    }
}
