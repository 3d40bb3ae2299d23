//! Formats a dead letter.

use cybermesh_kafka::dlq_entry::{DlqEntry, Original};
use cybermesh_proto::Code;
use cybermesh_service::time::utc_from_ms;

use crate::terminal::{Answer, printable};

/// Adds the fields of a dead letter to `answer`.
pub(crate) fn describe(answer: Answer, entry: &DlqEntry) -> Answer {
    let code = Code::ALL
        .iter()
        .copied()
        .find(|code| code.name() == entry.code);
    let (meaning, remedy) = match code {
        Some(Code::EventMalformed) if entry.is_unsigned() => (
            "the source cannot parse the record",
            "check the application that wrote the record",
        ),
        Some(code) => (code.meaning(), code.remedy()),
        None if entry.code.is_empty() => (
            "the record was not delivered",
            "remove the cause, and run `cybermesh dlq retry`",
        ),
        None => (
            "this version of cybermesh does not know the code",
            "use a newer version of cybermesh",
        ),
    };

    let answer = answer
        .field("code", printable(&entry.code))
        .field("meaning", meaning)
        .field("because", printable(&entry.note))
        .field("do", remedy)
        .field_as("time", utc_from_ms(entry.time_ms), entry.time_ms);
    match &entry.original {
        Original::Record {
            origin,
            record,
            full_length,
        } => {
            let answer = answer.field(
                "origin",
                format!("{}/{}@{}", origin.topic, origin.partition, record.offset),
            );
            match full_length {
                Some(bytes) => answer.field("truncated", format!("the original had {bytes} bytes")),
                None => answer,
            }
        }
        Original::Rejected(_) => answer.field("origin", "a block that rejected the event"),
        Original::File { place, .. } => answer.field("place", printable(place)),
    }
}
