//! Takes a line out of the JSON that Fluent Bit, Vector, Filebeat and other shippers put around it.
//!
//! The line gets the trust that it would have in a file, and no more. A shipper's copy of a journal
//! entry is the exception: any local user can log a line that looks like sshd's, so the entry keeps
//! the fields by which a preset tells who wrote it.

use cybermesh_proto::{Code, Refusal};
use serde_json::{Map, Value};

use crate::document::{MESSAGE, whole_json};

/// The members in which Fluent Bit and Docker, Vector and Filebeat, and others put the line.
const USUAL_MEMBERS: [&str; 5] = ["log", "message", "msg", "body", "line"];
/// A wrapper with one of these members is an entry of the journal. The last one is Filebeat's.
const JOURNAL_MEMBERS: [&str; 5] = [
    "_UID",
    "_TRANSPORT",
    "__CURSOR",
    "SYSLOG_IDENTIFIER",
    "journald",
];

/// Returns the record in a wrapper's member. `reads_entries` says whether the source's patterns
/// read entries of the journal.
pub(crate) fn unwrap(bytes: &[u8], member: &str, reads_entries: bool) -> Result<Vec<u8>, Refusal> {
    let mut wrapper = match whole_json(bytes) {
        Ok(Value::Object(wrapper)) => wrapper,
        Err(refusal) if refusal.code == Code::EventTooLarge => return Err(refusal),
        _ => {
            return Err(malformed(
                "is no JSON object; remove `unwrap`, or ship JSON",
            ));
        }
    };

    let line = match wrapper.remove(member) {
        Some(Value::String(line)) => line,
        Some(_) => {
            return Err(malformed(&format!(
                "has no string in its member `{member}`; let the shipper pass the line on without parsing it"
            )));
        }
        None => {
            let advice = match usual_member(&wrapper) {
                Some(other) => format!("set unwrap = \"{other}\""),
                None => "correct or remove `unwrap`".to_owned(),
            };
            return Err(malformed(&format!("has no member `{member}`; {advice}")));
        }
    };

    let is_entry = JOURNAL_MEMBERS
        .iter()
        .any(|name| wrapper.contains_key(*name));
    if !reads_entries || !is_entry {
        return Ok(line.into_bytes());
    }

    // Vector renames these two fields.
    wrapper.insert(MESSAGE.into(), line.into());
    if let Some(host @ Value::String(_)) = wrapper.remove("host") {
        wrapper.entry("_HOSTNAME").or_insert(host);
    }
    Ok(Value::Object(wrapper).to_string().into_bytes())
}

/// Returns the member that probably holds the line, if a record looks like a shipper's wrapper.
pub(crate) fn guess_member(bytes: &[u8]) -> Option<&'static str> {
    usual_member(whole_json(bytes).ok()?.as_object()?)
}

fn usual_member(wrapper: &Map<String, Value>) -> Option<&'static str> {
    USUAL_MEMBERS
        .into_iter()
        .find(|name| wrapper.get(*name).is_some_and(Value::is_string))
}

fn malformed(what: &str) -> Refusal {
    Refusal::new(Code::EventMalformed, format!("the record {what}"))
}
