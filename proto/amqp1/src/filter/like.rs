//! Matches `LIKE` patterns in linear time.

use std::collections::BTreeMap;

/// The longest part between two `%` that has a `_`. The search takes one bit for each character.
const WILDCARD_PART_CHARS_MAX: usize = u128::BITS as usize;

/// A pattern, split at each `%`. A character of `None` is `_`.
#[derive(Debug)]
pub(super) struct Pattern {
    prefix: Vec<Option<char>>,
    middle: Vec<Search>,
    /// `None` if there is no `%`.
    suffix: Option<Vec<Option<char>>>,
}

#[derive(Debug)]
enum Search {
    Literal(String),
    /// The shift-and algorithm. A mask has a bit for each position at which its character fits.
    Wildcards {
        masks: BTreeMap<char, u128>,
        any: u128,
        last: u128,
    },
}

impl Pattern {
    pub(super) fn parse(text: &str, escape: Option<char>) -> Result<Self, String> {
        let mut pattern = Self { prefix: Vec::new(), middle: Vec::new(), suffix: None };
        let mut chars = text.chars();
        while let Some(next) = chars.next() {
            let part = pattern.suffix.as_mut().unwrap_or(&mut pattern.prefix);
            if Some(next) == escape {
                part.push(Some(chars.next().ok_or("a LIKE pattern ends with its escape character")?));
            } else if next != '%' {
                part.push((next != '_').then_some(next));
            } else if let Some(part) = pattern.suffix.replace(Vec::new()) {
                pattern.middle.push(Search::new(&part)?);
            }
        }
        Ok(pattern)
    }

    pub(super) fn matches(&self, text: &str) -> bool {
        let fits = |own: Option<char>, next: Option<char>| next.is_some() && (own.is_none() || own == next);
        let mut rest = text.chars();
        // The leftmost match of each part leaves the most for the others, so nothing backtracks.
        self.prefix.iter().all(|own| fits(*own, rest.next()))
            && self.suffix.iter().flatten().rev().all(|own| fits(*own, rest.next_back()))
            && (self.suffix.is_some() || rest.as_str().is_empty())
            && self.middle.iter().try_fold(rest.as_str(), |rest, search| search.skip(rest)).is_some()
    }
}

impl Search {
    fn new(part: &[Option<char>]) -> Result<Self, String> {
        if let Some(literal) = part.iter().copied().collect() {
            return Ok(Self::Literal(literal));
        }
        if part.len() > WILDCARD_PART_CHARS_MAX {
            return Err(format!("between two %, text with _ may have {WILDCARD_PART_CHARS_MAX} characters"));
        }
        let (mut masks, mut any) = (BTreeMap::new(), 0);
        for (position, own) in part.iter().enumerate() {
            *own.map_or(&mut any, |own| masks.entry(own).or_default()) |= 1 << position;
        }
        Ok(Self::Wildcards { masks, any, last: 1 << (part.len() - 1) })
    }

    /// Returns the text after the first match.
    fn skip<'a>(&self, text: &'a str) -> Option<&'a str> {
        match self {
            Self::Literal(literal) => Some(text.split_once(literal.as_str())?.1),
            Self::Wildcards { masks, any, last } => {
                let (mut rest, mut matched) = (text.chars(), 0_u128);
                while matched & last == 0 {
                    matched = ((matched << 1) | 1) & (any | masks.get(&rest.next()?).unwrap_or(&0));
                }
                Some(rest.as_str())
            }
        }
    }
}
