//! Prints the results and failures of commands, as aligned text or as one JSON object.

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::ValueEnum;
use cybermesh_proto::Code;
use cybermesh_service::logs::{self, Levels, LogFormat};
use cybermesh_service::time::{now_ms, utc_from_ms};
use cybermesh_service::{Exit, Failure};
use serde_json::{Map, Value, json};

/// Output format.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Aligned text.
    Table,
    /// One JSON object.
    Json,
}

/// A named table in the output of a command.
struct Table {
    name: &'static str,
    columns: Vec<&'static str>,
    rows: Vec<Vec<String>>,
}

/// The output of a command: a headline, then labelled fields, then tables.
pub(super) struct Answer {
    headline: String,
    fields: Vec<(&'static str, String, Value)>,
    /// Fields that appear only in JSON.
    json_fields: Map<String, Value>,
    /// The lines of a file, which follow the fields.
    document: String,
    tables: Vec<Table>,
    /// The text after the tables.
    ending: String,
    exit: Option<Exit>,
}

impl Answer {
    /// Creates an answer with this headline.
    pub(super) fn new(headline: impl Into<String>) -> Self {
        Self {
            headline: headline.into(),
            fields: Vec::new(),
            json_fields: Map::new(),
            document: String::new(),
            tables: Vec::new(),
            ending: String::new(),
            exit: None,
        }
    }

    /// Creates an answer that prints nothing, for commands that write to standard output themselves.
    pub(super) fn empty() -> Self {
        Self::new("")
    }

    /// Adds a field with the same value in text and JSON.
    pub(super) fn field(self, name: &'static str, text: impl Into<String>) -> Self {
        let text = text.into();
        let value = Value::String(text.clone());
        self.field_as(name, text, value)
    }

    /// Adds a field with separate values for text and JSON.
    pub(super) fn field_as(
        mut self,
        name: &'static str,
        text: impl Into<String>,
        value: impl Into<Value>,
    ) -> Self {
        self.fields.push((name, text.into(), value.into()));
        self
    }

    /// Adds a field to the JSON output only.
    pub(super) fn json_field(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.json_fields.insert(name.to_owned(), value.into());
        self
    }

    /// Adds the text of a file, which JSON has under `name`.
    pub(super) fn document(self, name: &'static str, text: String) -> Self {
        Self { document: format!("\n{text}"), ..self.json_field(name, text) }
    }

    /// Replaces the headline.
    pub(super) fn with_headline(self, headline: String) -> Self {
        Self { headline, ..self }
    }

    /// Adds a table, which JSON represents as a list of objects under `name`.
    pub(super) fn table(
        mut self,
        name: &'static str,
        columns: &[&'static str],
        rows: Vec<Vec<String>>,
    ) -> Self {
        self.tables.push(Table { name, columns: columns.to_vec(), rows });
        self
    }

    /// Ends the text with this line, which JSON has as `summary`.
    pub(super) fn with_summary(self, summary: String) -> Self {
        Self { ending: format!("\n{summary}\n"), ..self }.json_field("summary", summary)
    }

    /// Sets a non-zero exit code. The answer is still printed.
    pub(super) fn with_exit(self, exit: Exit) -> Self {
        Self { exit: Some(exit), ..self }
    }

    pub(super) fn exit(&self) -> ExitCode {
        self.exit.map_or(ExitCode::SUCCESS, |exit| ExitCode::from(exit as u8))
    }

    pub(super) fn print(&self, format: Format) -> Result<(), Failure> {
        if self.headline.is_empty() {
            return Ok(());
        }
        let text = match format {
            Format::Table => self.to_text(),
            Format::Json => format!("{}\n", self.to_json()),
        };
        let mut out = std::io::stdout().lock();
        let written = out.write_all(text.as_bytes()).and_then(|()| out.flush());
        written.map_err(|error| Failure::file(std::path::Path::new("standard output"), &error))
    }

    fn to_text(&self) -> String {
        let width = self.fields.iter().map(|(name, ..)| name.len()).max().unwrap_or_default();
        let lines = self.fields.iter().map(|(name, text, _)| format!("  {name:width$}  {text}\n"));
        let tables = self.tables.iter().filter(|table| !table.rows.is_empty()).map(Table::to_text);
        let body = String::from_iter(lines.chain([self.document.clone()]).chain(tables));
        format!("{}\n{body}{}", self.headline, self.ending)
    }

    /// The answer as one JSON object.
    pub(super) fn to_json(&self) -> Value {
        let mut object = self.json_fields.clone();
        object.insert("result".into(), self.headline.clone().into());
        for (name, _, value) in &self.fields {
            object.insert(field_name(name), value.clone());
        }
        for table in &self.tables {
            object.insert(field_name(table.name), table.to_json());
        }
        Value::Object(object)
    }
}

impl Table {
    /// Renders an empty line, the header and the rows, with aligned columns.
    fn to_text(&self) -> String {
        let names = self.columns.iter().map(|name| (*name).to_owned()).collect();
        let all: Vec<&Vec<String>> = std::iter::once(&names).chain(&self.rows).collect();
        let width = |column| {
            let cells = all.iter().filter_map(|row| row.get(column));
            cells.map(|cell: &String| cell.chars().count()).max().unwrap_or_default()
        };
        let widths: Vec<usize> = (0..self.columns.len()).map(width).collect();
        let line = |row: &&Vec<String>| {
            let cells = row.iter().zip(&widths).map(|(cell, width)| format!("  {cell:width$}"));
            format!("{}\n", cells.collect::<String>().trim_end())
        };
        std::iter::once("\n".to_owned()).chain(all.iter().map(line)).collect()
    }

    fn to_json(&self) -> Value {
        let names = self.columns.iter().map(|name| field_name(name));
        let object = |row: &Vec<String>| names.clone().zip(row.iter().cloned().map(Value::String)).collect();
        Value::Array(self.rows.iter().map(|row| Value::Object(object(row))).collect())
    }
}

/// Replaces the control characters of a text that an attacker may have written.
pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}

/// Converts a label to a JSON field name: lower-case ASCII words, joined by `_`. Dots stay, because setting
/// names contain them.
fn field_name(label: &str) -> String {
    let plain = label.replace("'s", "").replace('µ', "u").replace('/', " per ").to_ascii_lowercase();
    let words = plain.split(|character: char| !character.is_ascii_alphanumeric() && character != '.');
    words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("_")
}

/// Prints a failure to standard error and returns its exit code.
pub(super) fn print_failure(failure: &Failure, format: Format) -> ExitCode {
    match format {
        _ if failure.exit == Exit::ClosedPipe => {}
        Format::Table => eprintln!("{}", failure.explanation()),
        Format::Json => {
            let note = failure.because.as_ref().map(|refusal| refusal.note.as_ref());
            let code = failure.refusal_code().map(Code::name);
            let remedy = failure.next_step();
            eprintln!("{}", json!({ "error": failure.what, "code": code, "because": note, "do": remedy }));
        }
    }
    ExitCode::from(failure.exit as u8)
}

/// Whether a command still has to say that it uses the cluster of `cybermesh dev`.
pub(super) static OWES_NOTE: AtomicBool = AtomicBool::new(true);
/// Whether standard error is a log of JSON lines.
pub(super) static IS_LOG: AtomicBool = AtomicBool::new(false);

/// Says once that the command has followed the pointer of `cybermesh dev`.
pub(super) fn note_dev(folder: &Path) {
    if !OWES_NOTE.swap(false, Ordering::Relaxed) {
        return;
    }
    let folder = printable(&folder.to_string_lossy());
    if IS_LOG.load(Ordering::Relaxed) {
        // The agent installs its logger only later.
        let (time, part) = (utc_from_ms(now_ms()), module_path!());
        eprintln!(
            "{}",
            json!({"time": time, "level": "info", "part": part, "event": "dev_used", "folder": folder})
        );
    } else {
        eprintln!("note: using the cluster of `cybermesh dev` in {folder}");
    }
}

/// Formats a count with a regular noun: `1 rule`, `2 rules`.
pub(super) fn plural(count: impl std::fmt::Display, noun: &str) -> String {
    let count = count.to_string();
    let suffix = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{suffix}")
}

/// The option of the programs that write a log instead of an answer.
#[derive(clap::Args)]
pub(super) struct LogArgs {
    /// Log level: `error`, `warn`, `info` or `debug`.
    #[arg(long, default_value = "info", value_name = "LEVEL")]
    log: String,
}

impl LogArgs {
    pub(super) fn start(&self) -> Result<(), Failure> {
        let Some(levels) = Levels::from_text(&self.log) else {
            return Err(Failure::usage(
                format!("invalid log level {}", self.log),
                "use error, warn, info or debug",
            ));
        };
        IS_LOG.store(true, Ordering::Relaxed);
        Ok(logs::start(&levels, LogFormat::Json)?)
    }
}

#[cfg(test)]
mod tests {
    use super::{Answer, plural};

    #[test]
    fn only_a_count_of_one_is_singular() {
        assert_eq!([0, 1, 11].map(|count| plural(count, "rule")), ["0 rules", "1 rule", "11 rules"]);
    }

    #[test]
    fn table_is_aligned_in_text_and_a_list_in_json() {
        let rows = vec![vec!["node-1".into(), "7".into()], vec!["münchen-12".into(), "12".into()]];
        let answer = Answer::new("two").table("nodes", &["node", "peers seen"], rows);
        let lines = "two\n\n  node        peers seen\n  node-1      7\n  münchen-12  12\n";
        assert_eq!(answer.to_text(), lines);
        assert_eq!(answer.to_json()["nodes"][1]["peers_seen"], "12");
    }

    #[test]
    fn json_fields_have_plain_names() {
        for (label, name) in [
            ("producer's own signature", "producer_own_signature"),
            ("µs/event", "us_per_event"),
            ("key (Ed25519)", "key_ed25519"),
            ("keys.passphrase_file", "keys.passphrase_file"),
        ] {
            assert_eq!(Answer::new("one").field(label, "1").to_json()[name], "1");
        }
    }
}
