//! A reply that is printed as a table.

use quorate_flags::table::drawn;

/// A table. All rows have as many cells as the heading.
#[derive(PartialEq, Eq, Debug)]
pub struct Table {
    pub heading: &'static [&'static str],
    pub rows: Vec<Vec<String>>,
}

impl Table {
    /// Returns the table in the `simple` format: each row's cells joined by commas.
    pub fn lines(&self) -> impl Iterator<Item = String> {
        self.rows.iter().map(|row| row.join(", "))
    }

    pub fn write(&self, to: &mut Vec<u8>) {
        to.extend_from_slice(drawn(self.heading, &self.rows).as_bytes());
    }
}
