//! Prints the results and failures of commands, as aligned text, JSON, CSV or JSON lines.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use console::{Style, Term};
use cybermesh_client::Notice;
use cybermesh_proto::Code;
use cybermesh_service::logs::{self, Levels, LogFormat};
use cybermesh_service::process::lock;
use cybermesh_service::time::{format_duration, now_ms, utc_from_ms};
use cybermesh_service::{Exit, Failure};
use serde_json::{Map, Value, json};

use crate::terminal::progress;
use crate::terminal::screen::{Screen, printable};
use crate::terminal::table::{Format, Table, field_name, write_out};

/// The severities of events, by their number.
pub const SEVERITIES: [&str; 7] = [
    "unknown",
    "informational",
    "low",
    "medium",
    "high",
    "critical",
    "fatal",
];

/// The output of a command: a headline, then labelled fields, then tables.
#[derive(Default)]
pub struct Answer {
    headline: String,
    fields: Vec<Field>,
    /// Fields that appear only in JSON.
    json_fields: Map<String, Value>,
    /// With an answer type: the number of leading fields that only the text has.
    text_fields: Option<usize>,
    /// The lines of a file, which follow the fields.
    document: String,
    /// Whether the fields and tables are comments of that file.
    is_file: bool,
    tables: Vec<Table>,
    /// The text after the tables.
    ending: String,
    exit: Option<Exit>,
}

struct Field {
    /// The name in the text.
    label: &'static str,
    name: &'static str,
    text: String,
    /// The value in JSON, unless only the text has the field.
    value: Option<Value>,
}

impl Answer {
    /// Creates an answer with this headline.
    pub fn new(headline: impl Into<String>) -> Self {
        Self {
            headline: headline.into(),
            ..Self::default()
        }
    }

    /// Creates an answer that prints nothing, for commands that write to standard output
    /// themselves.
    pub fn empty() -> Self {
        Self::new("")
    }

    /// Adds a field with the same value in text and JSON.
    pub fn field(self, name: &'static str, text: impl Into<String>) -> Self {
        let text = text.into();
        let value = Value::String(text.clone());
        self.field_as(name, text, value)
    }

    /// Adds a field with separate values for text and JSON.
    pub fn field_as(
        mut self,
        name: &'static str,
        text: impl Into<String>,
        value: impl Into<Value>,
    ) -> Self {
        self.fields.push(Field {
            label: name,
            name,
            text: text.into(),
            value: Some(value.into()),
        });
        self
    }

    /// Adds a field that the text shows under `label`, and JSON and CSV under `name`.
    pub fn labelled_field(mut self, label: &'static str, name: &'static str, text: String) -> Self {
        self.fields.push(Field {
            label,
            name,
            value: Some(text.clone().into()),
            text,
        });
        self
    }

    /// Adds a field to the text only. Several fields may have its name.
    pub fn text_field(mut self, name: &'static str, text: impl Into<String>) -> Self {
        self.fields.push(Field {
            label: name,
            name,
            text: text.into(),
            value: None,
        });
        self
    }

    /// Adds a field to the JSON output only.
    pub fn json_field(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.json_fields.insert(name.to_owned(), value.into());
        self
    }

    /// Makes an answer type the JSON output. Only the fields that follow this call are added to it.
    pub fn of(self, answer: &impl serde::Serialize) -> Self {
        let json_fields = if let Value::Object(members) = json!(answer) {
            members
        } else {
            Map::new()
        };
        Self {
            json_fields,
            text_fields: Some(self.fields.len()),
            ..self
        }
    }

    /// Adds a field, if it has a value.
    pub fn optional(self, name: &'static str, text: Option<impl ToString>) -> Self {
        match text {
            Some(text) => self.field(name, text.to_string()),
            None => self,
        }
    }

    /// Adds the text of a file, which JSON has under `name`.
    pub fn document(self, name: &'static str, text: String) -> Self {
        Self {
            document: format!("\n{text}"),
            ..self.json_field(name, text)
        }
    }

    /// Works like [`Self::document`], but prints all else as comments, so that the whole output is
    /// that file.
    pub fn file(self, name: &'static str, text: String) -> Self {
        Self {
            is_file: true,
            ..self.document(name, text)
        }
    }

    /// Appends the answer of a second step, which JSON has under `name`.
    pub fn followed_by(self, name: &'static str, next: Self) -> Self {
        Self {
            ending: format!("\n{}", next.to_text()),
            exit: self.exit.or(next.exit),
            ..self
        }
        .json_field(name, next.to_json())
    }

    /// Replaces the headline.
    pub fn with_headline(self, headline: String) -> Self {
        Self { headline, ..self }
    }

    /// Adds a table, which JSON represents as a list of objects under `name`.
    pub fn table(
        self,
        name: &'static str,
        columns: &[&'static str],
        rows: Vec<Vec<String>>,
    ) -> Self {
        let rows = rows
            .into_iter()
            .map(|row| row.into_iter().map(Value::String).collect());
        self.list(Table::new(name, columns, &[], rows.collect()))
    }

    /// Adds the list of an answer type, with a line for each entry. JSON lines have the entries
    /// themselves.
    pub fn entries<T: serde::Serialize>(
        self,
        name: &'static str,
        columns: &[&'static str],
        entries: &[T],
        line: impl Fn(&T) -> Vec<String>,
    ) -> Self {
        let rows = entries
            .iter()
            .map(|entry| line(entry).into_iter().map(Value::String).collect());
        let mut table = Table::new(name, columns, &[], rows.collect());
        table.entries = Some(entries.iter().map(|entry| json!(entry)).collect());
        self.list(table)
    }

    /// Adds a table whose cells are JSON values. CSV and JSON lines have only the first table of an
    /// answer.
    pub fn list(mut self, table: Table) -> Self {
        self.tables.push(table);
        self
    }

    /// Ends the text with this line, which JSON has as `summary`.
    pub fn with_summary(self, summary: String) -> Self {
        Self {
            ending: format!("\n{summary}\n"),
            ..self
        }
        .json_field("summary", summary)
    }

    /// Sets a non-zero exit code. The answer is still printed.
    pub fn with_exit(self, exit: Exit) -> Self {
        Self {
            exit: Some(exit),
            ..self
        }
    }

    /// Returns the exit code of the command.
    pub fn exit(&self) -> ExitCode {
        self.exit
            .map_or(ExitCode::SUCCESS, |exit| ExitCode::from(exit as u8))
    }

    /// Writes the answer to standard output.
    pub fn print(&self, format: Format) -> Result<(), Failure> {
        if self.headline.is_empty() {
            return Ok(());
        }

        match (format, self.tables.first()) {
            (Format::Table, _) => write_out(&self.render(Screen::of(&Term::stdout()))),
            (Format::Json, _) => write_out(&format!("{}\n", self.to_json())),
            (Format::Jsonl, list)
                if self.text_fields.is_some() && list.is_none_or(|list| list.entries.is_none()) =>
            {
                self.print(Format::Json)
            }
            (Format::Csv | Format::Jsonl, Some(list)) => {
                write_out(&list.to_lines(format))?;
                progress::suspend(|| {
                    eprint!(
                        "{}{}",
                        self.head(Screen::default()),
                        printable_lines(&self.ending)
                    );
                });
                Ok(())
            }
            (Format::Csv | Format::Jsonl, None) => {
                let fields = self
                    .fields
                    .iter()
                    .filter_map(|field| Some((field.name, field.value.clone()?)));
                let (names, row): (Vec<_>, _) = [("result", json!(self.headline))]
                    .into_iter()
                    .chain(fields)
                    .unzip();
                write_out(&Table::new("", &names, &[], vec![row]).to_lines(format))
            }
        }
    }

    /// Renders the headline and the fields.
    fn head(&self, screen: Screen) -> String {
        let style = if self.exit.is_some() {
            Style::new().yellow()
        } else {
            Style::new()
        };
        let headline = match STATE_AGE_MS.load(Ordering::Relaxed) {
            0 => printable(&self.headline),
            age_ms => format!(
                "{} (as of {} ago)",
                printable(&self.headline),
                format_duration(age_ms.saturating_add(500) / 1000 * 1000)
            ),
        };
        let headline = screen.paint(&headline, style.bold());
        let names: Vec<_> = self.fields.iter().map(|field| field.label).collect();
        let texts: Vec<_> = self
            .fields
            .iter()
            .map(|field| printable(&field.text))
            .collect();
        format!("{headline}\n{}", screen.fields(&names, &texts))
    }

    /// Renders the answer as aligned text, without colours.
    pub fn to_text(&self) -> String {
        self.render(Screen::default())
    }

    fn render(&self, screen: Screen) -> String {
        let tables: String = self
            .tables
            .iter()
            .map(|table| table.render(screen))
            .collect();
        if self.is_file {
            let facts = self.head(screen) + &tables;
            let comments: String = facts.lines().map(|line| format!("# {line}\n")).collect();
            return comments + &printable_lines(&self.document);
        }
        [
            self.head(screen),
            printable_lines(&self.document),
            tables,
            printable_lines(&self.ending),
        ]
        .concat()
    }

    /// The answer as one JSON object.
    pub fn to_json(&self) -> Value {
        let mut object = self.json_fields.clone();
        if self.text_fields.is_none() {
            object.insert("result".into(), self.headline.clone().into());
        }
        for Field { name, value, .. } in self.fields.iter().skip(self.text_fields.unwrap_or(0)) {
            object.extend(value.clone().map(|value| (field_name(name), value)));
        }
        for table in self
            .tables
            .iter()
            .filter(|table| self.text_fields.is_none() || table.entries.is_some())
        {
            object.insert(field_name(table.name), table.objects().into());
        }
        Value::Object(object)
    }
}

fn printable_lines(text: &str) -> String {
    text.lines().map(|line| printable(line) + "\n").collect()
}

/// Prints a failure to standard error and returns its exit code.
pub fn print_failure(failure: &Failure, format: Format) -> ExitCode {
    match format {
        _ if failure.exit == Exit::ClosedPipe => {}
        Format::Table | Format::Csv => {
            let label = Screen::of(&Term::stderr()).paint("error:", Style::new().red().bold());
            eprint!(
                "{}",
                printable_lines(&failure.explanation()).replacen("error:", &label, 1)
            );
        }
        Format::Json | Format::Jsonl => {
            let note = failure
                .because
                .as_ref()
                .map(|refusal| refusal.note.as_ref());
            let code = failure.refusal_code().map(Code::name);
            let remedy = failure.next_step();
            eprintln!(
                "{}",
                json!({ "error": failure.what, "code": code, "because": note, "do": remedy })
            );
        }
    }
    ExitCode::from(failure.exit as u8)
}

/// Whether a command still has to say that it uses the cluster of `cybermesh dev`.
pub static OWES_NOTE: AtomicBool = AtomicBool::new(true);
/// Whether standard error is a log of JSON lines.
pub static IS_LOG: AtomicBool = AtomicBool::new(false);

/// Whether errors are printed as JSON. Warnings then are too, so that each line can be parsed.
static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Makes warnings match the format of errors.
pub fn print_warnings_as(format: Format) {
    IS_JSON.store(
        matches!(format, Format::Json | Format::Jsonl),
        Ordering::Relaxed,
    );
}

/// The age of the state that the command has read, or 0 unless that state is old.
static STATE_AGE_MS: AtomicU64 = AtomicU64::new(0);

/// Takes the age out of the headline, because a decided command shows that the chain runs again.
pub fn forget_state_age() {
    STATE_AGE_MS.store(0, Ordering::Relaxed);
}

/// Prints a notice of the client: once in a command, or as a line of a daemon's log.
pub fn print_notice(notice: &Notice) {
    static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    if tracing::dispatcher::has_been_set() {
        return notice.log();
    }

    if let Notice::Old { age_ms } = notice {
        STATE_AGE_MS.store(*age_ms, Ordering::Relaxed);
    }
    if lock(&PRINTED).insert(notice.topic()) {
        let line = if IS_JSON.load(Ordering::Relaxed) {
            json!({ "warning": notice.to_string() }).to_string()
        } else {
            format!("warning: {}", printable(&notice.to_string()))
        };
        progress::suspend(|| eprintln!("{line}"));
    }
}

/// Says once that the command has followed the pointer of `cybermesh dev`.
pub fn note_dev(directory: &Path) {
    if !OWES_NOTE.swap(false, Ordering::Relaxed) {
        return;
    }

    let directory = printable(&directory.to_string_lossy());
    if IS_LOG.load(Ordering::Relaxed) {
        // The agent installs its logger only later.
        let time = utc_from_ms(now_ms());
        let part = module_path!();
        eprintln!(
            "{}",
            json!({"time": time, "level": "info", "part": part, "event": "dev_used", "folder": directory})
        );
    } else {
        progress::suspend(|| {
            eprintln!("note: using the cluster of `cybermesh dev` in {directory}")
        });
    }
}

/// Formats the cell of an optional value.
pub fn shown(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "–".into(), |value| value.to_string())
}

/// Returns the name of an event's severity.
pub fn severity_name(id: u32) -> &'static str {
    SEVERITIES.get(id as usize).unwrap_or(&"other")
}

/// The option of the commands that write a log instead of an answer.
#[derive(clap::Args)]
pub struct LogArgs {
    /// Log level: `error`, `warn`, `info` or `debug`.
    #[arg(long, default_value = "info", value_name = "LEVEL")]
    log: String,
}

impl LogArgs {
    /// Starts the log on standard error.
    pub fn start(&self) -> Result<(), Failure> {
        let Some(levels) = Levels::from_text(&self.log) else {
            return Err(Failure::usage(
                format!("invalid log level {}", self.log),
                "use error, warn, info or debug",
            ));
        };
        IS_LOG.store(true, Ordering::Relaxed);
        logs::start(&levels, LogFormat::Json)
    }
}

#[cfg(test)]
mod tests {
    use crate::terminal::Answer;
    use cybermesh_answers::plural;

    #[test]
    fn only_a_count_of_one_is_singular() {
        assert_eq!(
            [0, 1, 11].map(|count| plural(count, "rule")),
            ["0 rules", "1 rule", "11 rules"]
        );
    }

    #[test]
    fn table_is_aligned_in_text_and_a_list_in_json() {
        let rows = vec![
            vec!["node-1".into(), "7".into()],
            vec!["münchen-12".into(), "12".into()],
        ];
        let answer = Answer::new("two").table("nodes", &["node", "peers seen"], rows);
        let lines = "two\n\n  node        peers seen\n  node-1      7\n  münchen-12  12\n";
        assert_eq!(answer.to_text(), lines);
        assert_eq!(answer.to_json()["nodes"][1]["peers_seen"], "12");
    }

    #[test]
    fn headline_and_fields_cannot_move_the_cursor_or_forge_a_line() {
        let answer = Answer::new("a\u{1b}[2J").field("title", "b\n  proven  yes");
        assert_eq!(
            answer.to_text(),
            "a\u{fffd}[2J\n  title  b\u{fffd}  proven  yes\n"
        );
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
