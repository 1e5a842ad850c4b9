//! Reads the module trees of crates: what each module defines, binds with `use`, and mentions in its code.

use std::collections::BTreeMap;
use std::mem::take;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use proc_macro2::{Delimiter, TokenStream, TokenTree};
use syn::punctuated::Punctuated;
use syn::visit::{self, Visit};
use syn::{Attribute, Expr, ExprLit, Ident, Item, ItemMod, Lit, Meta, Token, UseTree, Visibility};

/// An index into [`Modules::all`].
pub(super) type ModuleId = usize;

pub(super) struct Modules<'a> {
    pub(super) all: Vec<Module>,
    root: &'a Path,
    with_tests: bool,
}

#[derive(Default)]
pub(super) struct Module {
    pub(super) file: PathBuf,
    pub(super) parent: Option<ModuleId>,
    pub(super) names: BTreeMap<String, Vec<Binding>>,
    pub(super) globs: Vec<Binding>,
    /// The paths in the code and in private `use` items, each with the first line that has it.
    pub(super) mentions: BTreeMap<Vec<String>, usize>,
    /// Where the files of child modules are.
    folder: PathBuf,
    /// What `#[path]` is relative to.
    path_base: PathBuf,
}

pub(super) struct Binding {
    pub(super) meaning: Meaning,
    /// Whether it has any form of `pub`.
    pub(super) public: bool,
}

pub(super) enum Meaning {
    Item,
    Module(ModuleId),
    Use(Vec<String>),
}

impl<'a> Modules<'a> {
    pub(super) fn new(root: &'a Path, with_tests: bool) -> Self {
        Self { all: Vec::new(), root, with_tests }
    }

    pub(super) fn add_crate(&mut self, file: &Path) -> Result<ModuleId> {
        self.add_file(file, folder_of(file), None)
    }

    fn add_file(&mut self, file: &Path, folder: PathBuf, parent: Option<ModuleId>) -> Result<ModuleId> {
        let mut ancestors = std::iter::successors(parent, |&id| self.all[id].parent);
        ensure!(ancestors.all(|id| self.all[id].file != file), "{} includes itself", file.display());
        let source = std::fs::read_to_string(self.root.join(file))
            .with_context(|| format!("cannot read {}", file.display()))?;
        let path_base = folder_of(file);
        let module = Module { file: file.to_owned(), parent, folder, path_base, ..Module::default() };
        // Of tests, only the tree of files matters.
        if self.with_tests && !source.contains("mod ") {
            return self.add(module, &[]);
        }
        let syntax = syn::parse_file(&source)
            .map_err(|error| anyhow!("{}:{}: {error}", file.display(), error.span().start().line))?;
        self.add(module, if self.includes(&syntax.attrs) { &syntax.items } else { &[] })
    }

    fn add(&mut self, module: Module, items: &[Item]) -> Result<ModuleId> {
        let id = self.all.len();
        self.all.push(module);
        for item in items {
            let (attributes, declared) = head(item);
            if !self.includes(attributes) {
                continue;
            }
            let meaning = if let Item::Mod(child) = item {
                Meaning::Module(self.add_child(id, child)?)
            } else {
                self.all[id].visit_item(item);
                Meaning::Item
            };
            if let Some((name, public)) = declared {
                self.all[id].bind(name.to_string(), meaning, public);
            }
        }
        Ok(id)
    }

    fn add_child(&mut self, id: ModuleId, child: &ItemMod) -> Result<ModuleId> {
        let parent = &self.all[id];
        let folder = parent.folder.join(child.ident.to_string().trim_start_matches("r#"));
        if let Some((_, items)) = &child.content {
            let (file, path_base) = (parent.file.clone(), folder.clone());
            return self
                .add(Module { file, parent: Some(id), folder, path_base, ..Module::default() }, items);
        }
        if let Some(attribute) = child.attrs.iter().find(|attribute| attribute.path().is_ident("path"))
            && let Expr::Lit(ExprLit { lit: Lit::Str(path), .. }) =
                &attribute.meta.require_name_value()?.value
        {
            let file = normalize(&parent.path_base.join(path.value()));
            return self.add_file(&file, folder_of(&file), Some(id));
        }
        let file = folder.with_extension("rs");
        let file = if self.root.join(&file).exists() { file } else { folder.join("mod.rs") };
        self.add_file(&file, folder, Some(id))
    }

    fn includes(&self, attributes: &[Attribute]) -> bool {
        self.with_tests || !is_for_tests(attributes)
    }
}

impl Module {
    fn bind(&mut self, name: String, meaning: Meaning, public: bool) {
        self.names.entry(name).or_default().push(Binding { meaning, public });
    }

    fn add_use(&mut self, tree: &UseTree, mut path: Vec<String>, public: bool) {
        let (last, alias) = match tree {
            UseTree::Path(step) => {
                path.push(step.ident.to_string());
                return self.add_use(&step.tree, path, public);
            }
            UseTree::Group(group) => {
                return group.items.iter().for_each(|tree| self.add_use(tree, path.clone(), public));
            }
            UseTree::Glob(_) => return self.globs.push(Binding { meaning: Meaning::Use(path), public }),
            UseTree::Name(name) => (&name.ident, None),
            UseTree::Rename(name) => (&name.ident, Some(name.rename.to_string())),
        };
        path.extend((last != "self").then(|| last.to_string()));
        // A re-export counts only where the code mentions it. A trait may be imported without a mention.
        if !public {
            self.mentions.entry(path.clone()).or_insert(last.span().start().line);
        }
        self.bind(alias.or(path.last().cloned()).unwrap_or_default(), Meaning::Use(path), public);
    }

    /// A single name in lower case is taken for a variable, unless it is called.
    fn mention<'a>(&mut self, mut names: impl Iterator<Item = &'a Ident>, is_called: bool) {
        let Some(first) = names.next() else { return };
        let mut path = vec![first.to_string()];
        path.extend(names.map(Ident::to_string));
        if is_called || path.len() > 1 || path[0].starts_with(char::is_uppercase) {
            self.mentions.entry(path).or_insert_with(|| first.span().start().line);
        }
    }
}

/// Visits these kinds of syntax unless they are for tests.
macro_rules! skip_tests {
    ($($method:ident: $kind:ident),*) => {$(
        fn $method(&mut self, node: &syn::$kind) {
            if !is_for_tests(&node.attrs) {
                visit::$method(self, node);
            }
        }
    )*};
}

impl Visit<'_> for Module {
    skip_tests! {
        visit_arm: Arm, visit_expr_block: ExprBlock, visit_expr_if: ExprIf, visit_field: Field,
        visit_expr_method_call: ExprMethodCall, visit_field_value: FieldValue, visit_local: Local,
        visit_impl_item_const: ImplItemConst, visit_impl_item_fn: ImplItemFn, visit_stmt_macro: StmtMacro,
        visit_trait_item_fn: TraitItemFn, visit_variant: Variant
    }

    fn visit_item(&mut self, item: &Item) {
        match item {
            _ if is_for_tests(head(item).0) => {}
            Item::Use(item) => {
                // A leading `::` names another crate, whatever this module defines.
                let root = Vec::from_iter(item.leading_colon.iter().map(|_| "::".to_owned()));
                self.add_use(&item.tree, root, is_public(&item.vis));
            }
            _ => visit::visit_item(self, item),
        }
    }

    fn visit_visibility(&mut self, _: &Visibility) {}

    fn visit_attribute(&mut self, attribute: &Attribute) {
        if let Meta::List(list) = &attribute.meta
            && !list.path.is_ident("derive")
        {
            self.visit_token_stream(&list.tokens);
        }
    }

    fn visit_path(&mut self, path: &syn::Path) {
        self.mention(names(path), false);
        visit::visit_path(self, path);
    }

    fn visit_pat_ident(&mut self, pattern: &syn::PatIdent) {
        self.mention([&pattern.ident].into_iter(), false);
        visit::visit_pat_ident(self, pattern);
    }

    fn visit_expr_call(&mut self, call: &syn::ExprCall) {
        if !is_for_tests(&call.attrs) {
            if let Expr::Path(function) = &*call.func {
                self.mention(names(&function.path), function.qself.is_none());
            }
            visit::visit_expr_call(self, call);
        }
    }

    fn visit_macro(&mut self, call: &syn::Macro) {
        self.mention(names(&call.path), true);
        self.visit_token_stream(&call.tokens);
    }

    /// The arguments of macros and attributes have no known syntax, so whatever looks like a path counts.
    fn visit_token_stream(&mut self, tokens: &TokenStream) {
        let (mut path, mut marks) = (Vec::new(), String::new());
        for token in tokens.clone() {
            match token {
                TokenTree::Punct(mark) => {
                    marks.push(mark.as_char());
                    continue;
                }
                TokenTree::Ident(name) if marks == "::" && !path.is_empty() => path.push(name),
                TokenTree::Ident(name) => {
                    self.mention(take(&mut path).iter(), false);
                    let is_member = marks.ends_with("::") || (marks.ends_with('.') && !marks.ends_with(".."));
                    path.extend((!is_member).then_some(name));
                }
                TokenTree::Group(group) => {
                    let is_call = marks.is_empty() && group.delimiter() == Delimiter::Parenthesis;
                    self.mention(take(&mut path).iter(), is_call || marks == "!");
                    self.visit_token_stream(&group.stream());
                }
                TokenTree::Literal(_) => self.mention(take(&mut path).iter(), false),
            }
            marks.clear();
        }
        self.mention(path.iter(), false);
    }
}

/// An item's attributes; and the name that it declares, with whether that is public.
fn head(item: &Item) -> (&[Attribute], Option<(&Ident, bool)>) {
    match item {
        Item::Const(syn::ItemConst { attrs, vis, ident, .. })
        | Item::Enum(syn::ItemEnum { attrs, vis, ident, .. })
        | Item::Fn(syn::ItemFn { attrs, vis, sig: syn::Signature { ident, .. }, .. })
        | Item::Mod(ItemMod { attrs, vis, ident, .. })
        | Item::Static(syn::ItemStatic { attrs, vis, ident, .. })
        | Item::Struct(syn::ItemStruct { attrs, vis, ident, .. })
        | Item::Trait(syn::ItemTrait { attrs, vis, ident, .. })
        | Item::Type(syn::ItemType { attrs, vis, ident, .. })
        | Item::Union(syn::ItemUnion { attrs, vis, ident, .. }) => (attrs, Some((ident, is_public(vis)))),
        Item::Macro(item) => (&item.attrs, item.ident.as_ref().map(|name| (name, false))),
        Item::Impl(syn::ItemImpl { attrs, .. }) | Item::Use(syn::ItemUse { attrs, .. }) => (attrs, None),
        _ => (&[], None),
    }
}

fn is_public(visibility: &Visibility) -> bool {
    !matches!(visibility, Visibility::Inherited)
}

fn names(path: &syn::Path) -> impl Iterator<Item = &Ident> {
    path.segments.iter().map(|segment| &segment.ident)
}

/// Whether the attributes limit their item to tests or documentation.
fn is_for_tests(attributes: &[Attribute]) -> bool {
    fn requires_test(condition: &Meta) -> bool {
        match condition {
            Meta::Path(path) => ["test", "doc", "doctest"].iter().any(|name| path.is_ident(name)),
            Meta::List(list) if list.path.is_ident("cfg") || list.path.is_ident("all") => list
                .parse_args_with(Punctuated::<Meta, Token![,]>::parse_terminated)
                .is_ok_and(|all| all.iter().any(requires_test)),
            _ => false,
        }
    }
    attributes.iter().any(|attribute| attribute.path().is_ident("cfg") && requires_test(&attribute.meta))
}

fn folder_of(file: &Path) -> PathBuf {
    file.parent().unwrap_or(file).to_owned()
}

fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        if component != Component::ParentDir || !normal.pop() {
            normal.push(component);
        }
    }
    normal
}
