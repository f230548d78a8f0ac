//! Finds the paths that code names, such as `crate::log::Log`. Works on code without comments and literals.

use std::ops::Range;

use crate::tidy::source::word_positions;

/// A path in the code. `a::{b, c::d}` is two of them, `a::b` and `a::c::d`; `a::*` and `a::{self}` are `a`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Named {
    pub line: usize,
    pub path: String,
    /// The name after `as`; `*` for a glob.
    pub alias: Option<String>,
}

/// Returns the module path of a file, given its path below `src`.
pub(super) fn module_of(file: &str) -> Vec<&str> {
    let mut module: Vec<_> = file.trim_end_matches(".rs").split('/').collect();
    if matches!(module[..], [.., "mod"] | ["lib" | "main"]) {
        module.pop();
    }
    module
}

/// Returns the paths within the crate, all beginning with `crate`, and those into the crates that `is_root` accepts.
pub(super) fn named(code: &str, module: &[&str], is_root: impl Fn(&str) -> bool) -> Vec<Named> {
    let inline_modules = inline_modules(code);
    let mut found = Vec::new();
    for (at, word) in words(code) {
        let (before, after) = (&code[..at], &code[at + word.len()..]);
        // Otherwise the word is a variable, a visibility or the like.
        let is_path = after.starts_with("::") || before.ends_with("use ");
        let continues = before.strip_suffix("::").is_some_and(|before| before.ends_with(is_word_part));
        let is_relative = matches!(word, "self" | "super");
        if !is_path
            || continues
            || before.ends_with("pub(in ")
            || !(is_relative || word == "crate" || is_root(word))
        {
            continue;
        }
        let around = inline_modules.iter().filter(|(_, body)| body.contains(&at)).map(|(name, _)| *name);
        let here: Vec<_> = module.iter().copied().chain(around).collect();
        for mut named in tree_at(code, at) {
            if is_relative {
                named.path = absolute(&named.path, &here);
            }
            found.push(named);
        }
    }
    found
}

/// Reads the path that begins at `at`, and the paths in its braces.
pub(super) fn tree_at(code: &str, at: usize) -> Vec<Named> {
    let mut found = Vec::new();
    expand(code, &code[at..], "", &mut found);
    found
}

/// Returns every identifier and keyword, with its position.
pub(super) fn words(code: &str) -> impl Iterator<Item = (usize, &str)> {
    let starts =
        code.char_indices().filter(|&(at, char)| is_word_part(char) && !code[..at].ends_with(is_word_part));
    starts.map(|(at, _)| (at, first_word(&code[at..])))
}

/// Returns the position after the item, field or statement that begins at `at`.
pub(super) fn item_end(code: &str, at: usize) -> usize {
    let mut depth = 0_usize;
    for (offset, char) in code[at..].char_indices() {
        match char {
            '{' | '(' | '[' => depth += 1,
            '}' | ')' | ']' if depth == 0 => return at + offset,
            '}' if depth == 1 => return at + offset + 1,
            '}' | ')' | ']' => depth -= 1,
            ';' if depth == 0 => return at + offset + 1,
            _ => {}
        }
    }
    code.len()
}

pub(super) fn first_word(code: &str) -> &str {
    &code[..code.find(|char| !is_word_part(char)).unwrap_or(code.len())]
}

fn is_word_part(char: char) -> bool {
    char.is_alphanumeric() || char == '_'
}

/// Returns each `mod name { … }`, outer ones first. `super` means something else inside.
fn inline_modules(code: &str) -> Vec<(&str, Range<usize>)> {
    let module = |at: usize| {
        let rest = code[at + "mod".len()..].trim_start();
        let name = first_word(rest);
        rest[name.len()..].trim_start().starts_with('{').then(|| (name, at..item_end(code, at)))
    };
    word_positions(code, "mod").filter_map(module).collect()
}

fn absolute(path: &str, module: &[&str]) -> String {
    let mut absolute = module.to_vec();
    for part in path.split("::") {
        match part {
            "self" => {}
            "super" => absolute.truncate(absolute.len().saturating_sub(1)),
            part => absolute.push(part),
        }
    }
    absolute.insert(0, "crate");
    absolute.join("::")
}

/// Reads one path from the start of `rest`, which is the end of `code`. Returns the code after it.
fn expand<'a>(code: &str, rest: &'a str, prefix: &str, found: &mut Vec<Named>) -> &'a str {
    let line = || 1 + code[..code.len() - rest.len()].matches('\n').count();
    if let Some(after) = rest.strip_prefix('*') {
        found.push(Named { line: line(), path: prefix.to_owned(), alias: Some("*".to_owned()) });
        return after;
    }
    if let Some(mut list) = rest.strip_prefix('{') {
        loop {
            let item = list.trim_start_matches(|char: char| char == ',' || char.is_whitespace());
            if item.is_empty() || item.starts_with('}') {
                return item.strip_prefix('}').unwrap_or(item);
            }
            let after = expand(code, item, prefix, found);
            list = &after[after.find([',', '}']).unwrap_or(after.len())..];
        }
    }
    let word = first_word(rest);
    let path = match (prefix, word) {
        ("", word) => word.to_owned(),
        (prefix, "self" | "") => prefix.to_owned(),
        (prefix, word) => format!("{prefix}::{word}"),
    };
    let after = &rest[word.len()..];
    if let Some(inside) = after.strip_prefix("::") {
        return expand(code, inside, &path, found);
    }
    let alias = after.strip_prefix(" as ").map(|alias| first_word(alias).to_owned());
    found.push(Named { line: line(), path, alias });
    after
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expands_trees_and_makes_paths_absolute() {
        let code = "use super::{\n    a::{self, B as C},\n    d::*,\n};\n\
                    pub(in crate::x) fn f(self) { self::g::<u8>(); }\n\
                    mod inner { use super::super::E; }";
        let found = named(code, &["x", "y"], |_| false);
        let found: Vec<_> =
            found.iter().map(|named| (named.line, named.path.as_str(), named.alias.as_deref())).collect();
        let expected = [
            (2, "crate::x::a", None),
            (2, "crate::x::a::B", Some("C")),
            (3, "crate::x::d", Some("*")),
            (5, "crate::x::y::g", None),
            (6, "crate::x::E", None),
        ];
        assert_eq!(found, expected);
    }
}
