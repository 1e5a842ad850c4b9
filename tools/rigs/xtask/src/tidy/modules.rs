//! Reads the module trees of crates: what each module defines, binds with `use`, and mentions in its code.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, ensure};

use super::lexer::{Token, Tree, lex};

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

#[derive(Clone, Copy, PartialEq)]
enum Place {
    /// Directly in a module.
    Items,
    /// Directly in the braces of an enum.
    Variants,
    Code,
}

const DECLARING: [&str; 8] = ["struct", "enum", "union", "trait", "type", "fn", "const", "static"];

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
        self.add(
            Module { file: file.to_owned(), parent, folder, path_base, ..Module::default() },
            &lex(&source),
        )
    }

    fn add(&mut self, module: Module, trees: &[Tree<'_>]) -> Result<ModuleId> {
        let id = self.all.len();
        self.all.push(module);
        self.scan(id, trees, Place::Items)?;
        Ok(id)
    }

    fn scan(&mut self, id: ModuleId, trees: &[Tree<'_>], place: Place) -> Result<()> {
        let token = |index: usize| trees.get(index).map_or(&Token::Other, |tree| &tree.token);
        let (mut next, mut public, mut path_attribute, mut in_enum) = (0, false, None, false);
        let mut expects_variant = place == Place::Variants;
        while next < trees.len() {
            let start = next;
            next += 1;
            match (token(start), token(next)) {
                (Token::Punct(b'#'), Token::Punct(b'!')) => {
                    if matches!(token(next + 1), Token::Group(b'[', inside) if self.excludes(inside)) {
                        break;
                    }
                    next += 2;
                }
                (Token::Punct(b'#'), Token::Group(b'[', inside)) => {
                    next += 1;
                    match &inside.iter().map(|tree| &tree.token).collect::<Vec<_>>()[..] {
                        _ if self.excludes(inside) => {
                            next += item_length(&trees[next..]);
                            path_attribute = None;
                        }
                        [Token::Word("path"), _, Token::Text(path)] => path_attribute = Some(*path),
                        [Token::Word("derive"), ..] => {}
                        [_, Token::Group(_, arguments)] => self.scan(id, arguments, Place::Code)?,
                        _ => {}
                    }
                }
                (Token::Word("pub"), after) => {
                    public = true;
                    next += usize::from(place == Place::Items && matches!(after, Token::Group(b'(', _)));
                }
                (Token::Word("use"), after) if *after != Token::Punct(b'<') => {
                    next += trees[next..].iter().take_while(|tree| tree.token != Token::Punct(b';')).count();
                    self.all[id].add_use(&trees[start + 1..next], Vec::new(), public);
                }
                (Token::Word("mod"), Token::Word(name)) => {
                    let child = self.add_child(id, name, token(next + 1), path_attribute.take())?;
                    self.all[id].bind(name, Meaning::Module(child), std::mem::take(&mut public));
                    next += 2;
                }
                (Token::Word("macro_rules"), _) => {
                    if let Token::Word(name) = token(next + 1) {
                        self.all[id].bind(name, Meaning::Item, false);
                        next += 2;
                    }
                }
                (Token::Word(keyword), Token::Word(name))
                    if DECLARING.contains(keyword) && *token(start.wrapping_sub(1)) != Token::Punct(b'*') =>
                {
                    if matches!(*name, "fn" | "unsafe" | "async" | "extern") {
                        continue;
                    }
                    if place == Place::Items {
                        self.all[id].bind(name, Meaning::Item, public);
                    }
                    in_enum = *keyword == "enum";
                    next += 1;
                }
                (Token::Word(_), _) if expects_variant => expects_variant = false,
                (Token::Word(word), after) => {
                    // Most words are variables and fields, which are not paths.
                    let may_be_item = word.starts_with(char::is_uppercase)
                        || matches!(after, Token::PathSeparator | Token::Group(b'(', _) | Token::Punct(b'!'));
                    let before = token(start.wrapping_sub(1));
                    if may_be_item && !matches!(before, Token::Punct(b'.') | Token::PathSeparator) {
                        let mut path = vec![(*word).to_owned()];
                        while let (Token::PathSeparator, Token::Word(segment)) =
                            (token(next), token(next + 1))
                        {
                            path.push((*segment).to_owned());
                            next += 2;
                        }
                        self.all[id].mentions.entry(path).or_insert(trees[start].line);
                    }
                }
                (Token::Group(bracket, inside), _) => {
                    let variants = *bracket == b'{' && std::mem::take(&mut in_enum);
                    self.scan(id, inside, if variants { Place::Variants } else { Place::Code })?;
                    public &= *bracket != b'{';
                }
                (Token::Punct(b';'), _) => public = false,
                (Token::Punct(b','), _) => expects_variant = place == Place::Variants,
                _ => {}
            }
        }
        Ok(())
    }

    fn add_child(
        &mut self,
        id: ModuleId,
        name: &str,
        body: &Token<'_>,
        path: Option<&str>,
    ) -> Result<ModuleId> {
        let parent = &self.all[id];
        let folder = parent.folder.join(name);
        if let Token::Group(_, inside) = body {
            let (file, path_base) = (parent.file.clone(), folder.clone());
            return self
                .add(Module { file, parent: Some(id), folder, path_base, ..Module::default() }, inside);
        }
        if let Some(path) = path {
            let file = normalize(&parent.path_base.join(path));
            return self.add_file(&file, folder_of(&file), Some(id));
        }
        let file = folder.with_extension("rs");
        let file = if self.root.join(&file).exists() { file } else { folder.join("mod.rs") };
        self.add_file(&file, folder, Some(id))
    }

    /// Whether an attribute limits its item to tests or documentation.
    fn excludes(&self, attribute: &[Tree<'_>]) -> bool {
        fn requires_test(condition: &[Tree<'_>]) -> bool {
            condition.iter().enumerate().any(|(index, tree)| match &tree.token {
                Token::Word(word) => matches!(*word, "test" | "doc" | "doctest"),
                Token::Group(_, inside) if index > 0 => {
                    matches!(condition[index - 1].token, Token::Word("cfg" | "all")) && requires_test(inside)
                }
                _ => false,
            })
        }
        !self.with_tests
            && attribute.first().is_some_and(|tree| tree.token == Token::Word("cfg"))
            && requires_test(attribute)
    }
}

impl Module {
    fn bind(&mut self, name: &str, meaning: Meaning, public: bool) {
        self.names.entry(name.to_owned()).or_default().push(Binding { meaning, public });
    }

    fn add_use(&mut self, trees: &[Tree<'_>], mut path: Vec<String>, public: bool) {
        let mut alias = None;
        for (index, tree) in trees.iter().enumerate() {
            match &tree.token {
                Token::Word("as") => {
                    alias = trees.get(index + 1);
                    break;
                }
                Token::Word("self") if !path.is_empty() => {}
                Token::Word(segment) => path.push((*segment).to_owned()),
                // A leading `::` names another crate, whatever this module defines.
                Token::PathSeparator if path.is_empty() => path.push("::".to_owned()),
                Token::Punct(b'*') => {
                    return self.globs.push(Binding { meaning: Meaning::Use(path), public });
                }
                Token::Group(_, inside) => {
                    for branch in inside.split(|tree| tree.token == Token::Punct(b',')) {
                        self.add_use(branch, path.clone(), public);
                    }
                    return;
                }
                _ => {}
            }
        }
        let (Some(first), Some(last)) = (trees.first(), path.last()) else { return };
        let name = match alias {
            Some(Tree { token: Token::Word(alias), .. }) => (*alias).to_owned(),
            _ => last.clone(),
        };
        // A re-export counts only where the code mentions it. A trait may be imported without any other mention.
        if !public {
            self.mentions.entry(path.clone()).or_insert(first.line);
        }
        self.bind(&name, Meaning::Use(path), public);
    }
}

/// The number of trees in the item, statement, field or match arm at the start of `trees`.
fn item_length(trees: &[Tree<'_>]) -> usize {
    let (mut comma_ends, mut brace_ends) = (true, true);
    let end = trees.iter().position(|tree| {
        match tree.token {
            Token::Word("use" | "let" | "const" | "static" | "type") if comma_ends => {
                (comma_ends, brace_ends) = (false, false);
            }
            Token::Word("fn" | "impl" | "struct" | "enum" | "trait") => {
                (comma_ends, brace_ends) = (false, true)
            }
            Token::Punct(b';') => return true,
            Token::Punct(b',') => return comma_ends,
            Token::Group(b'{', _) => return brace_ends,
            _ => {}
        }
        false
    });
    end.map_or(trees.len(), |end| end + 1)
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
