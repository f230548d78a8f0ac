//! Fits the table of `skein top` to the width of its terminal.

use crate::text::{shortened, visible, width};

pub(super) const HEADING: [&str; 9] =
    ["QUEUE", "PUBLISHED/S", "STORED", "GROUP", "DONE/S", "UNACKED", "LEASED", "CONSUMERS", "OLDEST"];

/// The columns with names, which can be shortened.
const QUEUE: usize = 0;
const GROUP: usize = 3;

/// The columns that are left out when the terminal is narrow, in that order: STORED, LEASED, OLDEST, CONSUMERS, DONE/S.
const DISPENSABLE: [usize; 5] = [2, 6, 8, 7, 4];

/// Columns are left out before names get shorter than this, at which most can still be told apart.
const NAME_COLUMNS_MIN: usize = 12;

/// The blanks between two columns of a table.
const GAP: usize = 2;

/// The size of a terminal.
#[derive(Debug, Clone, Copy)]
pub(super) struct Screen {
    pub(super) columns: usize,
    pub(super) rows: usize,
}

/// Shortens names and omits columns as needed to fit the width, if possible.
pub(super) fn narrowed(rows: &[Vec<String>], columns: usize) -> Vec<Vec<String>> {
    let mut widths = [0; HEADING.len()];
    for (column, cell) in rows.iter().flat_map(|row| row.iter().enumerate()) {
        widths[column] = widths[column].max(width(&visible(cell)));
    }
    let room_for_names = |shown: &[usize]| {
        let numbers = shown.iter().filter(|column| ![QUEUE, GROUP].contains(column));
        columns.saturating_sub(numbers.map(|column| widths[*column] + GAP).sum::<usize>() + GAP)
    };
    let needed = widths[QUEUE].min(NAME_COLUMNS_MIN) + widths[GROUP].min(NAME_COLUMNS_MIN);
    let mut shown: Vec<_> = (0..HEADING.len()).collect();
    for dispensable in DISPENSABLE {
        if room_for_names(&shown) < needed {
            shown.retain(|column| *column != dispensable);
        }
    }
    // Each name gets half of the space, plus any that the other does not need.
    let room = room_for_names(&shown);
    widths[GROUP] = widths[GROUP].min(room - widths[QUEUE].min(room.div_ceil(2)));
    widths[QUEUE] = room - widths[GROUP];
    let cell = |row: &[String], column: usize| Some(shortened(&visible(row.get(column)?), widths[column]));
    rows.iter().map(|row| shown.iter().filter_map(|column| cell(row, *column)).collect()).collect()
}
