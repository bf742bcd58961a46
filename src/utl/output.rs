//! The standard output of commands, in the formats of etcdutl.

use std::io;

use quorate_ctl::write_text;
use serde::Serialize;

use super::error::UtlError;

/// An output format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Format {
    Simple,
    Fields,
    Json,
    Table,
}

impl Format {
    /// Parses the value of `--write-out`.
    ///
    /// # Errors
    /// `Format`, with etcdutl's message.
    pub fn named(name: &str) -> Result<Self, UtlError> {
        match name {
            "simple" => Ok(Format::Simple),
            "fields" => Ok(Format::Fields),
            "json" => Ok(Format::Json),
            "table" => Ok(Format::Table),
            "protobuf" => Err(UtlError::Format(format!("{name} not supported as output format"))),
            _ => Err(UtlError::Format(
                "unsupported output format: want simple, fields, json or table".to_owned(),
            )),
        }
    }

    /// Parses `--write-out` for a command that supports only `simple` and `json`. Returns `true`
    /// for `json`.
    pub fn is_json(name: &str) -> Result<bool, UtlError> {
        match Format::named(name)? {
            Format::Simple => Ok(false),
            Format::Json => Ok(true),
            Format::Fields | Format::Table => {
                Err(UtlError::Format(format!("{name} not supported as output format")))
            }
        }
    }
}

/// One value of a result, with its label for each format.
pub struct Cell {
    /// The heading of its column in a table.
    pub heading: &'static str,
    /// Its name in the format `fields`.
    pub field: &'static str,
    /// The value in the `table` and `simple` formats.
    pub text: String,
    /// The value in the format `fields`.
    pub exact: String,
}

/// Formats a result. `json` holds the same values as `cells`, and is used for the `json` format.
pub fn formatted(form: Format, cells: &[Cell], json: &impl Serialize) -> String {
    match form {
        Format::Simple => {
            let texts: Vec<&str> = cells.iter().map(|cell| &*cell.text).collect();
            format!("{}\n", texts.join(", "))
        }
        Format::Fields => {
            let lines = cells.iter().map(|cell| format!("\"{}\" : {}\n", cell.field, cell.exact));
            lines.collect()
        }
        Format::Json => {
            let text = serde_json::to_string(json).expect("a result has names and numbers");
            format!("{text}\n")
        }
        Format::Table => {
            let heading: Vec<&str> = cells.iter().map(|cell| cell.heading).collect();
            let row = cells.iter().map(|cell| cell.text.clone()).collect();
            quorate_flags::table::drawn(&heading, &[row])
        }
    }
}

/// Writes to standard output.
pub fn print(text: &str) -> Result<(), UtlError> {
    write_text(io::stdout().lock(), text.as_bytes()).map_err(UtlError::Output)
}

/// Writes a line to standard error. A failure is ignored, because there is no place left to report
/// it.
pub fn tell(text: impl std::fmt::Display) {
    let _ = write_text(io::stderr().lock(), format!("{text}\n").as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_has_the_forms_of_etcdutl() {
        let cell = |heading, field, text: &str, exact: &str| Cell {
            heading,
            field,
            text: text.to_owned(),
            exact: exact.to_owned(),
        };
        let cells = [
            cell("hash", "Hash", "9b6a736b", "2607444843"),
            cell("total size", "Size", "20 kB", "20480"),
        ];
        let json = serde_json::json!({ "hash": 2_607_444_843_u32 });
        for (form, text) in [
            (Format::Simple, "9b6a736b, 20 kB\n"),
            (Format::Fields, "\"Hash\" : 2607444843\n\"Size\" : 20480\n"),
            (Format::Json, "{\"hash\":2607444843}\n"),
            (
                Format::Table,
                "┌──────────┬────────────┐\n│   HASH   │ TOTAL SIZE │\n├──────────┼────────────┤\n\
                 │ 9b6a736b │      20 kB │\n└──────────┴────────────┘\n",
            ),
        ] {
            assert_eq!(formatted(form, &cells, &json), text);
        }
    }
}
