//! Matches keys with the patterns of declared bindings. Sorted patterns are a tree of words already: those that begin
//! with the same words lie together.

use skein_node_core::broker::{Destination, TopicBindings};

/// Adds to `matched` the patterns that a key matches, possibly more than once, and possibly such that no binding has.
///
/// Keys and patterns are split at dots, and the empty one has no words. The word `*` stands for one word and `#` for
/// any number; every other word, such as `a*` or an empty one, stands for itself. All patterns are followed side by
/// side, so that the work for a word is bounded by their number, however many `#` they have.
pub(super) fn matching<'a>(bindings: &'a TopicBindings, key: &[u8], matched: &mut Vec<&'a [u8]>) {
    let mut tree = Tree { bindings, buffer: Vec::with_capacity(64) };
    let (mut reached, mut next) = (Vec::new(), Vec::new());
    tree.reach(Some(PatternPrefix::Root), &mut reached);
    for word in key.split(|&byte| byte == b'.').filter(|_| !key.is_empty()) {
        for place in reached.drain(..) {
            // The prefixes after further `#` came with this one and stay too. Looking for them again, also by a word
            // that is `#` itself, would cost the square of their number.
            if place.words().rsplit(|&byte| byte == b'.').next() == Some(b"#") {
                next.push(place);
            }
            let literal = if word == b"#" { None } else { tree.step(place, word) };
            for after in [literal, tree.step(place, b"*")] {
                tree.reach(after, &mut next);
            }
        }
        next.sort_unstable();
        next.dedup();
        std::mem::swap(&mut reached, &mut next);
        if reached.is_empty() {
            return;
        }
    }
    matched.extend(reached.into_iter().map(PatternPrefix::words));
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

impl<'a> Tree<'a> {
    /// Returns the place after one more word; `None` if no pattern begins so.
    fn step(&mut self, from: PatternPrefix<'_>, word: &[u8]) -> Option<PatternPrefix<'a>> {
        self.buffer.clear();
        if let PatternPrefix::After(words) = from {
            self.buffer.extend_from_slice(words);
            self.buffer.push(b'.');
        }
        self.buffer.extend_from_slice(word);
        let first = self.bindings.starting_at(&self.buffer, Destination::MIN, &[]).next()?;
        first.key.get(..self.buffer.len()).filter(|words| **words == *self.buffer).map(PatternPrefix::After)
    }

    /// Adds a prefix, and the prefixes after each `#` that may stand for no word.
    fn reach(&mut self, mut place: Option<PatternPrefix<'a>>, reached: &mut Vec<PatternPrefix<'a>>) {
        while let Some(here) = place {
            reached.push(here);
            place = self.step(here, b"#");
        }
    }
}
