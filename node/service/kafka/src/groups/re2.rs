//! Compiles the regular expressions of subscriptions, which are in the dialect of RE2/J. Matching takes linear time.
//!
//! Rust's dialect differs in syntax (`\Q`, literal braces, octal escapes) and in semantics (`\w`, `[[a]`, `[a&&b]`), so
//! this parses the text itself. The result is only for names of topics: short, ASCII, and of one line.

use std::collections::BTreeSet;

use regex_automata::meta::{self, Regex};
use regex_syntax::hir::{Class, ClassBytes, ClassBytesRange, Hir, Look, Repetition};

use crate::topics::NAME_BYTES_MAX;

/// The greatest count of a repetition in RE2.
const COUNT_MAX: u32 = 1_000;

/// The deepest nesting of groups, and of operators. Parsing and compiling recurse, and must fit a thread's stack.
const DEPTH_MAX: usize = 100;
const TOO_DEEP: &str = "it is nested too deeply";

/// The Unicode classes of RE2/J that have no character of a topic's name.
const FOREIGN_CLASSES: &str = "\
    C Cc Cf Co Cs Lm Lo Lt M Mc Me Mn Nl No Pe Pf Pi Ps S Sc Sk Sm So Z Zl Zp Zs Arabic Armenian Avestan Balinese \
    Bamum Batak Bengali Bopomofo Brahmi Braille Buginese Buhid Canadian_Aboriginal Carian Cham Cherokee Coptic \
    Cuneiform Cypriot Cyrillic Deseret Devanagari Egyptian_Hieroglyphs Ethiopic Georgian Glagolitic Gothic Greek \
    Gujarati Gurmukhi Han Hangul Hanunoo Hebrew Hiragana Imperial_Aramaic Inherited Inscriptional_Pahlavi \
    Inscriptional_Parthian Javanese Kaithi Kannada Katakana Kayah_Li Kharoshthi Khmer Lao Lepcha Limbu Linear_B Lisu \
    Lycian Lydian Malayalam Mandaic Meetei_Mayek Mongolian Myanmar New_Tai_Lue Nko Ogham Ol_Chiki Old_Italic \
    Old_Persian Old_South_Arabian Old_Turkic Oriya Osmanya Phags_Pa Phoenician Rejang Runic Samaritan Saurashtra \
    Shavian Sinhala Sundanese Syloti_Nagri Syriac Tagalog Tagbanwa Tai_Le Tai_Tham Tai_Viet Tamil Telugu Thaana Thai \
    Tibetan Tifinagh Ugaritic Unknown Vai Yi";

/// A set of the characters that a topic's name may have, with a bit for each ASCII code.
type Chars = u128;

const DIGITS: Chars = span(b'0', b'9');
const UPPER: Chars = span(b'A', b'Z');
const LOWER: Chars = span(b'a', b'z');
const LETTERS: Chars = UPPER | LOWER;
const DASH: Chars = 1 << b'-';
const DOT: Chars = 1 << b'.';
const UNDERSCORE: Chars = 1 << b'_';
const PUNCTUATION: Chars = DASH | DOT | UNDERSCORE;
const WORD: Chars = LETTERS | DIGITS | UNDERSCORE;
const ALL: Chars = WORD | PUNCTUATION;

/// The error says what is wrong with the expression.
type ParseResult<T> = Result<T, &'static str>;

struct Parser<'a> {
    rest: &'a str,
    /// The flag `i`. The others make no difference to whether a whole name matches.
    ignores_case: bool,
    group_names: BTreeSet<&'a str>,
    depth: usize,
}

/// Compiles an expression that must match a whole name, within so much memory.
pub(super) fn compile(pattern: &str, bytes_max: usize) -> ParseResult<Regex> {
    let mut parser = Parser { rest: pattern, ignores_case: false, group_names: BTreeSet::new(), depth: 0 };
    let parsed = parser.alternation()?;
    if !parser.rest.is_empty() {
        return Err("a ) has no (");
    }
    if depth_of(&parsed) > DEPTH_MAX {
        return Err(TOO_DEEP);
    }
    let whole = Hir::concat(vec![Hir::look(Look::Start), parsed, Hir::look(Look::End)]);
    let config = meta::Config::new().nfa_size_limit(Some(bytes_max));
    let compiled = Regex::builder().configure(config).build_from_hir(&whole);
    compiled.map_err(|_| "its nested repetitions make it too large")
}

impl<'a> Parser<'a> {
    fn alternation(&mut self) -> ParseResult<Hir> {
        let mut branches = vec![self.sequence()?];
        while self.take("|") {
            branches.push(self.sequence()?);
        }
        Ok(Hir::alternation(branches))
    }

    fn sequence(&mut self) -> ParseResult<Hir> {
        let (mut items, mut follows_repetition) = (Vec::new(), false);
        while !self.rest.is_empty() && !self.rest.starts_with(['|', ')']) {
            let Some((min, max)) = self.counts()? else {
                // RE2/J does not repeat a literal brace either.
                follows_repetition = self.rest.starts_with('{');
                self.item(&mut items)?;
                continue;
            };
            self.take("?");
            if std::mem::replace(&mut follows_repetition, true) {
                return Err("a repetition follows another; put the first in a group");
            }
            let item = items.pop().ok_or("a repetition has nothing to repeat")?;
            items.push(repetition(item, min, max));
        }
        Ok(Hir::concat(items))
    }

    /// Takes the operator of a repetition, if one is next. A brace that begins none is a literal.
    fn counts(&mut self) -> ParseResult<Option<(u32, Option<u32>)>> {
        for (operator, counts) in [("*", (0, None)), ("+", (1, None)), ("?", (0, Some(1)))] {
            if self.take(operator) {
                return Ok(Some(counts));
            }
        }
        let Some((inside, rest)) = self.rest.strip_prefix('{').and_then(|rest| rest.split_once('}')) else {
            return Ok(None);
        };
        let (min, max) = inside.split_once(',').unwrap_or((inside, inside));
        let max = if max.is_empty() { Some(None) } else { count(max).map(Some) };
        let Some((min, max)) = count(min).zip(max) else { return Ok(None) };
        if !(min..=COUNT_MAX).contains(&max.unwrap_or(min)) {
            return Err("the counts of a repetition are in the wrong order, or above 1000");
        }
        self.rest = rest;
        Ok(Some((min, max)))
    }

    /// Parses the next element. Adds nothing for flags, and one item for each quoted character.
    fn item(&mut self, items: &mut Vec<Hir>) -> ParseResult<()> {
        let looks = [
            ("^", Look::Start),
            (r"\A", Look::Start),
            ("$", Look::End),
            (r"\z", Look::End),
            (r"\b", Look::WordAscii),
            (r"\B", Look::WordAsciiNegate),
        ];
        if let Some((_, look)) = looks.into_iter().find(|(text, _)| self.take(text)) {
            items.push(Hir::look(look));
        } else if self.take("(") {
            items.extend(self.group()?);
        } else if self.take(r"\Q") {
            let quoted = self.take_until(r"\E").unwrap_or_else(|| std::mem::take(&mut self.rest));
            items.extend(quoted.chars().map(|literal| class(self.range(literal.into(), literal.into()))));
        } else if self.take(".") {
            items.push(class(ALL));
        } else if self.take("[") {
            items.push(class(self.bracket_class()?));
        } else if let Some(chars) = self.escaped_class()? {
            items.push(class(chars));
        } else {
            let literal = self.literal()?;
            items.push(class(self.range(literal, literal)));
        }
        Ok(())
    }

    /// Takes a group after its `(`. Returns `None` if it only sets flags for the rest of the enclosing group.
    fn group(&mut self) -> ParseResult<Option<Hir>> {
        let outer_ignores_case = self.ignores_case;
        if ["?=", "?!", "?<=", "?<!"].into_iter().any(|start| self.rest.starts_with(start)) {
            return Err("it looks ahead or behind");
        }
        if self.take("?P<") || self.take("?<") {
            let is_word = |name: &&str| !name.is_empty() && name.chars().all(|part| has(WORD, part));
            let name = self.take_until(">").filter(is_word);
            if !name.is_some_and(|name| self.group_names.insert(name)) {
                return Err("the name of a group is invalid, or is used twice");
            }
        } else if self.take("?") {
            self.flags()?;
            if self.take(")") {
                return Ok(None);
            }
            self.take(":");
        }
        if self.depth == DEPTH_MAX {
            return Err(TOO_DEEP);
        }
        self.depth += 1;
        let inside = self.alternation()?;
        self.depth -= 1;
        self.ignores_case = outer_ignores_case;
        if self.take(")") { Ok(Some(inside)) } else { Err("a ( has no )") }
    }

    /// Takes flags, up to a `:` or a `)`.
    fn flags(&mut self) -> ParseResult<()> {
        let invalid = "(? is followed by something else than the flags i, m, s and U";
        let (flags, rest) = self.rest.split_at(self.rest.find([':', ')']).ok_or(invalid)?);
        let (set, cleared) = flags.split_once('-').unwrap_or((flags, ""));
        if flags.ends_with('-') || !set.chars().chain(cleared.chars()).all(|flag| "imsU".contains(flag)) {
            return Err(invalid);
        }
        self.ignores_case = (self.ignores_case || set.contains('i')) && !cleared.contains('i');
        self.rest = rest;
        Ok(())
    }

    /// Takes a class after its `[`. A `]` that comes first is a literal.
    fn bracket_class(&mut self) -> ParseResult<Chars> {
        let is_negated = self.take("^");
        let mut chars = self.class_member()?;
        while !self.take("]") {
            chars |= self.class_member()?;
        }
        Ok(if is_negated { !chars } else { chars })
    }

    fn class_member(&mut self) -> ParseResult<Chars> {
        if self.rest.starts_with("[:")
            && let Some(opened) = self.take_until(":]")
        {
            return self.named(opened.strip_prefix("[:").unwrap_or_default(), posix_class);
        }
        if let Some(chars) = self.escaped_class()? {
            return Ok(chars);
        }
        let low = self.literal()?;
        let high = if !self.rest.starts_with("-]") && self.take("-") { self.literal()? } else { low };
        if low <= high {
            Ok(self.range(low, high))
        } else {
            Err("a range of characters is in the wrong order")
        }
    }

    /// Takes a class such as `\d` or `\p{Lu}`, if one is next.
    fn escaped_class(&mut self) -> ParseResult<Option<Chars>> {
        let classes =
            [(r"\d", DIGITS), (r"\D", !DIGITS), (r"\s", 0), (r"\S", ALL), (r"\w", WORD), (r"\W", !WORD)];
        if let Some((_, chars)) = classes.into_iter().find(|(text, _)| self.take(text)) {
            return Ok(Some(chars));
        }
        let is_negated = self.take(r"\P");
        if !is_negated && !self.take(r"\p") {
            return Ok(None);
        }
        let name = match self.take("{") {
            true => self.take_until("}").ok_or("a { has no }")?.to_owned(),
            false => self.character()?.to_string(),
        };
        let chars = self.named(&name, unicode_class)?;
        Ok(Some(if is_negated { !chars } else { chars }))
    }

    /// Looks up a class, whose name may begin with `^` to negate it.
    fn named(&self, name: &str, look_up: fn(&str) -> Option<Chars>) -> ParseResult<Chars> {
        let negated = name.strip_prefix('^');
        let chars = self.folded(look_up(negated.unwrap_or(name)).ok_or("the name of a class is unknown")?);
        Ok(if negated.is_some() { !chars } else { chars })
    }

    /// Takes a character, which may be escaped, and returns its code point.
    fn literal(&mut self) -> ParseResult<u32> {
        if !self.take(r"\") {
            return self.character().map(u32::from);
        }
        let (octal, rest) = self.rest.split_at(self.digit_count(8, 3));
        // A single digit other than 0 is a backreference.
        if octal.len() > 1 || octal == "0" {
            self.rest = rest;
            return code_point(octal, 8);
        }
        match self.character()? {
            'x' if self.take("{") => code_point(self.take_until("}").unwrap_or_default(), 16),
            'x' if self.digit_count(16, 2) == 2 => {
                let (hexadecimal, rest) = self.rest.split_at(2);
                self.rest = rest;
                code_point(hexadecimal, 16)
            }
            'a' => Ok(0x07),
            't' => Ok(0x09),
            'n' => Ok(0x0a),
            'v' => Ok(0x0b),
            'f' => Ok(0x0c),
            'r' => Ok(0x0d),
            other if other.is_ascii_alphanumeric() => Err("it has a backreference or an unknown escape"),
            other => Ok(other.into()),
        }
    }

    /// Returns the characters that a range of code points matches.
    fn range(&self, low: u32, high: u32) -> Chars {
        // The Kelvin sign and the long s are the only other characters that fold to ASCII.
        let folding = [('\u{212a}', b'k'), ('\u{17f}', b's')].into_iter().filter(|_| self.ignores_case);
        let all = (0..128).map(|code| (char::from(code), code)).chain(folding);
        let inside = all.filter(|(member, _)| (low..=high).contains(&u32::from(*member)));
        self.folded(inside.fold(0, |chars, (_, code)| chars | span(code, code)))
    }

    const fn folded(&self, chars: Chars) -> Chars {
        let other_case = ((chars & UPPER) << (b'a' - b'A')) | ((chars & LOWER) >> (b'a' - b'A'));
        if self.ignores_case { chars | other_case } else { chars }
    }

    fn digit_count(&self, radix: u32, count_max: usize) -> usize {
        self.rest.chars().take(count_max).take_while(|digit| digit.is_digit(radix)).count()
    }

    fn character(&mut self) -> ParseResult<char> {
        let mut chars = self.rest.chars();
        let next = chars.next().ok_or("it ends inside a class or an escape")?;
        self.rest = chars.as_str();
        Ok(next)
    }

    fn take(&mut self, text: &str) -> bool {
        self.rest.strip_prefix(text).map(|rest| self.rest = rest).is_some()
    }

    /// Consumes the input up to and including `end`, and returns the text before `end`.
    fn take_until(&mut self, end: &str) -> Option<&'a str> {
        let (taken, rest) = self.rest.split_once(end)?;
        self.rest = rest;
        Some(taken)
    }
}

/// Counts beyond the longest name need not be told apart, which keeps the compiled expression small.
fn repetition(item: Hir, min: u32, max: Option<u32>) -> Hir {
    let longest = NAME_BYTES_MAX as u32;
    let (min, max) = (min.min(longest + 1), max.filter(|max| *max < longest));
    Hir::repetition(Repetition { min, max, greedy: true, sub: Box::new(item) })
}

fn depth_of(expression: &Hir) -> usize {
    expression.kind().subs().iter().map(|part| 1 + depth_of(part)).max().unwrap_or(0)
}

fn class(chars: Chars) -> Hir {
    let codes = (0..128).filter(|code: &u8| has(chars & ALL, char::from(*code)));
    Hir::class(Class::Bytes(ClassBytes::new(codes.map(|code| ClassBytesRange::new(code, code)))))
}

fn posix_class(name: &str) -> Option<Chars> {
    Some(match name {
        "alnum" => LETTERS | DIGITS,
        "alpha" => LETTERS,
        "ascii" | "graph" | "print" => ALL,
        "blank" | "cntrl" | "space" => 0,
        "digit" => DIGITS,
        "lower" => LOWER,
        "punct" => PUNCTUATION,
        "upper" => UPPER,
        "word" => WORD,
        "xdigit" => DIGITS | span(b'A', b'F') | span(b'a', b'f'),
        _ => return None,
    })
}

fn unicode_class(name: &str) -> Option<Chars> {
    Some(match name {
        "Any" => ALL,
        "Common" => DIGITS | PUNCTUATION,
        "L" | "Latin" => LETTERS,
        "Ll" => LOWER,
        "Lu" => UPPER,
        "N" | "Nd" => DIGITS,
        "P" => PUNCTUATION,
        "Pc" => UNDERSCORE,
        "Pd" => DASH,
        "Po" => DOT,
        _ if FOREIGN_CLASSES.split(' ').any(|foreign| foreign == name) => 0,
        _ => return None,
    })
}

/// Reads a decimal number without leading zeros.
fn count(text: &str) -> Option<u32> {
    let is_number = !text.is_empty() && text.bytes().all(|digit| digit.is_ascii_digit());
    (is_number && (text == "0" || !text.starts_with('0'))).then(|| text.parse().unwrap_or(u32::MAX))
}

fn code_point(digits: &str, radix: u32) -> ParseResult<u32> {
    let code = u32::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+'));
    code.filter(|code| *code <= u32::from(char::MAX)).ok_or("an escape is not the code of a character")
}

const fn span(first: u8, last: u8) -> Chars {
    (Chars::MAX << first) & (Chars::MAX >> (127 - last))
}

fn has(chars: Chars, member: char) -> bool {
    chars.checked_shr(member.into()).is_some_and(|rest| rest & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compile(pattern: &str) -> ParseResult<Regex> {
        super::compile(pattern, 4 << 20)
    }

    /// The expected results are those of RE2/J 1.8.
    #[test]
    fn expressions_match_the_same_names_as_in_kafka() {
        for (pattern, matching, others) in [
            (r"orders|mail\..*", "orders mail.eu", "orders.dead email.eu"),
            (r"\Qprod.\E.*", "prod.eu prod.", "prod-eu"),
            (r"\Qa.b\E+|\Qx.*", "a.bb", "a.ba.b x.y"),
            (r"[\w.-]{1,100}-7\.v1", "a.b-7.v1", "-7.v1"),
            (r"(\w{1,32}[.-])+7\.v1", "a.b-7.v1", "a..7.v1"),
            (r"(\w{1,100}[.-]){1,100}x", "a.b-x", "x"),
            (r"(a{1,1000}){1,1000}|(b?){1000}c|d{1000}", "aaa bbc c", "d"),
            (r"a\b.\b\d\B\S|\s", "a-12", "a_12 a-1."),
            (r"[[:upper:][:digit:]][[:^alpha:]]", "A1 1.", "a1 Aa"),
            (r"\p{Lu}\pL\PL\p{^Greek}\P{^Pd}", "Aa1x-", "aa1x- Aa1x."),
            (r"(?i)a(?-i:b)c|d", "AbC D", "ABC"),
            (r"((?i)a)b|(?smU)^c.+?$", "Ab cd", "AB"),
            (r"(?i)[^a]\x{212a}[[:^lower:]]", "bK1", "AK1 bKA"),
            (r"(?P<first>a)(?<2nd>b)", "ab", "a"),
            (r"a{,2}|b{01}|c{|d}|e{2", "", "a aa b c d ee"),
            (r"[[a]b|[c&&d]|[e~~f]|[]g]|[h-]", "ab c d e g -", "b"),
            (r"[+--][\d-z]", "-- -1 -z", "-a"),
            (r"\141\x62\x{63}\_\-|\0|\<", "abc_-", "0"),
            (r"a(?i)*^*\Q\E|(?)b|", "aa b", "A"),
            ("a\n|\u{e9}|b c|[^\u{e9}]x", "ax", "a bc"),
        ] {
            let regex = compile(pattern).unwrap();
            for (names, expected) in [(matching, true), (others, false)] {
                for name in names.split_whitespace() {
                    assert_eq!(regex.is_match(name), expected, "{pattern} on {name}");
                }
            }
        }
    }

    #[test]
    fn what_kafka_refuses_is_refused() {
        let invalid = r"(?=a)a (?!a)b (?<=a)b (?<!a)b (a)\1 \8 (?P=a) (?>a) (?x)a (?i-)a (?#a) a)|(b (a [a []
            [b-a] [a-\d]
            [\b] [\Qa\E] [[:word]:]] [[:Alpha:]] \p{Alpha} \p{latin} \p{L *a a|* a** a++ a{2}{3} {* a{1001} a{2,1}
            a{99999999999} \C \Z \E \e \h \u0061 \x6 \x{} \x{+61} \x{110000} a\ (?P<a>a)(?<a>b) (?P<>a) (?<a-b>a)";
        for pattern in invalid.split_whitespace() {
            assert!(compile(pattern).is_err(), "{pattern}");
        }
    }

    #[test]
    fn counts_are_exact_up_to_the_longest_name() {
        let longest = "a".repeat(NAME_BYTES_MAX);
        for (pattern, expected) in
            [("a{249}", true), ("a{250}", false), ("a{0,248}", false), ("a{9,249}", true)]
        {
            assert_eq!(compile(pattern).unwrap().is_match(&longest), expected, "{pattern}");
        }
    }

    #[test]
    fn size_and_depth_are_bounded() {
        assert!(compile("((a{200}){200}){200}").is_err());
        let nested =
            |open: &str, close: &str, depth| format!("{}a{}", open.repeat(depth), close.repeat(depth));
        assert!(compile(&nested("(", ")+", DEPTH_MAX)).unwrap().is_match("aa"));
        assert!(compile(&nested("(bc|", ")+", DEPTH_MAX / 2)).unwrap().is_match("bca"));
        for deep in [nested("(", "", 1_023), nested("(b|c", ")+", DEPTH_MAX), nested("", "(?)*", 255)] {
            assert_eq!(compile(&deep).err(), Some(TOO_DEEP));
        }
    }
}
