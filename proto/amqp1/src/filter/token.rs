//! Splits an SQL filter into tokens, and reads its literals and names.

use super::expression::{Expression, Scalar};
use super::properties;
use crate::{Condition, Error};

/// RabbitMQ's limit.
const CHARS_MAX: usize = 4_096;

/// RabbitMQ's limit. It also bounds the height of the tree.
const TOKENS_MAX: usize = 200;

const KEYWORDS: &[&str] = &["AND", "OR", "NOT", "LIKE", "ESCAPE", "IN", "IS", "NULL", "TRUE", "FALSE", "UTC"];
const UNSUPPORTED: &[&str] =
    &["EXISTS", "NAN", "INF", "LOWER", "UPPER", "LEFT", "RIGHT", "SUBSTRING", "DATE"];

pub(super) fn split(text: &str) -> Result<Vec<&str>, Error> {
    if text.chars().count() > CHARS_MAX {
        return Err(invalid(&format!("it may have {CHARS_MAX} characters")));
    }
    let (mut tokens, mut rest) = (Vec::new(), text.trim_ascii());
    while !rest.is_empty() {
        if tokens.len() == TOKENS_MAX {
            return Err(invalid(&format!("it may have {TOKENS_MAX} tokens")));
        }
        let length = length(rest.as_bytes()).ok_or_else(|| invalid(&format!("cannot read {rest}")))?;
        tokens.push(&rest[..length]);
        rest = rest[length..].trim_ascii();
    }
    Ok(tokens)
}

/// Reads a literal or a field's name.
pub(super) fn operand(token: &str) -> Result<Expression, Error> {
    let operand = match token.as_bytes() {
        b"TRUE" | b"FALSE" => Some(Expression::Constant(Scalar::Boolean(token == "TRUE"))),
        [b'0', b'x', digits @ ..] => hexadecimal(digits).map(Expression::Bytes),
        [b'0'..=b'9', ..] => number(token).map(Expression::Constant),
        [b'[', ..] => {
            Some(Expression::Application(token[1..token.len() - 1].replace("[[", "[").replace("]]", "]")))
        }
        [b'a'..=b'z' | b'A'..=b'Z', ..] => return field(token),
        _ => string(token).map(|text| Expression::Bytes(text.into())),
    };
    operand.ok_or_else(|| expected("a value", token))
}

pub(super) fn string(token: &str) -> Option<String> {
    let quote = token.get(..1).filter(|first| matches!(*first, "'" | "\""))?;
    Some(token[1..token.len() - 1].replace(&quote.repeat(2), quote))
}

pub(super) fn expected(what: &str, token: &str) -> Error {
    invalid(&format!("expected {what}, found {}", if token.is_empty() { "the end" } else { token }))
}

pub(super) fn invalid(why: &str) -> Error {
    Error::new(Condition::INVALID_FIELD, format!("invalid SQL filter: {why}"))
}

/// Returns the length of the first token, which begins and ends with an ASCII character.
fn length(text: &[u8]) -> Option<usize> {
    let end =
        |from: usize, within: fn(&u8) -> bool| from + text[from..].iter().copied().take_while(within).count();
    match text {
        [b'<', b'>', ..] | [b'<' | b'>' | b'!', b'=', ..] => Some(2),
        [b'=' | b'<' | b'>' | b'+' | b'-' | b'*' | b'/' | b'%' | b'(' | b')' | b',', ..] => Some(1),
        [quote @ (b'\'' | b'"'), ..] => quoted_length(text, *quote),
        [b'[', ..] => quoted_length(text, b']'),
        [b'0', b'x', _, ..] => Some(end(2, u8::is_ascii_hexdigit)),
        [b'0'..=b'9', ..] => {
            let at = end(0, |byte| matches!(byte, b'0'..=b'9' | b'.'));
            let has_exponent = matches!(text[at..], [b'E', b'+' | b'-' | b'0'..=b'9', ..]);
            Some(if has_exponent { end(at + 2, u8::is_ascii_digit) } else { at })
        }
        [b'a'..=b'z' | b'A'..=b'Z', ..] => {
            Some(end(0, |byte| byte.is_ascii_alphanumeric() || b"_.".contains(byte)))
        }
        _ => None,
    }
}

fn quoted_length(text: &[u8], close: u8) -> Option<usize> {
    let mut at = 1;
    loop {
        at += 1 + text[at..].iter().position(|byte| [text[0], close].contains(byte))?;
        // A doubled delimiter stands for itself.
        if text.get(at) != Some(&text[at - 1]) {
            return (text[at - 1] == close).then_some(at);
        }
        at += 1;
    }
}

fn hexadecimal(digits: &[u8]) -> Option<Vec<u8>> {
    let (pairs @ [_, ..], []) = digits.as_chunks::<2>() else { return None };
    pairs.iter().map(|pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok()).collect()
}

fn number(token: &str) -> Option<Scalar<'static>> {
    let float = || token.parse().ok().filter(|number: &f64| number.is_finite()).map(Scalar::Float);
    token.parse().ok().map(Scalar::Integer).or_else(float)
}

fn field(token: &str) -> Result<Expression, Error> {
    let is_among = |words: &[&str]| words.iter().any(|word| word.eq_ignore_ascii_case(token));
    let field = match token.split_once('.') {
        None if is_among(KEYWORDS) => return Err(expected("a value", &format!("the reserved word {token}"))),
        None => (!is_among(UNSUPPORTED)).then(|| Expression::Application(token.into())),
        Some((_, name)) if name.is_empty() || name.contains('.') => None,
        Some(("h" | "header", "priority")) => Some(Expression::Priority),
        Some(("p" | "properties", name)) => {
            properties::position(&name.replace('_', "-")).map(Expression::Property)
        }
        Some(("a" | "application_properties", key)) => Some(Expression::Application(key.into())),
        Some(_) => None,
    };
    field.ok_or_else(|| {
        let why = format!("SQL filters do not support {token}; for an application property, write [{token}]");
        Error::new(Condition::NOT_IMPLEMENTED, why)
    })
}
