//! `cybermesh audit export`: writes the selected records one by one, so a log of any size needs
//! little memory.

use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use cybermesh_answers::plural;
use cybermesh_node_api::audit::Record;
use cybermesh_service::{Failure, files};
use serde_json::json;

use super::ocsf;
use super::sources::{Selection, attach};
use crate::terminal::table::csv_cell;
use crate::terminal::{Answer, progress};

/// The columns of a CSV file, which are also the fields of a JSON line.
const HEADER: &str =
    "log,index,at,kind,listener,from,principal,method,object,tenant,result,reason,height,count";

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    /// One JSON object per line.
    Json,
    /// RFC 4180, with a header.
    Csv,
    /// One OCSF 1.8 event per line.
    Ocsf,
}

#[derive(Args)]
pub(super) struct Export {
    /// Export format.
    #[arg(long, value_enum, default_value_t = Format::Json)]
    format: Format,
    /// File to create (mode 0600), or `-` for stdout.
    #[arg(long, value_name = "FILE", default_value = "-")]
    out: PathBuf,
    #[command(flatten)]
    selection: Selection,
}

pub(super) fn run(
    Export {
        format,
        out,
        selection,
    }: &Export,
) -> Result<Answer, Failure> {
    let failed = |error: io::Error| Failure::file(out, &error);
    let is_stdout = out == Path::new("-");
    let target: Box<dyn Write> = if is_stdout {
        Box::new(io::stdout().lock())
    } else {
        Box::new(files::open_private(out).map_err(failed)?)
    };
    let mut target = BufWriter::new(target);
    if *format == Format::Csv {
        write!(target, "{HEADER}\r\n").map_err(failed)?;
    }

    let mut lines = 0_u64;
    let notes = selection.read(|log, record| {
        lines += 1;
        target
            .write_all(line(*format, log, &record).as_bytes())
            .map_err(failed)
    })?;
    target.flush().map_err(failed)?;

    if !is_stdout {
        let headline = format!("wrote {} to {}", plural(lines, "line"), out.display());
        return Ok(attach(notes, Answer::new(headline)));
    }
    for [log, text] in &notes.notes {
        progress::suspend(|| eprintln!("note: {log}: {text}"));
    }
    Ok(attach(notes, Answer::empty()))
}

fn line(format: Format, log: &str, record: &Record) -> String {
    let fields = || {
        let mut fields = json!(record);
        fields["log"] = log.into();
        fields
    };
    match format {
        Format::Json => format!("{}\n", fields()),
        Format::Ocsf => format!("{}\n", ocsf::event(log, record)),
        Format::Csv => {
            let fields = fields();
            HEADER
                .split(',')
                .map(|column| csv_cell(&fields[column]))
                .collect::<Vec<_>>()
                .join(",")
                + "\r\n"
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn csv_quotes_texts_and_defuses_formulas() {
        let record = Record {
            index: 7,
            principal: "=cmd|' /C calc'!A0".into(),
            object: "a,\"b\"\nc".into(),
            reason: " @SUM(1)".into(),
            count: 2,
            ..Record::default()
        };
        let expected = concat!(
            r#""node-1",7,"","","","","'=cmd|' /C calc'!A0","","a,""b"""#,
            "\u{fffd}",
            r#"c","","","' @SUM(1)",0,2"#,
            "\r\n"
        );
        assert_eq!(line(Format::Csv, "node-1", &record), expected);
    }

    #[test]
    fn csv_has_every_field_of_json() {
        let object: Value =
            serde_json::from_str(&line(Format::Json, "node-1", &Record::default())).unwrap();
        let fields = object.as_object().unwrap();
        let columns: Vec<_> = HEADER.split(',').collect();
        assert!(
            fields.len() == columns.len()
                && columns.iter().all(|column| fields.contains_key(*column))
        );
    }
}
