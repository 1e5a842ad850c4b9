//! Writes rustdoc's types as Rust, without the modules that define them.

use std::collections::BTreeMap;

use serde_json::Value;

use super::docs::{Docs, ItemId};
use crate::json::{list, text, variant};

#[derive(Clone, Copy)]
pub(super) struct Printer<'a> {
    pub(super) docs: &'a Docs,
    /// What to call our types and traits.
    pub(super) names: &'a BTreeMap<ItemId, &'a str>,
    /// The item in which the JSON appears.
    pub(super) context: ItemId,
    /// The type of the enclosing implementation, which is written as `Self` whatever the source says.
    pub(super) self_type: Option<&'a str>,
}

impl Printer<'_> {
    pub(super) fn function(&self, function: &Value) -> String {
        let header = &function["header"];
        let qualifiers = flag(&header["is_async"], "async ") + &flag(&header["is_unsafe"], "unsafe ");
        let inputs = join(&function["sig"]["inputs"], ", ", |input| match self.ty(&input[1]) {
            receiver if input[0] == "self" && receiver.ends_with("Self") => receiver.replace("Self", "self"),
            ty => ty,
        });
        let (parameters, bounds) = self.generics(&function["generics"]);
        format!(
            "{qualifiers}fn{parameters}({inputs}){}{bounds}",
            self.optional(" -> ", &function["sig"]["output"])
        )
    }

    /// The parameters, and a `where` clause with all their bounds, wherever the source has them.
    pub(super) fn generics(&self, generics: &Value) -> (String, String) {
        let mut clauses = Vec::new();
        let parameters = join(&generics["params"], ", ", |parameter| {
            let name = text(&parameter["name"]);
            match variant(&parameter["kind"]) {
                ("type", ty) if ty["is_synthetic"] == true => String::new(),
                ("type", ty) => {
                    clauses.push(self.clause(name, &ty["bounds"]));
                    format!("{name}{}", self.optional(" = ", &ty["default"]))
                }
                ("const", constant) => format!("const {name}: {}", self.ty(&constant["type"])),
                (_, lifetime) => {
                    format!("{name}{}", enclose(": ", &join(&lifetime["outlives"], " + ", owned), ""))
                }
            }
        });
        for predicate in list(&generics["where_predicates"]) {
            clauses.push(match variant(predicate) {
                ("bound_predicate", bound) => self.clause(&self.ty(&bound["type"]), &bound["bounds"]),
                (_, other) => {
                    format!("{}: {}", text(&other["lifetime"]), join(&other["outlives"], " + ", owned))
                }
            });
        }
        clauses.retain(|clause| !clause.is_empty());
        clauses.sort();
        (enclose("<", &parameters, ">"), enclose(" where ", &clauses.join(", "), ""))
    }

    /// `subject: bounds`, or nothing without bounds.
    pub(super) fn clause(&self, subject: &str, bounds: &Value) -> String {
        enclose(&format!("{subject}: "), &self.bounds(bounds), "")
    }

    pub(super) fn optional(&self, prefix: &str, ty: &Value) -> String {
        if ty.is_null() { String::new() } else { format!("{prefix}{}", self.ty(ty)) }
    }

    pub(super) fn ty(&self, ty: &Value) -> String {
        let written = match variant(ty) {
            ("resolved_path", path) => self.path(path),
            ("generic" | "primitive", name) => owned(name),
            ("tuple", types) => format!("({})", join(types, ", ", |ty| self.ty(ty))),
            ("slice", element) => format!("[{}]", self.ty(element)),
            ("array", array) => format!("[{}; {}]", self.ty(&array["type"]), text(&array["len"])),
            ("impl_trait", bounds) => format!("impl {}", self.bounds(bounds)),
            ("function_pointer", function) => self.function(function),
            ("dyn_trait", object) => {
                let traits = join(&object["traits"], " + ", |bound| self.path(&bound["trait"]));
                format!("dyn {traits}{}", enclose(" + ", lifetime(&object["lifetime"]), ""))
            }
            ("borrowed_ref", reference) => {
                let lifetime = enclose("", lifetime(&reference["lifetime"]), " ");
                format!(
                    "&{lifetime}{}{}",
                    flag(&reference["is_mutable"], "mut "),
                    self.ty(&reference["type"])
                )
            }
            ("raw_pointer", pointer) => {
                let kind = if pointer["is_mutable"] == true { "mut" } else { "const" };
                format!("*{kind} {}", self.ty(&pointer["type"]))
            }
            ("qualified_path", path) => {
                format!(
                    "{}::{}{}",
                    self.ty(&path["self_type"]),
                    text(&path["name"]),
                    self.arguments(&path["args"])
                )
            }
            (other, _) => other.to_owned(),
        };
        if self.self_type == Some(&written) { "Self".to_owned() } else { written }
    }

    pub(super) fn path(&self, path: &Value) -> String {
        self.name(self.context.sibling(&path["id"])) + &self.arguments(&path["args"])
    }

    pub(super) fn name(&self, item: ItemId) -> String {
        let ours = self.docs.ours(item);
        if let Some(&name) = ours.and_then(|item| self.names.get(&item)) {
            return name.to_owned();
        }
        match self.docs.defining_path(item)[..] {
            [.., name] if ours.is_some() => name.to_owned(),
            ["std" | "core" | "alloc", module @ ("io" | "fmt"), .., name] => format!("{module}::{name}"),
            ["std" | "core" | "alloc", .., name] | [name] => name.to_owned(),
            [krate, .., name] => format!("{}::{name}", krate.trim_end_matches("_core")),
            [] => "_".to_owned(),
        }
    }

    fn arguments(&self, arguments: &Value) -> String {
        match variant(arguments) {
            ("angle_bracketed", angle) => {
                let plain = join(&angle["args"], ", ", |argument| match variant(argument) {
                    ("lifetime", name) => lifetime(name).to_owned(),
                    ("const", constant) => owned(&constant["expr"]),
                    (_, ty) => self.ty(ty),
                });
                let constraints = join(&angle["constraints"], ", ", |constraint| {
                    let name = text(&constraint["name"]);
                    match variant(&constraint["binding"]) {
                        ("equality", term) => format!("{name} = {}", self.ty(&term["type"])),
                        (_, bounds) => self.clause(name, bounds),
                    }
                });
                let separator = if plain.is_empty() || constraints.is_empty() { "" } else { ", " };
                enclose("<", &format!("{plain}{separator}{constraints}"), ">")
            }
            ("parenthesized", call) => {
                format!(
                    "({}){}",
                    join(&call["inputs"], ", ", |ty| self.ty(ty)),
                    self.optional(" -> ", &call["output"])
                )
            }
            _ => String::new(),
        }
    }

    fn bounds(&self, bounds: &Value) -> String {
        let bounds = list(bounds).iter().map(|bound| match variant(bound) {
            ("trait_bound", bound) if bound["modifier"] == "maybe" => {
                format!("?{}", self.path(&bound["trait"]))
            }
            ("trait_bound", bound) => self.path(&bound["trait"]),
            ("use", captured) => format!("use<{}>", join(captured, ", ", |name| owned(variant(name).1))),
            (_, lifetime) => owned(lifetime),
        });
        let mut bounds: Vec<String> = bounds.collect();
        bounds.sort();
        bounds.join(" + ")
    }
}

/// `word` if the JSON value is true.
pub(super) fn flag(value: &Value, word: &str) -> String {
    if *value == true { word.to_owned() } else { String::new() }
}

/// Nothing if `middle` is empty.
pub(super) fn enclose(before: &str, middle: &str, after: &str) -> String {
    if middle.is_empty() { String::new() } else { format!("{before}{middle}{after}") }
}

/// Skips the elements for which `write` returns nothing.
pub(super) fn join(values: &Value, separator: &str, write: impl FnMut(&Value) -> String) -> String {
    list(values).iter().map(write).filter(|part| !part.is_empty()).collect::<Vec<_>>().join(separator)
}

fn owned(value: &Value) -> String {
    text(value).to_owned()
}

fn lifetime(value: &Value) -> &str {
    if *value == "'_" { "" } else { text(value) }
}
