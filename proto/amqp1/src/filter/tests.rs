//! Tests of all three filters, from their encoded form.

use bytes::BytesMut;
use proptest::prelude::*;

use super::Filter;
use super::like::Pattern;
use crate::message::Sections;
use crate::value::Value;
use crate::{Condition, Error, put};

const STANDARD: Value<'_> = value(0x80, &0x173_u64.to_be_bytes());
const APPLICATION: Value<'_> = value(0xa3, b"amqp:application-properties-filter");
const NULL: Value<'_> = value(0x40, &[]);
const CREATED: Value<'_> = value(0x83, &900_u64.to_be_bytes());

const fn value(code: u8, payload: &[u8]) -> Value<'_> {
    Value { code, payload }
}

fn text(text: &str) -> Value<'_> {
    value(0xa1, text.as_bytes())
}

fn put_map(out: &mut BytesMut, entries: &[(&str, Value<'_>)]) {
    put::map(out, |out| {
        entries.iter().flat_map(|(key, own)| [text(key), *own]).for_each(|own| put::value(out, own));
        entries.len() as u32
    });
}

fn sql(source: &str) -> Result<Filter, Error> {
    Filter::parse(value(0xa3, b"amqp:sql-filter"), text(source)).map(Option::unwrap)
}

fn map(descriptor: Value<'_>, entries: &[(&str, Value<'_>)]) -> Result<Filter, Error> {
    let mut out = BytesMut::new();
    put_map(&mut out, entries);
    Filter::parse(descriptor, Value::take(&mut &out[..]).unwrap()).map(Option::unwrap)
}

fn passes(filter: &Filter) -> bool {
    let mut out = BytesMut::from(&b"\x00\x53\x70\xc0\x04\x02\x41\x50\x09\x00\x53\x73"[..]);
    put::list(&mut out, |out| {
        for field in [value(0x53, &[3]), NULL, NULL, text("größe"), NULL, NULL, NULL, NULL, NULL, CREATED] {
            put::value(out, field);
        }
        10
    });
    put::descriptor(&mut out, 0x74);
    put_map(
        &mut out,
        &[
            ("n", value(0x54, &[7])),
            ("huge", value(0x80, &[0xff; 8])),
            ("half", value(0x72, &0.5_f32.to_be_bytes())),
            ("yes", value(0x56, &[1])),
            ("raw", value(0xa0, b"a\xff")),
            ("decimal", value(0x74, &[1; 4])),
            ("nil", NULL),
            ("s", text("&it's 5%")),
            ("x[0]", value(0xa3, b"sym")),
        ],
    );
    out.extend_from_slice(b"\x00\x53\x75\xa0\x00");
    filter.matches(&Sections::parse(&out).unwrap(), 1_000)
}

#[test]
fn sql_is_true_false_or_unknown() {
    for (truth, sources) in [
        (Some(true), "n=7; a.n = 7.0; n <> '7'; n != 8; n >= 7; n <= 7; half < 1; 'b' > 'ab'; yes = TRUE"),
        (Some(true), "1 + 2 * 3 = n; (1 + 2) * 3 = 9; n-2-1 = 4; n / 2 = 3.5; -n % 4 = -3; +half = 5.0E-1"),
        (Some(true), "huge = 18446744073709551615; huge - 1 < huge; half * 4 - half = 1.5; raw = 0x61FF"),
        (Some(true), "s = '&it''s 5%'; s = \"&it's 5%\"; [x[[0]]] = 'sym'; 7 IN (1, n); n NOT IN (1, nil)"),
        (Some(true), "h.priority = 9; properties.message_id = 3; UTC() - p.creation_time = 100"),
        (Some(true), "nil IS NULL; p.group_id IS NULL; n IS NOT NULL; nil OR yes; yes OR yes AND FALSE"),
        (Some(true), "p.subject LIKE 'gr__e'; s LIKE '%5!%' ESCAPE '!'; s NOT LIKE 'it%'; raw LIKE 'a%'"),
        (Some(false), "n < 7; n > 7; n > 'a'; yes > FALSE; nil AND FALSE; FALSE AND nil; FALSE OR FALSE"),
        (Some(false), "NOT FALSE AND FALSE; NOT n = 7; n IN ('7'); s LIKE '&!%' ESCAPE '!'; N IS NOT NULL"),
        (None, "n; nil = nil; absent <> 1; nil AND yes; yes AND n; nil OR FALSE; nil IN (1); n LIKE '7'"),
        (None, "n / 0 = 1; n % 0 = 1; half % 2 = 1; s + 1 = 1; -s = 1; huge * huge > 0"),
    ] {
        for source in sources.split("; ") {
            assert_eq!(passes(&sql(source).unwrap()), truth == Some(true), "{source}");
            assert_eq!(passes(&sql(&format!("NOT ({source})")).unwrap()), truth == Some(false), "{source}");
        }
    }
    let bare = Sections::parse(b"\x00\x53\x75\xa0\x00").unwrap();
    assert!(sql("header.priority = 4 AND p.to IS NULL AND n IS NULL").unwrap().matches(&bare, 0));
}

#[test]
fn bad_sql_is_refused() {
    for (condition, sources) in [
        (Condition::INVALID_FIELD, "; n n; n =; (n; n); 1 < n < 9; n and n; true; n = NULL; n IN (); UTC; é"),
        (Condition::INVALID_FIELD, "'a''; [a[b]; 0x; (0x); 0xABC; 1.2.3; 1.0E999; s LIKE s; n IS 1; n NOT"),
        (Condition::INVALID_FIELD, "s LIKE 'a' ESCAPE 'a'; s LIKE 'a' ESCAPE ''; s LIKE 'a' ESCAPE 'xy'"),
        (Condition::NOT_IMPLEMENTED, "UPPER(s) = 'A'; date = 1; h.ttl > 1; m.key = 1; p.colour = 1; a.b.c"),
    ] {
        for source in sources.split("; ") {
            assert_eq!(sql(source).expect_err(source).condition, condition, "{source}");
        }
    }
}

#[test]
fn sql_works_up_to_its_limits() {
    let check = |limit: usize, source: fn(usize) -> String| {
        assert!(passes(&sql(&source(limit)).unwrap()));
        assert!(sql(&source(limit + 1)).unwrap_err().description.contains(&limit.to_string()));
    };
    check(4_096, |count| format!("s<'{}'", "é".repeat(count - 4)));
    check(200, |count| "NOT ".repeat(count - 1) + "FALSE");
    check(32, |count| format!("(yes) AND {}yes{}", "(".repeat(count), ")".repeat(count)));
    check(128, |count| format!("'{}' LIKE '%{}%'", "a".repeat(count), "_".repeat(count)));
}

#[test]
fn property_filters_match_or_are_refused() {
    for (descriptor, key, reference, outcome) in [
        (STANDARD, "subject", text("größe"), Some(true)),
        (STANDARD, "subject", text("grö"), Some(false)),
        (STANDARD, "subject", text("&p:grö"), Some(true)),
        (STANDARD, "subject", text("&s:grö"), Some(false)),
        (STANDARD, "subject", text("&s:ße"), Some(true)),
        (STANDARD, "subject", text("&p:ße"), Some(false)),
        (STANDARD, "to", text("&p:"), Some(false)),
        (STANDARD, "creation-time", CREATED, Some(true)),
        (STANDARD, "subject", CREATED, None),
        (STANDARD, "colour", text("red"), None),
        (APPLICATION, "s", text("&&it's 5%"), Some(true)),
        (APPLICATION, "s", value(0xa3, b"&it's 5%"), Some(true)),
        (APPLICATION, "s", text("&it's 5%"), None),
        (APPLICATION, "n", value(0x82, &7_f64.to_be_bytes()), Some(true)),
        (APPLICATION, "n", value(0x45, &[]), None),
        (APPLICATION, "decimal", value(0x74, &[1; 4]), Some(true)),
        (APPLICATION, "decimal", value(0x74, &[2; 4]), Some(false)),
        (APPLICATION, "nil", NULL, Some(true)),
        (APPLICATION, "absent", NULL, Some(false)),
        (APPLICATION, "s", text(&"a".repeat(16_384)), None),
    ] {
        assert_eq!(map(descriptor, &[(key, reference)]).as_ref().ok().map(passes), outcome, "{reference:?}");
    }
    assert!(!passes(&map(APPLICATION, &[("n", NULL), ("absent", NULL), ("s", NULL)]).unwrap()));
    assert!(passes(&map(APPLICATION, &[("n", NULL); 16]).unwrap()));
    assert!(map(APPLICATION, &[("n", NULL); 17]).is_err());
    assert!(map(APPLICATION, &[]).is_err());
    assert!(Filter::parse(STANDARD, NULL).is_err());
    assert!(Filter::parse(text("rabbitmq:stream-filter"), NULL).unwrap().is_none());
}

#[test]
fn like_handles_near_misses_in_a_large_value() {
    let large = "a".repeat(1 << 20);
    for start in ["a".repeat(4_000), "a_".repeat(63), "a%".repeat(2_000)] {
        let pattern = Pattern::parse(&format!("%{start}b%"), None).unwrap();
        assert!(!pattern.matches(&large));
        assert!(pattern.matches(&format!("{large}b")));
    }
}

fn backtrack(pattern: &[char], text: &[char]) -> bool {
    match (pattern, text) {
        (['%', rest @ ..], _) => (0..=text.len()).any(|skipped| backtrack(rest, &text[skipped..])),
        ([own, rest @ ..], [next, text @ ..]) => (*own == '_' || own == next) && backtrack(rest, text),
        _ => pattern.is_empty() && text.is_empty(),
    }
}

proptest! {
    #[test]
    fn like_agrees_with_backtracking(pattern in "[aé_]{0,2}(%[aé_]{0,3}){0,3}", text in "[aé]{0,10}") {
        let expected = backtrack(&Vec::from_iter(pattern.chars()), &Vec::from_iter(text.chars()));
        prop_assert_eq!(Pattern::parse(&pattern, None).unwrap().matches(&text), expected);
    }

    #[test]
    fn no_sql_panics(source in r#"([-nsé01xE.'"()%<=, \[\]]| LIKE | IN |NOT ){0,8}"#) {
        _ = sql(&source).as_ref().map(passes);
    }
}
