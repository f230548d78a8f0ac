//! Matches keys with the patterns of declared bindings. Sorted patterns are a tree of words already: those that begin
//! with the same words lie together.

use skein_node_core::broker::{Destination, TopicBindings};

use crate::wildcards::{self, PatternTree};

/// Adds to `matched` the patterns that a key matches, possibly more than once, and possibly such that no binding has.
///
/// Keys and patterns are split at dots, and the empty one has no words. The word `*` stands for one word and `#` for
/// any number; every other word, such as `a*` or an empty one, stands for itself.
pub(super) fn matching<'a>(bindings: &'a TopicBindings, key: &[u8], matched: &mut Vec<&'a [u8]>) {
    let tree = Tree { bindings, buffer: Vec::with_capacity(64) };
    let words = wildcards::words(key).filter(|_| !key.is_empty());
    matched.extend(wildcards::matching(tree, words).into_iter().map(PatternPrefix::words));
}

/// The first words of some patterns.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PatternPrefix<'a> {
    Root,
    /// One or more words, with dots between them.
    After(&'a [u8]),
}

impl<'a> PatternPrefix<'a> {
    const fn words(self) -> &'a [u8] {
        match self {
            Self::Root => &[],
            Self::After(words) => words,
        }
    }
}

struct Tree<'a> {
    bindings: &'a TopicBindings,
    buffer: Vec<u8>,
}

impl<'a> PatternTree for Tree<'a> {
    type Node = PatternPrefix<'a>;
    const ROOT: Self::Node = PatternPrefix::Root;

    fn child(&mut self, from: PatternPrefix<'a>, word: &[u8]) -> Option<PatternPrefix<'a>> {
        self.buffer.clear();
        if let PatternPrefix::After(words) = from {
            self.buffer.extend_from_slice(words);
            self.buffer.push(b'.');
        }
        self.buffer.extend_from_slice(word);
        let first = self.bindings.starting_at(&self.buffer, Destination::MIN, &[]).next()?;
        first.key.get(..self.buffer.len()).filter(|words| **words == *self.buffer).map(PatternPrefix::After)
    }

    fn ends_with_hash(&self, prefix: Self::Node) -> bool {
        wildcards::words(prefix.words()).next_back() == Some(b"#")
    }
}
