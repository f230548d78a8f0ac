//! Formats names safely: escaped for terminals, aligned in tables, and quoted as one word in suggested commands.

use std::ops::RangeInclusive;

use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

/// Characters that count as printable, and show nothing: fillers, joiners and variation selectors.
const BLANK: [RangeInclusive<char>; 9] = [
    '\u{34f}'..='\u{34f}',
    '\u{115f}'..='\u{1160}',
    '\u{17b4}'..='\u{17b5}',
    '\u{180b}'..='\u{180f}',
    '\u{2800}'..='\u{2800}',
    '\u{3164}'..='\u{3164}',
    '\u{fe00}'..='\u{fe0f}',
    '\u{ffa0}'..='\u{ffa0}',
    '\u{e0100}'..='\u{e01ef}',
];

/// Escapes characters that a terminal would hide or interpret, such as control characters and changes of direction.
pub(crate) fn visible(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if is_visible(c) { shown.push(c) } else { shown.extend(c.escape_unicode()) }
    }
    shown
}

/// Like [`visible`], but keeps line breaks.
pub(crate) fn visible_lines(text: &str) -> String {
    text.split('\n').map(visible).collect::<Vec<_>>().join("\n")
}

/// Returns the number of columns that visible text takes in a terminal.
pub(crate) fn width(text: &str) -> usize {
    UnicodeWidthStr::width(text)
}

/// Shortens visible text to `columns` columns. The middle is left out, since names often differ only at their ends.
pub(crate) fn shortened(text: &str, columns: usize) -> String {
    if width(text) <= columns {
        return text.to_owned();
    }
    let Some(room) = columns.checked_sub(1) else { return String::new() };
    let start = fitting(text.chars(), room.div_ceil(2));
    let end = fitting(text.chars().rev(), room - width(&start).min(room));
    format!("{start}…{}", end.chars().rev().collect::<String>())
}

/// Returns the first characters, as many as fit into `columns` columns.
pub(crate) fn fitting(characters: impl Iterator<Item = char>, columns: usize) -> String {
    let mut used = 0;
    let fits = |c: &char| {
        used += UnicodeWidthChar::width(*c).unwrap_or(0);
        used <= columns
    };
    characters.take_while(fits).collect()
}

/// Quotes text so that a shell reads it as one word.
pub(crate) fn shell_word(text: &str) -> String {
    let is_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:/@+,".contains(&byte);
    if !text.is_empty() && text.bytes().all(is_safe) {
        return text.to_owned();
    }
    if text.chars().all(is_visible) {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    let escaped =
        |byte: u8| if is_safe(byte) { char::from(byte).to_string() } else { format!("\\x{byte:02x}") };
    format!("$'{}'", text.bytes().map(escaped).collect::<String>())
}

/// Formats a command whose one argument is a name, which may look like an option.
pub(crate) fn command_line(command: &str, name: &str, options: &str) -> String {
    let word = shell_word(name);
    let parts =
        if name.starts_with('-') { [command, options, "--", &word] } else { [command, &word, options, ""] };
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(" ")
}

fn is_visible(c: char) -> bool {
    if c.is_ascii() {
        return !c.is_ascii_control();
    }
    // `escape_debug` leaves printable characters unescaped, including combining marks if they follow a letter.
    String::from_iter(['a', c]).escape_debug().count() == 2 && !BLANK.iter().any(|blank| blank.contains(&c))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn what_a_terminal_would_hide_or_obey_is_escaped() {
        for text in ["bestellungen-ü", "u\u{308}", "注文", "it's \"a\\b\"", "🦢"] {
            assert_eq!(visible(text), text);
        }
        for c in
            ['\n', '\x1b', '\u{9b}', '\u{a0}', '\u{200b}', '\u{202e}', '\u{2066}', '\u{2028}', '\u{3164}']
        {
            assert_eq!(visible(&format!("a{c}")), format!("a\\u{{{:x}}}", u32::from(c)));
        }
        assert_eq!(visible_lines("a\n\rb"), "a\n\\u{d}b");
    }

    #[test]
    fn wide_characters_take_two_columns_and_combining_marks_none() {
        assert_eq!(["ab", "ü", "u\u{308}", "注文", "🦢", "a'\\"].map(width), [2, 1, 1, 4, 2, 3]);
    }

    #[test]
    fn long_names_lose_their_middle() {
        assert_eq!(
            [9, 6, 1, 0].map(|columns| shortened("orders-17", columns)),
            ["orders-17", "ord…17", "…", ""]
        );
        assert_eq!(shortened("注文注文注文", 6), "注…文");
    }

    #[test]
    fn a_shell_reads_a_quoted_name_as_it_was() {
        for name in ["orders/0", "two words", "it's", "$HOME *", "~", "#a", "ü", "a\u{202e}'b"] {
            let script = format!("printf '[%s]' {}", shell_word(name));
            let printed = Command::new("bash").args(["-c", &script]).output().unwrap().stdout;
            assert_eq!(String::from_utf8(printed).unwrap(), format!("[{name}]"));
        }
        assert_eq!(command_line("skein browse", "a b", "--parked"), "skein browse 'a b' --parked");
        assert_eq!(command_line("skein browse", "-a", "--parked"), "skein browse --parked -- -a");
    }
}
