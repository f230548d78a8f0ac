//! Parses filters from text.

use std::{collections::VecDeque, str::FromStr};

use skein_proto::patterns;

use super::Filter;

/// The maximum nesting depth of a filter. No node accepts deeper ones anyway.
const DEPTH_MAX: usize = 64;

/// The text is not a valid filter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{what}; write a filter such as \"key ~ orders.*.created and not header.region = eu\"")]
pub struct ParseFilterError {
    what: String,
}

/// A piece of the text.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Token {
    Open,
    Close,
    /// A word without quotes, which may be a keyword or an operator.
    Word(String),
    /// A text in quotes, which is never a keyword or an operator.
    Quoted(String),
}

impl FromStr for Filter {
    type Err = ParseFilterError;

    fn from_str(text: &str) -> Result<Self, ParseFilterError> {
        let mut parser = Parser { tokens: tokens(text)?.into(), depth: 0 };
        let filter = parser.any()?;
        match parser.tokens.pop_front() {
            None => Ok(filter),
            Some(token) => Err(error(format!("{} stands where the filter should end", token.text()))),
        }
    }
}

/// Returns a value as it is written in a filter, in quotes if necessary.
pub(super) fn quoted(value: &[u8]) -> String {
    let text = String::from_utf8_lossy(value);
    let is_plain = |c: char| !c.is_whitespace() && !"()'\"\\=~".contains(c);
    let is_special = KEYWORDS.contains(&&*text) || patterns::foreign_wildcard(&text).is_some();
    if !text.is_empty() && text.chars().all(is_plain) && !is_special {
        return text.into_owned();
    }
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "\\'"))
}

/// Words that must be quoted when they are used as a value.
const KEYWORDS: [&str; 10] = ["and", "or", "not", "exists", "all", "none", "key", "=", "^=", "~"];

/// The operators that need no blanks around them. An operator is listed before any that is a prefix of it.
const OPERATORS: [&str; 6] = ["==", "!=", "^=", "!~", "=", "~"];

/// Splits a word such as `key=a` where its operator begins.
fn split_at_operator(word: &str) -> (&str, &str) {
    let Some(at) = word.find(['=', '~']) else { return (word, "") };
    let subject = &word[..at];
    word.split_at(subject.strip_suffix(['!', '^']).unwrap_or(subject).len())
}

fn tokens(text: &str) -> Result<Vec<Token>, ParseFilterError> {
    let mut tokens = Vec::new();
    let mut rest = text.chars().peekable();
    while let Some(c) = rest.next() {
        match c {
            c if c.is_whitespace() => {}
            '(' => tokens.push(Token::Open),
            ')' => tokens.push(Token::Close),
            '\'' | '"' => tokens.push(Token::Quoted(quoted_text(c, &mut rest)?)),
            c => {
                let mut word = String::from(c);
                while let Some(c) = rest.next_if(|&c| !c.is_whitespace() && !"()'\"".contains(c)) {
                    word.push(c);
                }
                tokens.push(Token::Word(word));
            }
        }
    }
    Ok(tokens)
}

/// Reads the rest of a quoted string. A backslash escapes the next character.
fn quoted_text(quote: char, rest: &mut impl Iterator<Item = char>) -> Result<String, ParseFilterError> {
    let mut text = String::new();
    while let Some(c) = rest.next() {
        match c {
            c if c == quote => return Ok(text),
            '\\' => text.extend(rest.next()),
            c => text.push(c),
        }
    }
    Err(error(format!("a text in {quote} has no end")))
}

struct Parser {
    tokens: VecDeque<Token>,
    depth: usize,
}

impl Parser {
    fn any(&mut self) -> Result<Filter, ParseFilterError> {
        let first = self.all()?;
        let mut filters = vec![first];
        while self.take("or") {
            filters.push(self.all()?);
        }
        Ok(one_or(filters, Filter::Any))
    }

    fn all(&mut self) -> Result<Filter, ParseFilterError> {
        let mut filters = vec![self.one()?];
        while self.take("and") {
            filters.push(self.one()?);
        }
        Ok(one_or(filters, Filter::All))
    }

    fn one(&mut self) -> Result<Filter, ParseFilterError> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(error("the filter is too deep".to_owned()));
        }
        let filter = match self.tokens.pop_front() {
            Some(Token::Open) => {
                let filter = self.any()?;
                match self.tokens.pop_front() {
                    Some(Token::Close) => filter,
                    _ => return Err(error("a parenthesis is not closed".to_owned())),
                }
            }
            Some(Token::Word(word)) => self.test(&word)?,
            Some(token) => return Err(error(format!("{} stands where a test should begin", token.text()))),
            None => return Err(error("the filter ends where a test should begin".to_owned())),
        };
        self.depth -= 1;
        Ok(filter)
    }

    /// Reads the test that begins with this word.
    fn test(&mut self, word: &str) -> Result<Filter, ParseFilterError> {
        let (subject, rest) = split_at_operator(word);
        if !rest.is_empty() {
            // Otherwise `header.n>=5` would be about a header named "n>", and match nothing.
            if subject.ends_with(['<', '>', '*', '$', '|', ':']) {
                return Err(error(format!("{word:?} has an operator that filters do not have")));
            }
            self.tokens.push_front(Token::Word(rest.to_owned()));
        }
        match subject.to_ascii_lowercase().as_str() {
            "not" => Ok(self.one()?.negate()),
            "all" => Ok(Filter::All(Vec::new())),
            "none" => Ok(Filter::Any(Vec::new())),
            "key" => self.key(),
            lower if lower.starts_with("header.") => self.header(&subject["header.".len()..]),
            _ => Err(error(format!("{word:?} stands where a test should begin"))),
        }
    }

    fn key(&mut self) -> Result<Filter, ParseFilterError> {
        match self.operator("key")?.as_str() {
            "=" | "==" => Ok(Filter::key_equals(self.value()?)),
            "!=" => Ok(Filter::key_equals(self.value()?).negate()),
            "^=" => Ok(Filter::key_prefix(self.value()?)),
            "~" => Ok(Filter::key_matches(self.pattern()?)),
            "!~" => Ok(Filter::key_matches(self.pattern()?).negate()),
            other => Err(error(format!("{other:?} follows key, where =, !=, ^=, ~ or !~ should"))),
        }
    }

    fn header(&mut self, name: &str) -> Result<Filter, ParseFilterError> {
        // A name with blanks in it is in quotes.
        let name = match self.next_if(|token| name.is_empty() && matches!(token, Token::Quoted(_))) {
            Some(quoted) => quoted.into_text(),
            None => name.to_owned(),
        };
        if name.is_empty() {
            return Err(error("header. is followed by no name".to_owned()));
        }
        match self.operator(&name)?.as_str() {
            word if word.eq_ignore_ascii_case("exists") => Ok(Filter::header_exists(name)),
            "=" | "==" => Ok(Filter::header_equals(name, self.value()?)),
            "!=" => Ok(Filter::header_equals(name, self.value()?).negate()),
            "^=" => Ok(Filter::header_prefix(name, self.value()?)),
            other => Err(error(format!("{other:?} follows header.{name}, where =, !=, ^= or exists should"))),
        }
    }

    /// Reads an operator. A value that is attached to it becomes the next token.
    fn operator(&mut self, after: &str) -> Result<String, ParseFilterError> {
        let word = match self.tokens.pop_front() {
            Some(Token::Word(word)) => word,
            Some(token) => {
                return Err(error(format!("{} follows {after}, where an operator should", token.text())));
            }
            None => return Err(error(format!("nothing follows {after}"))),
        };
        let split = OPERATORS.into_iter().find_map(|operator| Some((operator, word.strip_prefix(operator)?)));
        let Some((operator, value)) = split else { return Ok(word) };
        // Such as `=~a`, or `=a,header.b=c`.
        if value.starts_with(['<', '>']) || value.contains(['=', '~']) {
            return Err(error(format!(
                "{word:?} is ambiguous; put blanks around the operator, or the value in quotes"
            )));
        }
        if !value.is_empty() {
            self.tokens.push_front(Token::Word(value.to_owned()));
        }
        Ok(operator.to_owned())
    }

    /// Reads a pattern. The wildcards of other brokers are refused unless they are quoted, in which case the node
    /// validates them: removing a binding that has such a wildcard requires naming it.
    fn pattern(&mut self) -> Result<String, ParseFilterError> {
        if let Some(Token::Word(word)) = self.tokens.front()
            && let Some(sentence) = patterns::foreign_wildcard(word)
        {
            return Err(error(sentence));
        }
        self.value()
    }

    fn value(&mut self) -> Result<String, ParseFilterError> {
        match self.tokens.pop_front() {
            Some(token @ (Token::Word(_) | Token::Quoted(_))) => Ok(token.into_text()),
            _ => Err(error("a value is missing".to_owned())),
        }
    }

    fn take(&mut self, keyword: &str) -> bool {
        self.next_if(|token| matches!(token, Token::Word(word) if word.eq_ignore_ascii_case(keyword)))
            .is_some()
    }

    fn next_if(&mut self, is_wanted: impl FnOnce(&Token) -> bool) -> Option<Token> {
        if self.tokens.front().is_some_and(is_wanted) { self.tokens.pop_front() } else { None }
    }
}

impl Token {
    fn text(&self) -> String {
        match self {
            Self::Open => "\"(\"".to_owned(),
            Self::Close => "\")\"".to_owned(),
            Self::Word(text) | Self::Quoted(text) => format!("{text:?}"),
        }
    }

    fn into_text(self) -> String {
        match self {
            Self::Open | Self::Close => String::new(),
            Self::Word(text) | Self::Quoted(text) => text,
        }
    }
}

fn one_or(mut filters: Vec<Filter>, list: impl FnOnce(Vec<Filter>) -> Filter) -> Filter {
    if filters.len() == 1 { filters.remove(0) } else { list(filters) }
}

fn error(what: String) -> ParseFilterError {
    ParseFilterError { what }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn any_filter() -> impl Strategy<Value = Filter> {
        let text = || "[a-c '\"()\\\\.=~>+!^]{1,6}|and|AND|not|exists|=|!=";
        let leaf = prop_oneof![
            text().prop_map(Filter::header_exists),
            (text(), text()).prop_map(|(name, value)| Filter::header_equals(name, value)),
            (text(), text()).prop_map(|(name, value)| Filter::header_prefix(name, value)),
            text().prop_map(Filter::key_equals),
            text().prop_map(Filter::key_prefix),
            text().prop_map(Filter::key_matches),
            Just(Filter::All(Vec::new())),
            Just(Filter::Any(Vec::new())),
        ];
        leaf.prop_recursive(4, 16, 3, |inner| {
            prop_oneof![
                vec(inner.clone(), 2..4).prop_map(Filter::All),
                vec(inner.clone(), 2..4).prop_map(Filter::Any),
                inner.prop_map(Filter::negate),
            ]
        })
    }

    proptest! {
        #[test]
        fn a_displayed_filter_parses_to_the_same_filter(filter in any_filter()) {
            let text = filter.to_string();
            prop_assert_eq!(text.parse(), Ok(filter.clone()), "{}", text);
            prop_assert_eq!(Filter::from_wire(filter.clone().into_wire()), Some(filter));
        }

        #[test]
        fn any_text_is_read_or_refused(text in ".{0,60}") {
            let _ = text.parse::<Filter>();
        }
    }

    #[test]
    fn operators_bind_by_precedence() {
        let filter: Filter = "key = a or not key ^= b and header.c exists".parse().unwrap();
        let both = Filter::key_prefix("b").negate().and(Filter::header_exists("c"));
        assert_eq!(filter, Filter::key_equals("a").or(both));
        let grouped: Filter = "(key = a or key = b) and header.c = 'd e'".parse().unwrap();
        let either = Filter::key_equals("a").or(Filter::key_equals("b"));
        assert_eq!(grouped, either.and(Filter::header_equals("c", "d e")));
    }

    #[test]
    fn the_spellings_of_other_languages_mean_the_same() {
        for (text, same) in [
            ("header.r=eu", "header.r = eu"),
            ("header.R= Eu AND key =a", "header.R = Eu and key = a"),
            ("header.'a b'==c OR header.d='e=f'", "header.'a b' = c or header.d = 'e=f'"),
            ("key!=a", "not key = a"),
            ("header.r != eu", "not header.r = eu"),
            ("(key^=a) And NOT header.t EXISTS", "key ^= a and not header.t exists"),
            ("key~a.* or key !~ b.#", "key ~ a.* or not key ~ b.#"),
            ("key = AND and key = a=b", "key = AND and key = 'a=b'"),
        ] {
            assert_eq!(text.parse::<Filter>().unwrap().to_string(), same);
        }
    }

    #[test]
    fn parse_errors_name_the_problem() {
        for (text, what) in [
            ("", "ends where a test should begin"),
            ("header.n>=5", "an operator that filters do not have"),
            ("key=~red", "is ambiguous"),
            ("key=a,header.b=c", "is ambiguous"),
            ("key=", "a value is missing"),
            ("=a", "stands where a test should begin"),
            ("key~orders.>", "write `#` for any number of words"),
            ("colour = red", "\"colour\" stands where a test should begin"),
            ("key", "nothing follows key"),
            ("key is a", "\"is\" follows key, where =, !=, ^=, ~ or !~ should"),
            ("key =", "a value is missing"),
            ("header. = 3", "header. is followed by no name"),
            ("header.a ~ b", "\"~\" follows header.a"),
            ("(key = a", "a parenthesis is not closed"),
            ("key = a b", "\"b\" stands where the filter should end"),
            ("key ~ orders.>", "write `#` for any number of words"),
            ("not key ~ sensors/+/heat", "write `*` for one word"),
            ("key = 'a", "has no end"),
        ] {
            let message = text.parse::<Filter>().unwrap_err().to_string();
            assert!(message.contains(what), "{text}: {message}");
        }
    }
}
