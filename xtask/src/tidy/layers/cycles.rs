//! Finds cycles among the modules of a crate.
//!
//! A module depends on another if its production code names something in it: by `crate::` or `super::`, through a
//! re-export of their parent, or through a glob of their parent. Tests may name anything. A call of a method that is
//! implemented in another module than its type is not seen.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::paths::{self, Named};
use crate::{
    repository::Repository,
    tidy::{
        Finding,
        source::{Source, word_positions},
    },
};

/// A crate whose top-level modules must not form a cycle.
struct Scope<'s> {
    /// The crate's sources.
    src: &'s str,
}

/// This crate is exempt: its conversions of nested JSON call each other.
const EXEMPT: &str = "node/listeners/http/src/";

/// The graph node for the items that the parent defines itself.
const PARENT: &str = "(parent)";

/// A file of a scope, without its test code.
struct Production<'a> {
    path: &'a str,
    module: Vec<&'a str>,
    code: String,
}

/// For each module, the modules that it names, and the first file and line where it does.
type Graph<'a> = BTreeMap<String, BTreeMap<String, (&'a str, usize)>>;

/// The names in a scope's parent module.
#[derive(Default)]
struct Names {
    /// The child that each name stands for or comes from; `None` if it comes from outside the scope.
    origins: BTreeMap<String, Option<String>>,
    /// The children that the parent imports with a glob.
    globbed: Vec<String>,
}

pub(in crate::tidy) fn check(repository: &Repository, findings: &mut Vec<Finding>) {
    let crates = repository.files.iter().filter_map(|file| file.path.strip_suffix("lib.rs"));
    for src in crates.filter(|src| (src.starts_with("node/") && *src != EXEMPT) || *src == "client/src/") {
        let scope = Scope { src };
        let graph = Scope::graph(&scope.production(repository));
        for (from, edges) in &graph {
            for (to, &(path, line)) in edges {
                if let Some(back) = shortest_way(&graph, to, from) {
                    let what = format!(
                        "{from} → {}: move what they share into a module below them",
                        back.join(" → ")
                    );
                    findings.push(Finding::new(path, line, "cycle", what));
                }
            }
        }
    }
}

impl Scope<'_> {
    fn production<'a>(&self, repository: &'a Repository) -> Vec<Production<'a>> {
        let mut files = Vec::new();
        let mut test_modules = Vec::new();
        for file in repository.files.iter().filter(|file| file.is_rust()) {
            let Some(module) = file.path.strip_prefix(self.src).map(paths::module_of) else { continue };
            // A program is a crate of its own.
            if !file.path.ends_with("/main.rs") {
                let (code, declared) = without_tests(Source::new(file).code);
                test_modules.extend(declared.into_iter().map(|name| (module.clone(), name)));
                files.push(Production { path: &file.path, module, code });
            }
        }
        files.retain(|file| {
            !test_modules.iter().any(|(parent, name)| {
                file.module.starts_with(parent) && file.module.get(parent.len()) == Some(&name.as_str())
            })
        });
        files
    }

    fn graph<'a>(files: &[Production<'a>]) -> Graph<'a> {
        let names = Self::names(files);
        let mut graph = Graph::new();
        for file in files {
            let (from, named) = match file.module.first() {
                Some(child) => (*child, Self::named_in(&file.code, &file.module, &names, false)),
                None => (PARENT, Self::named_in(&without_imports(&file.code), &file.module, &names, true)),
            };
            for (line, to) in named.into_iter().filter(|(_, to)| to != from) {
                graph.entry(from.to_owned()).or_default().entry(to).or_insert((file.path, line));
            }
        }
        graph
    }

    fn names(files: &[Production<'_>]) -> Names {
        let children: BTreeSet<_> = files.iter().filter_map(|file| file.module.first().copied()).collect();
        let mut names = Names::default();
        if let Some(Production { code, .. }) = files.iter().find(|file| file.module.is_empty()) {
            let imports = word_positions(code, "use").flat_map(|at| paths::tree_at(code, at + "use ".len()));
            for Named { path, alias, .. } in imports {
                let inside = Self::inside(&path).or(path.strip_prefix("self::")).unwrap_or(&path);
                let child = children.get(paths::first_word(inside)).map(|child| (*child).to_owned());
                match alias.as_deref().or(path.rsplit("::").next()) {
                    Some("*") => names.globbed.extend(child),
                    Some(name) => drop(names.origins.insert(name.to_owned(), child)),
                    None => {}
                }
            }
        }
        names.origins.extend(children.iter().map(|child| ((*child).to_owned(), Some((*child).to_owned()))));
        names
    }

    /// Returns the children that some code names, each with a line. If the parent's names are in scope there, as they
    /// are after `use super::*`, every word counts.
    fn named_in(code: &str, module: &[&str], names: &Names, mut are_in_scope: bool) -> Vec<(usize, String)> {
        let mut found = Vec::new();
        for Named { line, path, .. } in paths::named(code, module, |_| false) {
            match Self::inside(&path).map(paths::first_word) {
                Some("") => are_in_scope = true,
                Some(name) => match names.origins.get(name) {
                    Some(child) => found.extend(child.iter().map(|child| (line, child.clone()))),
                    None => {
                        found.push((line, PARENT.to_owned()));
                        found.extend(names.globbed.iter().map(|child| (line, child.clone())));
                    }
                },
                None => {}
            }
        }
        for (at, word) in paths::words(code).filter(|_| are_in_scope) {
            let Some(Some(child)) = names.origins.get(word) else { continue };
            // A variable may have a module's name.
            if word != child || code[at + word.len()..].starts_with("::") {
                found.push((1 + code[..at].matches('\n').count(), child.clone()));
            }
        }
        found
    }

    /// Returns an absolute path without its leading `crate`.
    fn inside(path: &str) -> Option<&str> {
        if path == "crate" { Some("") } else { path.strip_prefix("crate::") }
    }
}

/// Blanks the items that only tests and fuzz targets compile. Also returns the modules that are declared among them.
fn without_tests(mut code: String) -> (String, Vec<String>) {
    let mut modules = Vec::new();
    for attribute in ["#[cfg(test)]", "#[cfg(any(test,", "#[cfg(all(test,"] {
        while let Some(at) = code.find(attribute) {
            let mut end = paths::item_end(&code, at);
            // A field ends with its line, and what follows it is production code again.
            if let Some(field_end) =
                code[at..end].find(",\n").filter(|&comma| !code[at..at + comma].contains('{'))
            {
                end = at + field_end;
            }
            if let Some((_, name)) = code[at..end].strip_suffix(';').and_then(|item| item.rsplit_once("mod "))
            {
                modules.push(name.to_owned());
            }
            blank(&mut code, at, end);
        }
    }
    (code, modules)
}

/// Blanks `use` items: a re-export is not a dependency.
fn without_imports(code: &str) -> String {
    let mut rest = code.to_owned();
    for at in word_positions(code, "use") {
        blank(&mut rest, at, paths::item_end(code, at));
    }
    rest
}

/// Replaces code with spaces. Line numbers and positions are unchanged.
fn blank(code: &mut String, from: usize, to: usize) {
    let spaces: String = code[from..to].bytes().map(|byte| if byte == b'\n' { '\n' } else { ' ' }).collect();
    code.replace_range(from..to, &spaces);
}

/// Returns the modules on a shortest path from one to another, both included.
fn shortest_way<'a>(graph: &'a Graph<'_>, from: &'a str, to: &str) -> Option<Vec<&'a str>> {
    let mut seen = BTreeSet::from([from]);
    let mut ways = VecDeque::from([vec![from]]);
    while let Some(way) = ways.pop_front() {
        let last = *way.last()?;
        if last == to {
            return Some(way);
        }
        for next in graph.get(last).into_iter().flat_map(BTreeMap::keys) {
            if seen.insert(next) {
                ways.push_back([&way[..], &[next.as_str()]].concat());
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cycles(files: &[(&str, &str)]) -> Vec<String> {
        let mut findings = Vec::new();
        check(&Repository::of(files), &mut findings);
        findings.iter().map(Finding::to_string).collect()
    }

    /// Whether there is a cycle if `high` names `low`, and a file of `low` has this code.
    fn points_up(file: &str, code: &str) -> bool {
        let parent = "mod high;\nmod low;\npub use high::{High, High as Other};\npub use std::io::Error;\n\
                      pub type Alias = High;";
        let path = format!("node/raft/src/{file}");
        let high = ("node/raft/src/high.rs", "use super::low::Low;");
        !cycles(&[("node/raft/src/lib.rs", parent), high, (&path, code)]).is_empty()
    }

    #[test]
    fn finds_a_cycle_however_it_is_spelled() {
        let cases = [
            ("low.rs", "use super::high::High;"),
            ("low.rs", "use crate::{Error, high::High};"),
            ("low.rs", "use super::{high as other};"),
            ("low.rs", "fn f() { super::high::g(); }"),
            ("low/mod.rs", "use super::high::*;"),
            ("low/deep.rs", "use super::super::high::High;"),
            ("low.rs", "mod inner { use super::super::high::High; }"),
            ("low.rs", "use super::High;"),
            ("low.rs", "use crate::Other;"),
            ("low.rs", "use super::Alias;"),
            ("low.rs", "use super::*;\nfn f(_: High) {}"),
            ("low.rs", "fn f() { crate::high::g(); }"),
            ("low.rs", "#[cfg(test)]\nuse std::{fmt, io};\nuse super::High;"),
            ("low.rs", "struct Low {\n#[cfg(test)]\na: u8,\nb: super::High,\n}"),
        ];
        for (file, code) in cases {
            assert!(points_up(file, code), "{file}: {code}");
        }
    }

    #[test]
    fn prose_tests_and_namesakes_are_no_dependencies() {
        let cases = [
            ("low.rs", "/// See [`super::high`].\nconst A: &str = \"super::High\";"),
            ("low.rs", "#[cfg(test)]\nmod tests {\n    use crate::High;\n}"),
            ("low/deep.rs", "use super::high::High;"),
            ("low.rs", "use other::high::High;"),
            ("low.rs", "use super::Error;"),
            ("low.rs", "use super::*;\nfn f(high: u8) {}"),
            ("low.rs", "pub(crate) struct High;"),
        ];
        for (file, code) in cases {
            assert!(!points_up(file, code), "{file}: {code}");
        }
    }

    #[test]
    fn a_file_is_a_test_if_it_is_declared_as_one() {
        let with = |declaration| {
            cycles(&[
                ("client/src/lib.rs", ""),
                ("client/src/a.rs", declaration),
                ("client/src/a/checks.rs", "use crate::b::B;"),
                ("client/src/b.rs", "use crate::a::A;"),
            ])
        };
        assert_eq!(with("#[cfg(test)]\nmod checks;"), [""; 0]);
        assert_eq!(with("mod checks;").len(), 2);
    }

    #[test]
    fn reports_each_step_of_a_cycle_and_nothing_that_only_leads_to_it() {
        let found = cycles(&[
            ("client/src/lib.rs", "pub use crate::{a::A, c::*};"),
            ("client/src/a.rs", "use crate::b::B;"),
            ("client/src/b.rs", "\nuse crate::C;"),
            ("client/src/c.rs", "use crate::A;"),
            ("client/src/d.rs", "use crate::A;"),
        ]);
        let steps: Vec<_> = found.iter().filter_map(|finding| finding.split(": move").next()).collect();
        let expected = [
            "client/src/a.rs:1: cycle: a → b → c → a",
            "client/src/b.rs:2: cycle: b → c → a → b",
            "client/src/c.rs:1: cycle: c → a → b → c",
        ];
        assert_eq!(steps, expected);
    }
}
