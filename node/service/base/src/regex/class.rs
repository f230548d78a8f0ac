//! Character classes. A name's character is tried in each case, since folding a wide class takes milliseconds.

use std::iter;

use regex_syntax::hir::{self, HirKind};

/// The operators of a class that do not commute with folding, apart from a negation of the whole.
const UNFOLDABLE: [&str; 8] = ["[^", "[:^", "{^", r"\P", "!=", "--", "&&", "~~"];

/// A set of characters.
#[derive(Debug)]
pub(super) struct Class {
    /// Sorted and disjoint.
    ranges: Box<[(char, char)]>,
    is_negated: bool,
    ignores_case: bool,
}

impl Class {
    /// Parses `\w`, `[a-z]` and the like.
    pub(super) fn parse(text: &str, ignores_case: bool) -> Result<Self, String> {
        let positive = match (text.strip_prefix("[^"), text.strip_prefix(r"\P")) {
            _ if !ignores_case => None,
            (Some(rest), _) => Some(format!("[{}{rest}", if rest.starts_with('^') { r"\" } else { "" })),
            (_, Some(rest)) => Some(format!(r"\p{rest}")),
            (None, None) => None,
        };
        let text = positive.as_deref().unwrap_or(text);
        if ignores_case && UNFOLDABLE.iter().any(|operator| text.contains(operator)) {
            return Err("a class that ignores case can be negated only as a whole".to_owned());
        }
        let parsed = regex_syntax::parse(text).map_err(|error| match error {
            regex_syntax::Error::Parse(error) => error.kind().to_string(),
            regex_syntax::Error::Translate(error) => error.kind().to_string(),
            error => error.to_string(),
        })?;
        let ranges = match parsed.kind() {
            HirKind::Class(hir::Class::Unicode(class)) => {
                class.iter().map(|range| (range.start(), range.end())).collect()
            }
            HirKind::Class(empty) if empty.is_empty() => Box::default(),
            HirKind::Literal(only) => {
                String::from_utf8_lossy(&only.0).chars().map(|only| (only, only)).collect()
            }
            _ => return Err(format!("{text} is not a class")),
        };
        Ok(Self { ranges, is_negated: positive.is_some(), ignores_case })
    }

    pub(super) fn contains(&self, character: char) -> bool {
        let has = |character: char| {
            let at = self.ranges.partition_point(|(_, last)| *last < character);
            self.ranges.get(at).is_some_and(|(first, _)| *first <= character)
        };
        self.is_negated != if self.ignores_case { cases(character).any(has) } else { has(character) }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of::<Self>() + size_of_val(&*self.ranges)
    }
}

pub(super) fn are_equal(left: char, right: char, ignores_case: bool) -> bool {
    left == right || ignores_case && cases(left).any(|case| case == right)
}

/// Returns a character, and the same in upper and in lower case.
fn cases(character: char) -> impl Iterator<Item = char> {
    fn only(mut mapped: impl ExactSizeIterator<Item = char>) -> Option<char> {
        if mapped.len() == 1 { mapped.next() } else { None }
    }
    // The capital of the dotless i is I, but Unicode does not fold the two.
    let upper = only(character.to_uppercase()).filter(|_| character != 'ı');
    iter::once(character).chain(upper).chain(only(upper.unwrap_or(character).to_lowercase()))
}
