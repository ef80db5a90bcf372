//! Lays out rows in aligned columns. A table can be printed in batches, so that a long listing streams.

use std::{array, iter, mem};

use unicode_width::UnicodeWidthStr;

use super::text::escape_unsafe;

/// The maximum width of a column. A wider cell shifts the rest of its own row instead of widening the column.
const MAX_WIDTH: usize = 72;

/// A column's heading, and the text for its cells that have no value.
pub(crate) type Column = (&'static str, &'static str);

pub(crate) type Row<const N: usize> = [Option<String>; N];

pub(crate) struct Table<const N: usize> {
    columns: [Column; N],
    widths: [usize; N],
    is_started: bool,
}

impl<const N: usize> Table<N> {
    pub(crate) fn new(columns: [Column; N]) -> Self {
        Self { columns, widths: [0; N], is_started: false }
    }

    /// Returns the lines for the next batch of rows. If the first batch is also the last, columns without any value are
    /// left out.
    pub(crate) fn lines(&mut self, rows: &[Row<N>], is_last: bool) -> Vec<String> {
        if rows.is_empty() {
            return Vec::new();
        }
        let is_first = !mem::replace(&mut self.is_started, true);
        let is_shown =
            |column: &usize| !(is_first && is_last) || rows.iter().any(|row| row[*column].is_some());
        let shown: Vec<usize> = (0..N).filter(is_shown).collect();
        let filled = |row: &Row<N>| -> [String; N] {
            array::from_fn(|column| escape_unsafe(row[column].as_deref().unwrap_or(self.columns[column].1)))
        };
        let headings: Option<[String; N]> = is_first.then(|| self.columns.map(|column| column.0.to_owned()));
        let rows: Vec<[String; N]> = headings.into_iter().chain(rows.iter().map(filled)).collect();
        for (column, width) in self.widths.iter_mut().enumerate() {
            let widths = rows.iter().map(|row| row[column].width()).filter(|width| *width <= MAX_WIDTH);
            *width = widths.fold(*width, usize::max);
        }
        let line = |row: &[String; N]| -> String {
            let mut line = String::new();
            for &column in &shown {
                line.push_str(&row[column]);
                line.extend(iter::repeat_n(' ', self.widths[column].saturating_sub(row[column].width()) + 2));
            }
            line.trim_end().to_owned()
        };
        rows.iter().map(line).collect()
    }
}
