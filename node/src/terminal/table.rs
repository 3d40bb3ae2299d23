//! Renders a table as aligned text, JSON, CSV or JSON lines.
//!
//! Attackers choose titles, subjects and labels. Text and CSV therefore contain no control
//! character, and no cell that a spreadsheet would run. JSON has the exact values.

use std::io::Write as _;
use std::path::Path;

use clap::ValueEnum;
use cybermesh_proto::message::text_is_clean;
use cybermesh_service::Failure;
use serde_json::Value;

use crate::terminal::progress;
use crate::terminal::screen::{Screen, printable};

/// Text and JSON keep at most 100,000 rows of a list in memory.
const ROWS_MAX: usize = 100_000;
/// A longer cell than 300 characters does not widen its column, because a node chooses the text.
const WIDTH_MAX: usize = 300;

/// Text shortens the ids of these columns. A file's hash, or a key that people compare, stays
/// whole.
const ID_COLUMNS: [&str; 2] = ["id", "event"];

/// Output format.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Aligned text.
    Table,
    /// One JSON object.
    Json,
    /// List rows as CSV with a header. Other output goes to stderr.
    Csv,
    /// Like csv, but with one JSON object per line.
    Jsonl,
}

/// A named table in the output of a command.
pub struct Table {
    pub(crate) name: &'static str,
    columns: Vec<&'static str>,
    /// The number of leading columns that aligned text has.
    shown: usize,
    /// The number of characters up to which a cell widens its column.
    pub width_max: usize,
    rows: Vec<Vec<Value>>,
    /// The entries of an answer type, which JSON has in place of the rows.
    pub(crate) entries: Option<Vec<Value>>,
    /// Whether standard output already has the header and earlier rows.
    is_continued: bool,
}

impl Table {
    /// Creates a table. Only CSV and JSON have the `exported` columns, which follow the `shown`
    /// ones in each row.
    pub fn new(
        name: &'static str,
        shown: &[&'static str],
        exported: &[&'static str],
        rows: Vec<Vec<Value>>,
    ) -> Self {
        Self {
            name,
            columns: [shown, exported].concat(),
            shown: shown.len(),
            width_max: WIDTH_MAX,
            rows,
            entries: None,
            is_continued: false,
        }
    }

    /// Adds entries with their rows. CSV and JSON lines print the page at once, so an export of any
    /// size needs little memory.
    pub fn add_page(
        &mut self,
        page: Vec<(Value, Vec<Value>)>,
        format: Format,
    ) -> Result<(), Failure> {
        let (entries, rows): (Vec<_>, Vec<_>) = page.into_iter().unzip();
        self.entries.get_or_insert_default().extend(entries);
        self.rows.extend(rows);

        if matches!(format, Format::Csv | Format::Jsonl) {
            write_out(&self.to_lines(format))?;
            self.rows.clear();
            self.entries = Some(Vec::new());
            self.is_continued = true;
        }

        if self.rows.len() > ROWS_MAX {
            let what = format!("the list has more than {ROWS_MAX} rows");
            return Err(Failure::usage(
                what,
                "export it with --output csv or --output jsonl",
            ));
        }
        Ok(())
    }

    /// Renders an empty line, the header and the rows, with aligned columns. An empty table has no
    /// text.
    pub(crate) fn render(&self, screen: Screen) -> String {
        if self.rows.is_empty() || self.shown == 0 {
            return String::new();
        }

        let mut rows = vec![
            self.columns
                .iter()
                .take(self.shown)
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
        ];
        rows.extend(self.rows.iter().map(|row| {
            row.iter()
                .zip(&self.columns)
                .take(self.shown)
                .map(text_cell)
                .collect()
        }));
        screen.table(&rows, self.width_max)
    }

    /// Returns one JSON object for each row.
    pub(crate) fn objects(&self) -> Vec<Value> {
        let rows = self
            .rows
            .iter()
            .map(|row| Value::Object(self.names().zip(row.iter().cloned()).collect()));
        self.entries.clone().unwrap_or_else(|| rows.collect())
    }

    /// Renders CSV, or else JSON lines.
    pub(crate) fn to_lines(&self, format: Format) -> String {
        if format != Format::Csv {
            return self
                .objects()
                .iter()
                .map(|object| format!("{object}\n"))
                .collect();
        }

        let mut lines = Vec::new();
        if !self.is_continued {
            lines.push(self.names().collect::<Vec<_>>());
        }
        for row in &self.rows {
            let cells =
                (0..self.columns.len()).map(|column| row.get(column).unwrap_or(&Value::Null));
            lines.push(cells.map(csv_cell).collect());
        }
        lines.iter().map(|cells| cells.join(",") + "\r\n").collect()
    }

    fn names(&self) -> impl Iterator<Item = String> {
        self.columns.iter().map(|name| field_name(name))
    }
}

/// Writes to standard output, and flushes it.
pub fn write_out(text: &str) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    let written = progress::suspend(|| {
        out.write_all(escaped(text).as_bytes())
            .and_then(|()| out.flush())
    });
    written.map_err(|error| Failure::file(Path::new("standard output"), &error))
}

/// Escapes the control and reordering characters that JSON allows in its strings. All other output
/// is printable already.
fn escaped(text: &str) -> String {
    let mut result = String::with_capacity(text.len());
    for character in text.chars() {
        if character < '\x7f' || text_is_clean(character.encode_utf8(&mut [0; 4]), 1, 4) {
            result.push(character);
        } else {
            result.extend(
                character
                    .encode_utf16(&mut [0; 2])
                    .iter()
                    .map(|unit| format!("\\u{unit:04x}")),
            );
        }
    }
    result
}

/// Makes a text printable, and puts an apostrophe before a text that a spreadsheet would run as a
/// formula.
fn defused(text: &str) -> String {
    let text = printable(text);
    let is_formula = text
        .trim_start()
        .starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠']);
    if is_formula { format!("'{text}") } else { text }
}

/// Shortens an id of 64 hex digits to its first 16. Any other text stays whole.
pub fn short(id: &str) -> &str {
    if id.len() == 64 && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        &id[..16]
    } else {
        id
    }
}

fn text_cell((value, column): (&Value, &&str)) -> String {
    match value {
        Value::Null => "–".into(),
        Value::String(id) if ID_COLUMNS.contains(column) => defused(short(id)),
        _ => defused(&plain(value)),
    }
}

/// Formats a cell of RFC 4180.
pub fn csv_cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        _ => format!("\"{}\"", defused(&plain(value)).replace('"', "\"\"")),
    }
}

fn plain(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

/// Converts a label to a JSON field name: lower-case ASCII words, joined by `_`. Dots stay, because
/// setting names contain them.
pub(crate) fn field_name(label: &str) -> String {
    let plain = label
        .replace("'s", "")
        .replace('µ', "u")
        .replace('/', " per ")
        .to_ascii_lowercase();
    let words =
        plain.split(|character: char| !character.is_ascii_alphanumeric() && character != '.');
    words
        .filter(|word| !word.is_empty())
        .collect::<Vec<_>>()
        .join("_")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const HOSTILE: &str = " =cmd|\"x\",\u{1b}[2J\r\n\u{9b}\u{202e}";

    fn table() -> Table {
        let rows = vec![
            vec![json!(HOSTILE), json!(7), json!({"user": "root"})],
            vec![json!("@a"), Value::Null],
        ];
        Table::new("events", &["title", "per hour"], &["labels"], rows)
    }

    #[test]
    fn text_has_no_control_character_no_formula_and_no_exported_column() {
        let text = "\n  title                per hour\n  ' =cmd|\"x\",�[2J����  7\n  '@a                  –\n";
        assert_eq!(table().render(Screen::default()), text);
    }

    #[test]
    fn only_text_shortens_an_id() {
        let id = "0123456789abcdef".repeat(4);
        let name = "n".repeat(64);
        let table = Table::new(
            "events",
            &["id"],
            &[],
            vec![vec![json!(id)], vec![json!(name)]],
        );
        assert_eq!(
            table.render(Screen::default()),
            format!("\n  id\n  0123456789abcdef\n  {name}\n")
        );
        assert!(
            table.to_lines(Format::Csv).contains(&id)
                && table.to_lines(Format::Jsonl).contains(&id)
        );
        assert!(
            Table::new("keys", &["kid"], &[], vec![vec![json!(id)]])
                .render(Screen::default())
                .contains(&id)
        );
    }

    #[test]
    fn long_cell_does_not_widen_the_other_lines() {
        assert!(
            Table {
                width_max: 5,
                ..table()
            }
            .render(Screen::default())
            .starts_with("\n  title  per hour\n")
        );
    }

    #[test]
    fn csv_quotes_and_defuses_texts_and_fills_short_rows() {
        let lines = [
            "title,per_hour,labels",
            r#""' =cmd|""x"",�[2J����",7,"{""user"":""root""}""#,
            r#""'@a",,"#,
            "",
        ];
        assert_eq!(table().to_lines(Format::Csv), lines.join("\r\n"));
    }

    #[test]
    fn json_lines_keep_the_exact_values_and_escape_what_a_terminal_obeys() {
        assert_eq!(
            escaped(&table().render(Screen::default())),
            table().render(Screen::default())
        );
        let lines = escaped(&table().to_lines(Format::Jsonl));
        assert!(lines.is_ascii(), "{lines:?}");
        let first: Value = serde_json::from_str(lines.lines().next().unwrap()).unwrap();
        assert_eq!(
            first,
            json!({"title": HOSTILE, "per_hour": 7, "labels": {"user": "root"}})
        );
        assert_eq!(lines.lines().count(), 2);
    }

    #[test]
    fn only_the_first_page_of_an_export_has_the_header() {
        let mut table = Table::new("events", &["title"], &[], Vec::new());
        assert_eq!(table.to_lines(Format::Csv), "title\r\n");
        table.add_page(Vec::new(), Format::Csv).unwrap();
        assert_eq!(table.to_lines(Format::Csv), "");
    }

    #[test]
    fn list_beyond_the_memory_limit_asks_for_an_export() {
        let failure = table()
            .add_page(vec![Default::default(); ROWS_MAX], Format::Json)
            .unwrap_err();
        assert!(failure.next_step().contains("--output csv"));
    }
}
