//! Checks that sibling modules do not import each other in a circle, so that each can be read, tested and moved without its
//! dependents. A module and its submodules count as one, and an import through a re-export counts for the defining module.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use syn::visit::{self, Visit};
use syn::{ItemUse, Path, UseTree, Visibility};

/// A path from the crate root.
type ItemPath = Vec<String>;

/// A chain of re-exports is not followed further than this.
const REEXPORTS_MAX: usize = 8;

/// A source file and the paths that it refers to.
#[derive(Clone, Debug, Default)]
pub struct Module {
    path: ItemPath,
    references: BTreeSet<ItemPath>,
    /// What each re-exported name stands for.
    reexports: BTreeMap<String, ItemPath>,
}

impl Module {
    /// Parses the source text of the module `path`.
    pub fn parse(path: ItemPath, text: &str) -> Result<Self> {
        let mut module = Module { path, ..Module::default() };
        module.visit_file(&syn::parse_file(text)?);
        Ok(module)
    }

    /// A path into another crate becomes one below this module, where it matches nothing.
    fn absolute(&self, segments: &[String]) -> ItemPath {
        let mut path = self.path.clone();
        for segment in segments {
            match segment.as_str() {
                "crate" => path.clear(),
                "super" => drop(path.pop()),
                "self" => {}
                name => path.push(name.to_owned()),
            }
        }

        path
    }

    fn add_use_tree(&mut self, tree: &UseTree, prefix: &[String], is_public: bool) {
        let with = |ident: &syn::Ident| [prefix, &[ident.to_string()]].concat();
        let (segments, name) = match tree {
            UseTree::Path(path) => return self.add_use_tree(&path.tree, &with(&path.ident), is_public),
            UseTree::Group(group) => {
                return group.items.iter().for_each(|item| self.add_use_tree(item, prefix, is_public));
            }
            UseTree::Name(name) => (with(&name.ident), Some(&name.ident)),
            UseTree::Rename(name) => (with(&name.ident), Some(&name.rename)),
            UseTree::Glob(_) => (prefix.to_vec(), None),
        };

        let path = self.absolute(&segments);
        self.reexports.extend(name.filter(|_| is_public).map(|name| (name.to_string(), path.clone())));
        self.references.insert(path);
    }
}

impl<'ast> Visit<'ast> for Module {
    fn visit_item_use(&mut self, item: &'ast ItemUse) {
        self.add_use_tree(&item.tree, &[], !matches!(item.vis, Visibility::Inherited));
    }

    fn visit_visibility(&mut self, _: &'ast Visibility) {}

    fn visit_path(&mut self, path: &'ast Path) {
        let segments = Vec::from_iter(path.segments.iter().map(|segment| segment.ident.to_string()));
        if segments.len() > 1 {
            self.references.insert(self.absolute(&segments));
        }

        visit::visit_path(self, path);
    }
}

/// Returns the module that defines the item at `path`.
fn definition<'a>(modules: &BTreeMap<&[String], &'a Module>, path: &[String]) -> Option<&'a Module> {
    let mut path = path.to_vec();

    for _ in 0..REEXPORTS_MAX {
        let module = *(0..=path.len()).rev().find_map(|length| modules.get(&path[..length]))?;
        let rest = &path[module.path.len()..];

        match rest.first().and_then(|name| module.reexports.get(name)) {
            Some(origin) => path = [origin, &rest[1..]].concat(),
            None => return Some(module),
        }
    }

    None
}

/// Returns the imports that are part of a circle.
pub fn find_cycles(modules: &[Module]) -> Vec<String> {
    let by_path = BTreeMap::from_iter(modules.iter().map(|module| (&module.path[..], module)));

    // Each import becomes an edge between the two siblings that contain its ends.
    let mut edges: BTreeMap<&[String], BTreeMap<&[String], String>> = BTreeMap::new();
    for user in modules {
        for used in user.references.iter().filter_map(|path| definition(&by_path, path)) {
            let Some(depth) = user.path.iter().zip(&used.path).position(|(a, b)| a != b) else { continue };
            let import = || format!("{} uses {}", user.path.join("::"), used.path.join("::"));

            edges.entry(&user.path[..=depth]).or_default().entry(&used.path[..=depth]).or_insert_with(import);
        }
    }

    let reaches = |from: &[String], to: &[String]| {
        let mut reached: BTreeSet<&[String]> = BTreeSet::new();
        let mut open = vec![from];
        while let Some(next) = open.pop() {
            let new = edges.get(next).into_iter().flat_map(BTreeMap::keys).filter(|f| reached.insert(f));
            open.extend(new.copied());
        }

        reached.contains(to)
    };

    edges
        .iter()
        .flat_map(|(from, used)| used.iter().filter(move |(to, _)| reaches(to, from)))
        .map(|(_, import)| format!("{import}, which forms an import cycle"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cycles_in(files: &[(&str, &str)]) -> Vec<String> {
        let module = |(path, text): &(&str, &str)| {
            let path = path.split_terminator("::").map(str::to_owned).collect();
            Module::parse(path, text).unwrap()
        };
        find_cycles(&files.iter().map(module).collect::<Vec<_>>())
    }

    #[test]
    fn import_cycles_are_found_in_any_syntax() {
        let cycle = ["a uses b::x, which forms an import cycle", "b::x uses a, which forms an import cycle"];
        let b = ("b::x", "use super::super::a::{self, Thing as Other};");

        assert_eq!(cycles_in(&[("a", "fn f() { crate::b::x::g() }"), b]), cycle);
        assert_eq!(cycles_in(&[("a", "use crate::b::{x::{T, *}};"), b]), cycle);
        assert_eq!(cycles_in(&[("", "pub use b::x::T as U;"), ("a", "use crate::U;"), b]), cycle);
        assert!(cycles_in(&[("a", "use b::x::T;"), b]).is_empty(), "`b` is another crate here");
    }

    #[test]
    fn module_and_its_submodules_count_as_one() {
        assert!(cycles_in(&[("a", "mod b; use b::T;"), ("a::b", "use super::U;")]).is_empty());

        let through_submodules =
            [("a::x", "use crate::b::y::T;"), ("a::y", ""), ("b::x", "use crate::a::y::U;"), ("b::y", "")];
        assert_eq!(cycles_in(&through_submodules).len(), 2);
    }
}
