//! Rustdoc's JSON of several crates, joined so that re-exports lead from one into another.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::json::{list, text, variant};

/// The version of rustdoc's format that this module was written for.
const FORMAT_VERSION: u64 = 57;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ItemId {
    /// The crate in whose JSON `id` is valid.
    krate: usize,
    id: u64,
}

impl ItemId {
    /// The item that `id` names where it appears inside this one.
    pub(super) fn sibling(self, id: &Value) -> Self {
        Self { krate: self.krate, id: id.as_u64().unwrap_or(u64::MAX) }
    }
}

/// Each item that users can name, with all its paths, the shortest first.
pub(super) type Paths = BTreeMap<ItemId, Vec<PublicPath>>;

pub(super) struct PublicPath {
    pub(super) text: String,
    pub(super) hidden: bool,
}

pub(super) struct Docs {
    crates: Vec<(String, Value)>,
    /// Our items by kind and defining path, which is how one crate refers to another's.
    definitions: BTreeMap<(String, String), ItemId>,
    /// The implementations that belong to each of our types and traits.
    impls: BTreeMap<ItemId, Vec<ItemId>>,
}

impl Docs {
    pub(super) fn read<'a>(folder: &Path, names: impl Iterator<Item = &'a str>) -> Result<Self> {
        let mut docs = Self { crates: Vec::new(), definitions: BTreeMap::new(), impls: BTreeMap::new() };
        for (krate, name) in names.enumerate() {
            let file = folder.join(format!("{name}.json"));
            let source =
                std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
            let json: Value = serde_json::from_str(&source)?;
            ensure!(
                json["format_version"] == FORMAT_VERSION,
                "rustdoc writes version {} of its JSON, and xtask reads {FORMAT_VERSION}: use the rust-version of \
                 Cargo.toml, or update tools/rigs/xtask/src/api/",
                json["format_version"]
            );
            for (id, summary) in entries(&json["paths"]).filter(|(_, summary)| summary["crate_id"] == 0) {
                docs.definitions.insert(definition(summary), ItemId { krate, id });
            }
            docs.crates.push((name.to_owned(), json));
        }
        let mut impls: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (krate, (_, json)) in docs.crates.iter().enumerate() {
            for (id, item) in entries(&json["index"]) {
                if let Some(owner) = docs.owner_of_impl(ItemId { krate, id }, &item["inner"]["impl"]) {
                    impls.entry(owner).or_default().push(ItemId { krate, id });
                }
            }
        }
        Ok(Self { impls, ..docs })
    }

    pub(super) fn public_paths(&self) -> Paths {
        let mut paths = Paths::new();
        for (krate, (name, json)) in self.crates.iter().enumerate() {
            let root = ItemId { krate, id: 0 }.sibling(&json["root"]);
            self.walk(root, PublicPath { text: name.clone(), hidden: false }, &mut Vec::new(), &mut paths);
        }
        for list in paths.values_mut() {
            list.sort_by_cached_key(|path| (path.text.matches("::").count(), path.text.clone()));
        }
        paths
    }

    /// Null for an item of a foreign crate.
    pub(super) fn item(&self, item: ItemId) -> &Value {
        &self.crates[item.krate].1["index"][item.id.to_string()]
    }

    /// The item's kind, and the details of that kind.
    pub(super) fn inner(&self, item: ItemId) -> (&str, &Value) {
        variant(&self.item(item)["inner"])
    }

    pub(super) fn name(&self, item: ItemId) -> &str {
        text(&self.item(item)["name"])
    }

    pub(super) fn crate_name(&self, item: ItemId) -> &str {
        &self.crates[item.krate].0
    }

    /// The path at which the item is defined, which may be private.
    pub(super) fn defining_path(&self, item: ItemId) -> Vec<&str> {
        list(&self.summary(item)["path"]).iter().map(text).collect()
    }

    pub(super) fn is_hidden(&self, item: ItemId) -> bool {
        list(&self.item(item)["attrs"]).iter().any(|attribute| attribute["other"] == "#[doc(hidden)]")
    }

    pub(super) fn impls(&self, item: ItemId) -> &[ItemId] {
        self.impls.get(&item).map_or(&[], Vec::as_slice)
    }

    /// The items of a trait or of a type's inherent implementations, each after its trait or implementation.
    pub(super) fn associated_items(&self, item: ItemId) -> Vec<(ItemId, ItemId)> {
        let inherent = self.impls(item).iter().copied().filter(|&id| self.inner(id).1["trait"].is_null());
        let owners = inherent.chain((self.inner(item).0 == "trait").then_some(item));
        owners
            .flat_map(|owner| {
                list(&self.inner(owner).1["items"]).iter().map(move |id| (owner, owner.sibling(id)))
            })
            .collect()
    }

    /// Finds an item in the crate of ours that defines it. An alias that only renames our type counts as that type.
    pub(super) fn ours(&self, item: ItemId) -> Option<ItemId> {
        let summary = self.summary(item);
        let local = summary["crate_id"] == 0 || self.item(item)["crate_id"] == 0;
        let item = if local { item } else { *self.definitions.get(&definition(summary))? };
        let alias = &self.item(item)["inner"]["type_alias"];
        let renamed = &alias["type"]["resolved_path"];
        if renamed.is_object() && renamed["args"].is_null() && list(&alias["generics"]["params"]).is_empty() {
            return self.ours(item.sibling(&renamed["id"])).or(Some(item));
        }
        Some(item)
    }

    fn summary(&self, item: ItemId) -> &Value {
        &self.crates[item.krate].1["paths"][item.id.to_string()]
    }

    /// The first of ours among an implementation's type, its trait and the trait's arguments.
    fn owner_of_impl(&self, id: ItemId, block: &Value) -> Option<ItemId> {
        if block.is_null() || !block["blanket_impl"].is_null() {
            return None;
        }
        fn named(ty: &Value) -> &Value {
            &ty.pointer("/borrowed_ref/type").unwrap_or(ty)["resolved_path"]
        }
        let object = &block["for"]["dyn_trait"]["traits"][0]["trait"];
        let arguments =
            list(&block["trait"]["args"]["angle_bracketed"]["args"]).iter().map(|arg| named(&arg["type"]));
        let candidates = [named(&block["for"]), object, &block["trait"]].into_iter().chain(arguments);
        candidates.filter(|path| path.is_object()).find_map(|path| self.ours(id.sibling(&path["id"])))
    }

    fn walk(&self, item: ItemId, path: PublicPath, ancestors: &mut Vec<ItemId>, paths: &mut Paths) {
        let hidden = path.hidden || self.is_hidden(item);
        if self.inner(item).0 == "module" && !ancestors.contains(&item) {
            ancestors.push(item);
            for (name, child, hidden_use) in self.exports(item, &mut Vec::new()) {
                let path =
                    PublicPath { text: format!("{}::{name}", path.text), hidden: hidden || hidden_use };
                self.walk(child, path, ancestors, paths);
            }
            ancestors.pop();
        }
        paths.entry(item).or_default().push(PublicPath { hidden, ..path });
    }

    /// What a glob import of `module` gives: each name, its item, and whether a hidden `use` leads to it.
    fn exports(&self, module: ItemId, seen: &mut Vec<ItemId>) -> Vec<(&str, ItemId, bool)> {
        seen.push(module);
        let (mut exports, mut globs) = (Vec::new(), Vec::new());
        let (kind, inner) = self.inner(module);
        for id in list(&inner[if kind == "enum" { "variants" } else { "items" }]) {
            let child = module.sibling(id);
            let target = |id: ItemId| self.ours(id).unwrap_or(id);
            match self.inner(child) {
                ("use", import) if import["is_glob"] == true => {
                    globs.push((target(child.sibling(&import["id"])), self.is_hidden(child)));
                }
                ("use", import) => {
                    exports.push((
                        text(&import["name"]),
                        target(child.sibling(&import["id"])),
                        self.is_hidden(child),
                    ));
                }
                ("module", inner) if inner["is_stripped"] == true => {}
                ("impl" | "", _) => {}
                _ => exports.push((self.name(child), target(child), self.is_hidden(child))),
            }
        }
        let key = |&(name, item, _): &(_, ItemId, bool)| {
            (name, matches!(self.inner(item).0, "function" | "constant"))
        };
        let mut taken: BTreeSet<_> = exports.iter().map(key).collect();
        for (source, hidden) in globs {
            if !seen.contains(&source) {
                let unshadowed =
                    self.exports(source, seen).into_iter().filter(|export| taken.insert(key(export)));
                exports.extend(unshadowed.map(|(name, item, hidden_use)| (name, item, hidden || hidden_use)));
            }
        }
        exports
    }
}

fn entries(map: &Value) -> impl Iterator<Item = (u64, &Value)> {
    map.as_object().into_iter().flatten().filter_map(|(id, value)| Some((id.parse().ok()?, value)))
}

fn definition(summary: &Value) -> (String, String) {
    let path: Vec<&str> = list(&summary["path"]).iter().map(text).collect();
    (text(&summary["kind"]).to_owned(), path.join("::"))
}
