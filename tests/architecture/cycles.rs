//! The top-level modules of a crate must form layers: none may import itself through others.
//!
//! The items of the crate's root file count as one more module. An import through one of its re-exports counts as one
//! of the module that defines the item. Tests are exempt.
//!
//! The same check applies to the children of a large module, whose `mod.rs` then takes the place of the root file.

use std::collections::{BTreeMap, BTreeSet};

use crate::Violation;
use crate::scan::{is_word, line_of, scan, without_tests, words};

const ROOT: &str = "crate";

/// For each module, the modules that it imports, each with the file and line of one such import.
type Imports<'a> = BTreeMap<&'a str, BTreeMap<&'a str, (&'a str, usize)>>;

/// Reports every import that is part of a cycle, in the crate or module whose root file is `root`. `files` maps the
/// path of every Rust file to its text.
pub fn check(root: &str, files: &BTreeMap<String, String>) -> Vec<Violation> {
    let folder = &root[..root.rfind('/').map_or(0, |at| at + 1)];
    let below_src = folder.rsplit_once("src/").map_or("", |(_, below)| below);
    let root_path: Vec<_> = ["crate"].into_iter().chain(below_src.split_terminator('/')).collect();
    let in_crate = files.iter().filter_map(|(path, text)| {
        let module = module_of(path.strip_prefix(folder)?, path == root)?;
        Some((path.as_str(), module, without_tests(&scan(text).code)))
    });
    let sources: Vec<_> = in_crate.collect();
    let root_code = &sources.iter().find(|(path, ..)| *path == root).expect("the root file exists").2;
    let mut homes: BTreeMap<_, _> =
        sources.iter().filter_map(|it| it.1.first()).map(|it| (*it, *it)).collect();
    let mut root_body = root_code.clone();
    for at in words(root_code, "use") {
        let (paths, rest) = use_tree(&root_code[at + 3..]);
        let end = root_code.len() - rest.len();
        root_body.replace_range(at..end, &root_code[at..end].replace(|c| c != '\n', " "));
        for path in paths {
            let module = path.iter().find(|name| !["crate", "self"].contains(name));
            if let (Some(home), Some(name)) = (module.and_then(|it| homes.get(it)).copied(), path.last()) {
                homes.entry(name).or_insert(home);
            }
        }
    }

    let mut imports = Imports::new();
    for (name, home) in &homes {
        let is_import = |at: &usize| {
            let is_path = root_body[at + name.len()..].starts_with("::");
            (is_path || name != home) && !root_body[..*at].ends_with([':', '.'])
        };
        if let Some(at) = words(&root_body, name).find(is_import) {
            imports.entry(ROOT).or_default().insert(home, (root, line_of(&root_body, at)));
        }
    }
    for (file, module, code) in &sources {
        let Some(from) = module.first() else { continue };
        for at in words(code, "crate").chain(words(code, "super")).filter(|at| !code[..*at].ends_with(':')) {
            for name in
                use_tree(&code[at..]).0.iter().filter_map(|path| name_in_root(path, &root_path, module.len()))
            {
                let to = homes.get(name).copied().unwrap_or(ROOT);
                imports.entry(from).or_default().entry(to).or_insert((file, line_of(code, at)));
            }
        }
    }

    let edges = imports.iter().flat_map(|(from, all)| all.iter().map(move |(to, place)| (from, to, place)));
    let cyclic = edges.filter(|(from, to, _)| from != to && reaches(&imports, to, from));
    let describe = |from, to| format!("`{from}` imports `{to}`, which depends on it");
    cyclic.map(|(from, to, (file, line))| Violation::new(file, *line, describe(from, to))).collect()
}

/// Returns the module path of the file at `path` in a crate's folder, or `None` if it is not part of the product.
fn module_of(path: &str, is_root: bool) -> Option<Vec<&str>> {
    if is_root {
        return Some(Vec::new());
    }
    let module: Vec<_> = path.trim_end_matches(".rs").split('/').filter(|name| *name != "mod").collect();
    let is_other_target = matches!(module[..], ["lib" | "main"] | ["bin", ..]);
    (!is_other_target && !module.contains(&"tests")).then_some(module)
}

/// Returns the name in the root that `path` leads to from a module at `depth`, if it passes through the root.
fn name_in_root<'a>(path: &[&'a str], root_path: &[&str], depth: usize) -> Option<&'a str> {
    let ups = path.iter().take_while(|name| **name == "super").count();
    let at =
        if path.starts_with(root_path) { root_path.len() } else { Some(ups).filter(|ups| *ups >= depth)? };
    path.get(at).copied()
}

/// Parses the path or `use` tree at the start of `code`. Returns its paths and the remaining code. An alias is the last
/// segment of its path.
fn use_tree(code: &str) -> (Vec<Vec<&str>>, &str) {
    let code = code.trim_start();
    if let Some(mut rest) = code.strip_prefix('{') {
        let mut paths = Vec::new();
        loop {
            rest = rest.trim_start_matches([' ', '\n', ',', '*']);
            if let Some(rest) = rest.strip_prefix('}') {
                return (paths, rest);
            }
            let (inner, after) = use_tree(rest);
            assert!(after.len() < rest.len(), "not a use tree: {code:.80}");
            paths.extend(inner);
            rest = after;
        }
    }
    let (name, rest) = code.split_at(code.bytes().take_while(|byte| is_word(*byte)).count());
    match rest.strip_prefix("::").or_else(|| rest.strip_prefix(" as ")) {
        _ if name.is_empty() => (vec![Vec::new()], rest),
        None => (vec![vec![name]], rest),
        Some(rest) => {
            let (tails, rest) = use_tree(rest);
            (tails.into_iter().map(|tail| [vec![name], tail].concat()).collect(), rest)
        }
    }
}

fn reaches(imports: &Imports<'_>, from: &str, to: &str) -> bool {
    let (mut seen, mut ahead) = (BTreeSet::new(), vec![from]);
    while let Some(module) = ahead.pop() {
        if seen.insert(module) {
            ahead.extend(imports.get(module).into_iter().flat_map(BTreeMap::keys));
        }
    }
    seen.contains(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the files with a violation, in a crate whose module `a` imports `b`.
    fn violations(root: &str, b: (&str, &str)) -> Vec<String> {
        let files = [("c/lib.rs", root), ("c/a.rs", "use crate::b::B;"), b];
        let files = files.iter().map(|(path, text)| ((*path).to_owned(), (*text).to_owned())).collect();
        check("c/lib.rs", &files).into_iter().map(|violation| violation.file).collect()
    }

    #[test]
    fn every_spelling_of_an_import_closes_a_cycle() {
        let spellings = [
            ("c/b.rs", "use crate::a::A;"),
            ("c/b.rs", "use crate::{b::B, a::{self, *}};"),
            ("c/b.rs", "fn f() { crate::a::f::<u8>() }"),
            ("c/b.rs", "use crate::Alias;"),
            ("c/b/mod.rs", "use super::a;"),
            ("c/b/c.rs", "use super::super::a::A;"),
        ];
        for b in spellings {
            assert_eq!(violations("pub use a::{A as Alias, Other};", b), ["c/a.rs", b.0], "{}", b.1);
        }
    }

    #[test]
    fn the_root_is_a_module_apart_from_its_re_exports() {
        let b = ("c/b.rs", "use crate::Root;");
        assert_eq!(violations("mod a; pub use a::A; struct Root;", b), [""; 0]);
        assert_eq!(violations("mod a; pub use a::A; struct Root(A);", b), ["c/a.rs", "c/b.rs", "c/lib.rs"]);
        assert_eq!(violations("mod a; struct Root(a::A);", b).len(), 3);
    }

    #[test]
    fn the_children_of_a_module_are_checked_like_those_of_a_crate() {
        for (import, count) in [("super::A", 2), ("crate::m::a::A", 2), ("crate::a::A", 0)] {
            let b = format!("use {import};");
            let files = [("mod", "pub use a::A;"), ("a", "use super::b::B;"), ("b", b.as_str())];
            let files = files.map(|(name, text)| (format!("c/src/m/{name}.rs"), text.to_owned()));
            assert_eq!(check("c/src/m/mod.rs", &files.into()).len(), count, "{import}");
        }
    }

    #[test]
    fn tests_comments_and_inner_modules_close_no_cycle() {
        let harmless = [
            ("c/b.rs", "// crate::a\npub(crate) fn f() {}\n#[cfg(test)]\nmod tests { use crate::a::A; }"),
            ("c/b/tests.rs", "use crate::a::A;"),
            ("c/b/c.rs", "use super::a::A;"),
        ];
        for b in harmless {
            assert_eq!(violations("", b), [""; 0], "{}", b.1);
        }
    }
}
