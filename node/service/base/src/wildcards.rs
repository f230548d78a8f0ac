//! Matches dot-separated keys with patterns in which `*` stands for one word and `#` for any number of words.

/// Patterns as a tree of words. Each node is a prefix of some patterns.
pub(crate) trait PatternTree {
    type Node: Copy + Ord;

    /// The empty prefix.
    const ROOT: Self::Node;

    /// Extends a prefix by a word or a wildcard; `None` if no pattern continues so.
    fn child(&mut self, node: Self::Node, word: &[u8]) -> Option<Self::Node>;

    /// Whether the last word of the prefix is `#`.
    fn ends_with_hash(&self, node: Self::Node) -> bool;
}

pub(crate) fn words(key: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    key.split(|&byte| byte == b'.')
}

/// Returns the nodes whose prefixes match the words, each once. All patterns are followed side by side, so the work per
/// word is bounded by the size of the tree, however many `#` it has.
pub(crate) fn matching<'a, T: PatternTree>(
    mut tree: T,
    words: impl Iterator<Item = &'a [u8]>,
) -> Vec<T::Node> {
    let (mut active, mut next) = (Vec::new(), Vec::new());
    activate(&mut tree, Some(T::ROOT), &mut active);
    for word in words {
        for node in active.drain(..) {
            // The nodes after further `#` are active already. Looking them up again, also for a word that is `#`
            // itself, would cost the square of their number.
            if tree.ends_with_hash(node) {
                next.push(node);
            }
            let literal = if word == b"#" { None } else { tree.child(node, word) };
            for child in [literal, tree.child(node, b"*")] {
                activate(&mut tree, child, &mut next);
            }
        }
        next.sort_unstable();
        next.dedup();
        std::mem::swap(&mut active, &mut next);
        if active.is_empty() {
            break;
        }
    }
    active
}

/// Adds a node, and the nodes after each following `#`, which may stand for no word.
fn activate<T: PatternTree>(tree: &mut T, mut node: Option<T::Node>, active: &mut Vec<T::Node>) {
    while let Some(current) = node {
        active.push(current);
        node = tree.child(current, b"#");
    }
}

/// The words of a single pattern. A node is the length of a prefix.
impl PatternTree for &[Vec<u8>] {
    type Node = usize;
    const ROOT: usize = 0;

    fn child(&mut self, length: usize, word: &[u8]) -> Option<usize> {
        (self.get(length)? == word).then_some(length + 1)
    }

    fn ends_with_hash(&self, length: usize) -> bool {
        self[..length].last().is_some_and(|word| word == b"#")
    }
}
