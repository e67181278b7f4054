//! Finds which children of a module use each other.
//!
//! The search reads tokens, so it sees paths in macros and under any feature, and none in comments or
//! strings. It skips the items under `#[cfg(test)]`.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// The names of a path, from the root of its crate on.
type Path = Vec<String>;

/// For each child of a module, the other names of that module that the child uses. A name that the module
/// imports from a child counts as that child. A glob or an alias of the module itself counts as `self`.
pub type Imports = BTreeMap<String, BTreeSet<String>>;

/// The imports between the children of `parent`. `read` returns the source of a module.
pub fn imports(parent: &[String], read: &dyn Fn(&[String]) -> String) -> Imports {
    let mut search = Search { parent, read, paths: BTreeMap::new(), aliases: BTreeMap::new() };
    search.visit_file(parent);

    let mut imports = Imports::new();
    for (child, paths) in &search.paths {
        let owners = paths.iter().filter_map(|path| search.owner(path));
        imports.insert(child.clone(), owners.filter(|owner| owner != child).collect());
    }
    imports
}

struct Search<'s> {
    parent: &'s [String],
    read: &'s dyn Fn(&[String]) -> String,
    /// The paths in each child of the parent.
    paths: BTreeMap<String, Vec<Path>>,
    /// The names that the parent imports, and the macros, which may be exported at the root.
    aliases: BTreeMap<String, Path>,
}

impl Search<'_> {
    fn visit_file(&mut self, module: &[String]) {
        self.visit(module, (self.read)(module).parse().expect("the source is valid"));
    }

    fn visit(&mut self, module: &[String], stream: TokenStream) {
        let child = module.get(self.parent.len());
        let tokens = Vec::from_iter(stream);
        let mut rest = &tokens[..];
        let mut paths = Vec::new();

        while let [first, after_first @ ..] = rest {
            let from_first = rest;
            rest = after_first;
            match (word(first).as_str(), after_first) {
                ("#", [attribute, item @ ..]) if attribute.to_string().replace(' ', "") == "[cfg(test)]" => {
                    let end = item.iter().position(|token| matches!(&*word(token), ";" | "," | "{}"));
                    rest = end.map_or(&[], |end| &item[end + 1..]);
                }
                ("mod", [name, body, after @ ..]) => {
                    let inner = [module, &[word(name)]].concat();
                    match body {
                        TokenTree::Group(body) => self.visit(&inner, body.stream()),
                        _ => self.visit_file(&inner),
                    }
                    rest = after;
                }
                ("macro_rules", [_, name, ..]) => {
                    self.aliases.entry(word(name)).or_insert_with(|| module.to_vec());
                }
                ("pub", [scope, after @ ..]) if is_scope(scope) => rest = after,
                ("use", _) if child.is_none() => self.aliases.extend(take_paths(module, &mut rest)),
                ("crate" | "super", _) => {
                    rest = from_first;
                    paths.extend(take_paths(module, &mut rest).into_iter().map(|(_, path)| path));
                }
                _ => {
                    if let TokenTree::Group(group) = first {
                        self.visit(module, group.stream());
                    }
                }
            }
        }

        if let Some(child) = child {
            self.paths.entry(child.clone()).or_default().extend(paths);
        }
    }

    /// The name in the parent to which a path leads. `None` if the path leaves the parent.
    fn owner(&self, path: &[String]) -> Option<String> {
        let Some(name) = path.strip_prefix(self.parent)?.first() else { return Some("self".into()) };
        match self.aliases.get(name) {
            Some(target) if target != path && !self.paths.contains_key(name) => self.owner(target),
            Some(_) | None => Some(name.clone()),
        }
    }
}

/// Removes a path or a tree of paths from `tokens`. Returns each path with the name that it would import.
fn take_paths(base: &[String], tokens: &mut &[TokenTree]) -> Vec<(String, Path)> {
    let mut path = base.to_vec();
    while let Some(token) = tokens.split_off_first() {
        match (token, word(token).as_str()) {
            (TokenTree::Group(group), _) => {
                let items = Vec::from_iter(group.stream());
                let items = items.split(|token| word(token) == ",").filter(|item| !item.is_empty());
                return items.flat_map(|mut item| take_paths(&path, &mut item)).collect();
            }
            (_, "crate") => path.clear(),
            (_, "super") => drop(path.pop()),
            (_, "self" | "*") => {}
            (_, name) => path.push(name.into()),
        }

        match *tokens {
            [first, second, after @ ..] if word(first) + &word(second) == "::" => *tokens = after,
            [keyword, alias, ..] if word(keyword) == "as" => return vec![(word(alias), path)],
            _ => break,
        }
    }
    vec![(path.last().cloned().unwrap_or_default(), path)]
}

/// Returns true for the parentheses of a visibility, as in `pub(crate)`.
fn is_scope(token: &TokenTree) -> bool {
    let text = token.to_string();
    text == "(crate)" || text == "(super)" || text.starts_with("(in ")
}

/// The text of a token, without the contents of a group.
fn word(token: &TokenTree) -> String {
    match token {
        TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => "{}".into(),
        TokenTree::Group(_) => String::new(),
        _ => token.to_string(),
    }
}

#[test]
fn each_way_to_name_a_module_is_found() {
    for (code, expected) in [
        ("use crate::high::Item;", "high"),
        ("use crate::{low::{a, b}, {high::{self as other}}};", "high"),
        ("use self::super::high;", "high"),
        ("mod inner { use super::{super::high}; }", "high"),
        ("fn f() { println!(\"{}\", crate::Renamed::new()) }", "high"),
        ("struct S(pub (crate::Deep, u8));", "high"),
        ("#[cfg(test)] mod tests; use crate::high;", "high"),
        ("use super::*;", "self"),
        ("use crate as root;", "self"),
        ("#[cfg(test)] mod tests { use crate::high; }", ""),
        ("mod inner { pub(crate) use super::high; }", ""),
        ("/// [crate::high]\npub(super) const A: &str = \"crate::high\";", ""),
    ] {
        let root = "mod low; mod high {} pub use high::{inner, Item as Renamed}; pub use inner::Deep;";
        let found = imports(&[], &|module| if module.is_empty() { root } else { code }.into());
        assert_eq!(String::from_iter(found["low"].clone()), expected, "{code}");
    }
}
