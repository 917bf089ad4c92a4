//! Sibling modules must not import each other in a circle: shared state is below the modules that
//! use it.
//!
//! Only siblings are compared. A module and its parent may use each other, because this is how Rust
//! splits a long file.

use std::collections::{BTreeMap, BTreeSet};

use super::files;

/// The path of a module from the top of its crate: `["disk", "mark"]`.
type ModulePath = Vec<String>;

/// The modules of one crate and the code of each, without tests and comments.
type Modules = BTreeMap<ModulePath, String>;

/// Which sibling uses which, for the children of one module.
type Uses = BTreeMap<String, BTreeSet<String>>;

/// The path of the module in a file below `src`; none for a file with tests.
fn module_path(below_source: &str) -> Option<ModulePath> {
    let stem = below_source.strip_suffix(".rs")?;
    let parts: ModulePath = stem.split('/').map(str::to_owned).collect();
    if parts.iter().any(|part| part == "tests") {
        return None;
    }
    let top = parts == ["lib"] || parts == ["main"];
    Some(if top { Vec::new() } else { parts })
}

/// The code of a file without its comments and without the tests that end it.
fn code(text: &str) -> String {
    let end = text.find("#[cfg(test)]\nmod tests {").unwrap_or(text.len());
    let lines = text[..end].lines();
    let code = lines.filter(|line| !line.trim_start().starts_with("//"));
    code.collect::<Vec<_>>().join("\n")
}

fn crates() -> BTreeMap<String, Modules> {
    let mut crates: BTreeMap<String, Modules> = BTreeMap::new();
    for source in files::with_extensions(&["rs"]) {
        let name = source.name();
        let Some((top, below)) = name.split_once("/src/") else {
            continue;
        };
        if let Some(module) = module_path(below) {
            let modules = crates.entry(top.to_owned()).or_default();
            modules.insert(module, code(&source.text));
        }
    }
    crates
}

/// Reads the paths that start with `crate`, `self` or `super`, including those in the braces of a
/// `use`.
struct Paths<'a> {
    rest: &'a str,
    found: Vec<Vec<String>>,
}

impl<'a> Paths<'a> {
    fn of(code: &'a str) -> Vec<Vec<String>> {
        let mut paths = Self {
            rest: code,
            found: Vec::new(),
        };
        while !paths.rest.is_empty() {
            let word = paths.word();
            if ["crate", "self", "super"].contains(&word) && paths.rest.starts_with("::") {
                paths.tree(vec![word.to_owned()]);
            } else if word.is_empty() {
                paths.skip_one();
            }
        }
        paths.found
    }

    fn word(&mut self) -> &'a str {
        let end = self
            .rest
            .find(|c: char| !c.is_alphanumeric() && c != '_')
            .unwrap_or(self.rest.len());
        let (word, rest) = self.rest.split_at(end);
        self.rest = rest;
        word
    }

    fn skip_one(&mut self) {
        let mut letters = self.rest.chars();
        letters.next();
        self.rest = letters.as_str();
    }

    /// Reads what follows `path`: another part of it, or several alternatives in braces.
    fn tree(&mut self, mut path: Vec<String>) {
        while let Some(rest) = self.rest.strip_prefix("::") {
            self.rest = rest;
            if let Some(rest) = rest.strip_prefix('{') {
                self.rest = rest;
                return self.ends(&path);
            }
            path.push(self.word().to_owned());
        }
        self.found.push(path);
    }

    fn ends(&mut self, path: &[String]) {
        loop {
            self.rest = self.rest.trim_start_matches([' ', '\n', ',']);
            let word = self.word();
            if word.is_empty() {
                // The closing brace, or unexpected text. The search continues behind it.
                return self.skip_one();
            }
            let mut whole = path.to_vec();
            whole.push(word.to_owned());
            self.tree(whole);
            if let Some(renamed) = self.rest.strip_prefix(" as ") {
                self.rest = renamed;
                self.word();
            }
        }
    }
}

/// Resolves a path such as `super::x` in `module` to a path from the top of the crate.
fn absolute(module: &[String], path: &[String]) -> ModulePath {
    let mut whole: ModulePath = match path.first().map(String::as_str) {
        Some("crate") => Vec::new(),
        _ => module.to_vec(),
    };
    for part in path {
        match part.as_str() {
            "crate" | "self" => {}
            "super" => {
                whole.pop();
            }
            name => whole.push(name.to_owned()),
        }
    }
    whole
}

/// Which module uses which, among the children of each module of a crate.
fn uses(modules: &Modules) -> BTreeMap<ModulePath, Uses> {
    let mut uses: BTreeMap<ModulePath, Uses> = BTreeMap::new();
    for (module, code) in modules {
        for path in Paths::of(code) {
            let used = absolute(module, &path);
            let common = module.iter().zip(&used).take_while(|(a, b)| a == b).count();
            let (Some(user), Some(used)) = (module.get(common), used.get(common)) else {
                continue;
            };
            let parent = module[..common].to_vec();
            let mut sibling = parent.clone();
            sibling.push(used.clone());
            if modules.contains_key(&sibling) {
                let siblings = uses.entry(parent).or_default();
                siblings
                    .entry(user.clone())
                    .or_default()
                    .insert(used.clone());
            }
        }
    }
    uses
}

/// All modules that `start` uses, directly or indirectly.
fn reached(uses: &Uses, start: &str) -> BTreeSet<String> {
    let mut reached = BTreeSet::new();
    let mut open = vec![start];
    while let Some(module) = open.pop() {
        for used in uses.get(module).into_iter().flatten() {
            if reached.insert(used.clone()) {
                open.push(used);
            }
        }
    }
    reached
}

/// The groups of modules that all use each other, directly or indirectly.
fn circles(uses: &Uses) -> BTreeSet<BTreeSet<String>> {
    let reach: BTreeMap<&String, BTreeSet<String>> = uses
        .keys()
        .map(|module| (module, reached(uses, module)))
        .collect();
    let in_circle = |module: &&String| reach[*module].contains(*module);
    let circle = |module: &String| -> BTreeSet<String> {
        let back = |other: &&String| reach.get(other).is_some_and(|r| r.contains(module));
        reach[module].iter().filter(back).cloned().collect()
    };
    uses.keys().filter(in_circle).map(circle).collect()
}

#[test]
fn modules_import_each_other_in_one_direction() {
    let mut offences = Vec::new();
    for (name, modules) in crates() {
        for (parent, mut uses) in uses(&modules) {
            // The workers of filesets run their transactions through the service.
            if name == "meta" && parent.is_empty() {
                uses.entry("filesets".to_owned())
                    .or_default()
                    .remove("service");
            }
            for circle in circles(&uses) {
                let circle: Vec<String> = circle.into_iter().collect();
                let place = [vec![name.clone(), "src".to_owned()], parent.clone()].concat();
                offences.push(format!("{}: {}", place.join("/"), circle.join(", ")));
            }
        }
    }
    files::expect_none("modules that import each other in a circle", &offences);
}

#[test]
fn a_circle_is_found_through_braces_and_relative_paths() {
    let modules: Modules = [
        ("a", "use crate::{\n    b::{self, X},\n    d,\n};"),
        ("b", "fn f() { super::c::g() }"),
        ("c", "use super::a as other;"),
        ("d", ""),
    ]
    .into_iter()
    .map(|(name, code)| (vec![name.to_owned()], code.to_owned()))
    .collect();
    let uses = &uses(&modules)[&Vec::new()];
    let expected: BTreeSet<String> = ["a", "b", "c"].map(str::to_owned).into();
    assert_eq!(circles(uses), BTreeSet::from([expected]));
}

#[test]
fn no_folder_has_more_than_20_modules() {
    for (top, modules) in crates() {
        let mut counts: BTreeMap<&[String], usize> = BTreeMap::new();
        for (_, parent) in modules.keys().filter_map(|path| path.split_last()) {
            *counts.entry(parent).or_default() += 1;
        }
        counts.retain(|_, count| *count > 20);
        assert!(counts.is_empty(), "{top}: group these modules: {counts:?}");
    }
}
