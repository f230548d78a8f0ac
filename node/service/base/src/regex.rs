//! The regular expressions of permissions, policies and name filters, each bounded as a whole in bytes and in time.
//!
//! fancy-regex only parses them. Its own engine limits each part of an expression separately, and counts only the steps
//! that go back, so a few kilobytes can cost it seconds and hundreds of megabytes.

mod class;
mod program;
mod search;

use std::{collections::BTreeMap, sync::Arc};

use skein_node_env::lock::Mutex;

use self::program::Program;
use super::{Error, errors};

/// The most steps of one match: about a millisecond. The longest list of names, unanchored, needs most of them for the
/// longest name.
pub const STEPS_MAX: usize = 1 << 18;

/// The longest expression, in bytes: an alternation of some hundred names.
const PATTERN_BYTES_MAX: usize = 4_096;

/// The most memory of the cache: tens of thousands of ordinary expressions, or dozens of the largest.
const CACHE_BYTES_MAX: usize = 32 << 20;

/// A compiled expression depends on nothing but its text, so all nodes of a process may share these.
static CACHE: Mutex<Cache> = Mutex::new(Cache { regexes: BTreeMap::new(), bytes: 0 });

/// A regular expression in Perl's syntax, which may match any part of a name.
#[derive(Debug)]
pub struct Regex(Program);

#[derive(Default)]
struct Cache {
    regexes: BTreeMap<String, Arc<Regex>>,
    bytes: usize,
}

/// Compiles an expression that is used repeatedly, unless that has been done.
pub fn compile(pattern: &str) -> Result<Arc<Regex>, Error> {
    let cache = || CACHE.lock();
    if let Some(regex) = cache().regexes.get(pattern) {
        return Ok(Arc::clone(regex));
    }
    let regex = Arc::new(Regex::new(pattern)?);
    cache().insert(pattern, Arc::clone(&regex));
    Ok(regex)
}

impl Regex {
    /// Compiles an expression without caching it.
    pub fn new(pattern: &str) -> Result<Self, Error> {
        if pattern.len() > PATTERN_BYTES_MAX || pattern.contains(char::is_control) {
            return Err(errors::invalid_setting(format!(
                "a regular expression has at most {PATTERN_BYTES_MAX} bytes, and no control characters"
            )));
        }
        let invalid =
            |why| errors::invalid_setting(format!("{pattern:?} is not a regular expression: {why}"));
        Program::compile(pattern).map(Self).map_err(invalid)
    }

    /// Returns the memory that it takes.
    pub fn bytes(&self) -> usize {
        self.0.bytes()
    }

    /// Whether it matches a part of the name. It does not if finding out takes more than [`STEPS_MAX`].
    pub fn is_match(&self, name: &str) -> bool {
        self.is_match_within(name, &mut { STEPS_MAX }).unwrap_or(false)
    }

    /// Like [`Self::is_match`], with steps that several matches share. `None` if it runs out of steps.
    pub fn is_match_within(&self, name: &str, steps_left: &mut usize) -> Option<bool> {
        let allowed = STEPS_MAX.min(*steps_left);
        let (found, unused) = search::is_match(&self.0, name, allowed);
        *steps_left -= allowed - unused;
        found
    }
}

impl Cache {
    fn insert(&mut self, pattern: &str, regex: Arc<Regex>) {
        let bytes = |pattern: &str, regex: &Regex| pattern.len() + regex.bytes();
        self.bytes += bytes(pattern, &regex);
        while self.bytes > CACHE_BYTES_MAX
            && let Some((evicted, regex)) = self.regexes.pop_first()
        {
            self.bytes -= bytes(&evicted, &regex);
        }
        if let Some(replaced) = self.regexes.insert(pattern.to_owned(), regex) {
            self.bytes -= bytes(pattern, &replaced);
        }
    }
}

#[cfg(test)]
mod tests;
