//! The facts about each public item that a user's program may rely on.
//!
//! A fact is the rest of a line after the item's path. A compatible change only adds facts: `const`, exhaustiveness
//! and the like are facts of their own, apart from the signature.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::docs::{Docs, ItemId, Paths, PublicPath};
use super::listing::Listing;
use super::signature::{Printer, enclose, flag, join};
use crate::json::{list, text, variant};

/// Lists each item under its shortest path. Its other paths refer to that one. A hidden path counts only if it begins with one of `kept`.
pub(super) fn of_release(docs: &Docs, paths: &Paths, kept: &[&str]) -> Listing {
    let is_kept = |path: &str| kept.iter().any(|start| path.starts_with(start));
    let is_listed = |path: &PublicPath| !path.hidden || is_kept(&path.text);
    let names = names(paths, is_listed);
    let mut listing = Listing::default();
    for (&item, all) in paths {
        let all = &Vec::from_iter(all.iter().filter(|path| is_listed(path)));
        let facts = Facts::of(docs, &names, item, |member| {
            all.iter().any(|path| is_kept(&format!("{}::{member}", path.text)))
        });
        for path in all {
            let first = &all[0].text;
            let in_full = path.text == *first || docs.inner(item).0 == "module";
            listing.add(&path.text, if in_full { facts.clone() } else { [format!(" = {first}")].into() });
        }
    }
    listing
}

/// Lists each item under every path, with the names of `released`, so that a renamed type changes no signature.
pub(super) fn to_compare(docs: &Docs, paths: &Paths, released: &Listing) -> Listing {
    let names = names(paths, |path| released.has(&path.text));
    let mut listing = Listing::default();
    for (&item, all) in paths {
        let mut facts = Facts::of(docs, &names, item, |_| true);
        facts.extend(all.iter().map(|path| format!(" = {}", path.text)));
        for path in all.iter().filter(|path| released.has(&path.text)) {
            listing.add(&path.text, facts.clone());
        }
    }
    listing
}

/// Names each item after its first `preferred` path.
fn names(paths: &Paths, preferred: impl Fn(&PublicPath) -> bool) -> BTreeMap<ItemId, &str> {
    let names = paths.iter().filter_map(|(&item, all)| {
        let path = all.iter().find(|path| preferred(path)).or(all.first())?;
        Some((item, path.text.rsplit("::").next()?))
    });
    names.collect()
}

struct Facts<'a> {
    docs: &'a Docs,
    printer: Printer<'a>,
    found: BTreeSet<String>,
}

impl<'a> Facts<'a> {
    fn of(
        docs: &'a Docs,
        names: &'a BTreeMap<ItemId, &'a str>,
        item: ItemId,
        keeps_hidden: impl Fn(&str) -> bool,
    ) -> BTreeSet<String> {
        let printer = Printer { docs, names, context: item, self_type: None };
        let mut facts = Self { docs, printer, found: BTreeSet::new() };
        facts.declaration("", item, printer, "");
        match docs.inner(item) {
            ("struct" | "union", _) => facts.fields("", item),
            ("enum", inner) => facts.variants(item, inner),
            ("trait", inner) => facts.requirements(item, inner),
            _ => {}
        }
        for (owner, member) in docs.associated_items(item) {
            if !(docs.is_hidden(member) || owner != item && docs.is_hidden(owner))
                || keeps_hidden(docs.name(member))
            {
                facts.associated_item(owner, member);
            }
        }
        for &block in docs.impls(item) {
            facts.trait_impl(item, block);
        }
        facts.found
    }

    fn declaration(&mut self, member: &str, item: ItemId, printer: Printer<'_>, suffix: &str) {
        let (kind, inner) = self.docs.inner(item);
        let (parameters, bounds) = printer.generics(&inner["generics"]);
        let declaration = match kind {
            "module" => "mod".to_owned(),
            "function" => printer.function(inner),
            "constant" | "assoc_const" => format!("const: {}", printer.ty(&inner["type"])),
            "static" => {
                format!("static{}: {}", flag(&inner["is_mutable"], " mut"), printer.ty(&inner["type"]))
            }
            "type_alias" | "assoc_type" => {
                let head = format!("type{parameters}{}", printer.clause("", &inner["bounds"]));
                format!("{head}{}{bounds}", printer.optional(" = ", &inner["type"]))
            }
            "trait" => {
                let supertraits = printer.clause("", &inner["bounds"]);
                format!("{}trait{parameters}{supertraits}{bounds}", flag(&inner["is_unsafe"], "unsafe "))
            }
            "" => format!("use {}", printer.name(item)),
            _ => format!("{kind}{parameters}{bounds}"),
        };
        self.found.insert(format!("{member} {declaration}{suffix}"));
        if inner["header"]["is_const"] == true {
            self.found.insert(format!("{member} is const"));
        }
        if let Some(value) = inner["const"]["value"].as_str() {
            self.found.insert(format!("{member} value {value}"));
        }
    }

    fn associated_item(&mut self, owner: ItemId, member: ItemId) {
        let (kind, block) = self.docs.inner(owner);
        let mut printer = Printer { context: owner, ..self.printer };
        let self_type = printer.ty(&block["for"]);
        let mut suffix = String::new();
        if kind == "impl" {
            if !is_plain(&block["for"]) {
                suffix = format!(" in {self_type}{}", printer.generics(&block["generics"]).1);
            }
            printer.self_type = Some(&self_type);
        }
        self.declaration(&format!("::{}", self.docs.name(member)), member, printer, &suffix);
    }

    /// The public fields of a struct or variant, and their complete set if users can construct it.
    fn fields(&mut self, member: &str, item: ItemId) {
        let inner = self.docs.inner(item).1;
        let (shape, content) = variant(inner.get("kind").unwrap_or(inner));
        let ids = list(if shape == "tuple" { content } else { &content["fields"] });
        let mut names = BTreeSet::new();
        for field in ids.iter().filter(|id| !id.is_null()).map(|id| item.sibling(id)) {
            let name = self.docs.name(field);
            self.found
                .insert(format!("{member}::{name} field: {}", self.printer.ty(self.docs.inner(field).1)));
            names.insert(name);
        }
        if names.len() == ids.len() && content["has_stripped_fields"] != true && self.is_exhaustive(item) {
            let names = Vec::from_iter(names).join(", ");
            self.found.insert(match shape {
                "tuple" => format!("{member} fields ({names})"),
                _ if content.is_null() => format!("{member} unit"),
                _ => format!("{member} fields {{{names}}}"),
            });
        }
    }

    fn variants(&mut self, item: ItemId, inner: &Value) {
        let docs = self.docs;
        let variants: Vec<ItemId> = list(&inner["variants"]).iter().map(|id| item.sibling(id)).collect();
        // Only then can `as` reveal the discriminants.
        let castable =
            variants.iter().all(|&id| docs.inner(id).1["kind"] == "plain" && self.is_exhaustive(id));
        let mut next = 0_i128;
        for &id in &variants {
            let member = format!("::{}", docs.name(id));
            let discriminant = text(&docs.inner(id).1["discriminant"]["value"]).parse().unwrap_or(next);
            next = discriminant + 1;
            if castable {
                self.found.insert(format!("{member} discriminant {discriminant}"));
            }
            self.found.insert(format!("{member} variant"));
            self.fields(&member, id);
        }
        if self.is_exhaustive(item) {
            let names: BTreeSet<&str> = variants.iter().map(|&id| docs.name(id)).collect();
            self.found.insert(format!(" variants {{{}}}", Vec::from_iter(names).join(", ")));
        }
    }

    /// What an implementation of a trait must define.
    fn requirements(&mut self, item: ItemId, inner: &Value) {
        let members = list(&inner["items"]).iter().map(|id| item.sibling(id));
        let required = members.filter(|&member| match self.docs.inner(member) {
            ("function", function) => function["has_body"] == false,
            ("assoc_const", constant) => constant["value"].is_null(),
            (_, ty) => ty["type"].is_null(),
        });
        let names: BTreeSet<&str> = required.map(|member| self.docs.name(member)).collect();
        self.found.insert(format!(" requires {{{}}}", Vec::from_iter(names).join(", ")));
        if inner["is_dyn_compatible"] == true {
            self.found.insert(" is dyn compatible".to_owned());
        }
    }

    fn trait_impl(&mut self, item: ItemId, id: ItemId) {
        let (docs, block) = (self.docs, self.docs.inner(id).1);
        if block["trait"].is_null() || block["is_negative"] == true {
            return;
        }
        let printer = Printer { context: id, ..self.printer };
        let name = printer.path(&block["trait"]);
        let nameable = match docs.ours(id.sibling(&block["trait"]["id"])) {
            Some(ours) => printer.names.contains_key(&ours),
            None if block["is_synthetic"] == true => matches!(name.as_str(), "Send" | "Sync" | "Unpin"),
            None => !matches!(name.as_str(), "StructuralPartialEq" | "TrivialClone"),
        };
        if nameable {
            let named = docs.ours(id.sibling(&block["for"]["resolved_path"]["id"]));
            let implied = named == Some(item) && is_plain(&block["for"]);
            let target = if implied { String::new() } else { printer.optional(" for ", &block["for"]) };
            let types = join(&block["items"], ", ", |member| match docs.inner(id.sibling(member)) {
                ("assoc_type", ty) => {
                    format!("{} = {}", docs.name(id.sibling(member)), printer.ty(&ty["type"]))
                }
                _ => String::new(),
            });
            let types = enclose(" {", &types, "}");
            self.found
                .insert(format!(" impl {name}{target}{}{types}", printer.generics(&block["generics"]).1));
        }
    }

    fn is_exhaustive(&self, item: ItemId) -> bool {
        list(&self.docs.item(item)["attrs"]).iter().all(|attribute| *attribute != "non_exhaustive")
    }
}

/// Whether a named type has no arguments but lifetime parameters, which a program cannot tell from `'_`.
fn is_plain(ty: &Value) -> bool {
    let arguments = list(&ty["resolved_path"]["args"]["angle_bracketed"]["args"]);
    arguments.iter().all(|argument| argument["lifetime"].as_str().is_some_and(|name| name != "'static"))
}
