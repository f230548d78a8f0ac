//! Compiles the regular expressions of permissions and policies.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use fancy_regex::RegexBuilder;

use super::{Error, errors};

/// The longest expression, in bytes: an alternation of some dozens of names.
const PATTERN_BYTES_MAX: usize = 4_096;

/// The most steps back in one match. Names are short, so only an expression that explodes gets there.
const BACKTRACKS_MAX: usize = 100_000;

/// The most memory of one compiled part of an expression.
const COMPILED_BYTES_MAX: usize = 1 << 20;

/// The most expressions that are kept. Each takes some kilobytes.
const CACHED_MAX: usize = 4_096;

/// A compiled expression depends on nothing but its text, so all nodes of a process may share these.
static CACHE: Mutex<BTreeMap<String, Arc<Regex>>> = Mutex::new(BTreeMap::new());

/// A regular expression in Perl's syntax, which may match any part of a name.
#[derive(Debug)]
pub struct Regex(fancy_regex::Regex);

/// Compiles an expression, unless that has been done.
pub fn compile(pattern: &str) -> Result<Arc<Regex>, Error> {
    let cache = || CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(regex) = cache().get(pattern) {
        return Ok(Arc::clone(regex));
    }
    let regex = Arc::new(build(pattern)?);
    let mut cache = cache();
    if cache.len() >= CACHED_MAX {
        cache.pop_first();
    }
    cache.insert(pattern.to_owned(), Arc::clone(&regex));
    Ok(regex)
}

fn build(pattern: &str) -> Result<Regex, Error> {
    if pattern.len() > PATTERN_BYTES_MAX || pattern.contains(char::is_control) {
        return Err(errors::invalid_setting(format!(
            "a regular expression has at most {PATTERN_BYTES_MAX} bytes, and no control characters"
        )));
    }
    let built = RegexBuilder::new(pattern)
        .backtrack_limit(BACKTRACKS_MAX)
        .delegate_size_limit(COMPILED_BYTES_MAX)
        .build();
    let invalid =
        |error| errors::invalid_setting(format!("{pattern:?} is not a regular expression: {error}"));
    Ok(Regex(built.map_err(invalid)?))
}

impl Regex {
    /// Whether it matches a part of the name. It does not if finding out takes too many steps.
    pub fn is_match(&self, name: &str) -> bool {
        self.0.is_match(name).unwrap_or(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expression_may_look_ahead_and_cannot_run_away() {
        let not_reserved = compile(r"^(?!amq\.).*").unwrap();
        assert!(not_reserved.is_match("orders") && !not_reserved.is_match("amq.gen-1"));
        assert!(compile("der").unwrap().is_match("orders"));
        assert!(!compile(r"^(?=a)(a|aa|(?=a)a)*\1b").unwrap().is_match(&"a".repeat(255)));
        for invalid in ["(", "a\n", &"a".repeat(PATTERN_BYTES_MAX + 1), "((a{1000}){1000}){1000}"] {
            assert!(compile(invalid).is_err(), "{invalid:.20}");
        }
    }
}
