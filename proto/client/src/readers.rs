//! Reads the public keys of a tenant's readers, with proofs.
//!
//! Every result is recent, because an old state could show a key that the administrators have
//! replaced.

use cybermesh_model::rows::{Space, keys};
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::reader::Reader;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::time::{format_duration, now_ms};
use cybermesh_service::{Exit, Failure};

use crate::{Client, read_row};

/// A decision is at most 60 s old. An idle chain decides every 10 s, and an old state would hide
/// used numbers, newly allowed types and replaced keys.
pub const DECISION_AGE_MS_MAX: u64 = 60_000;

/// Refuses a decision that is too old for a producer.
pub fn check_recent(decision: &Decision) -> Result<(), Failure> {
    let age_ms = now_ms().saturating_sub(decision.time_us.ms());
    if age_ms > DECISION_AGE_MS_MAX {
        let what = format!("the newest decision is {} old", format_duration(age_ms));
        return Err(Failure::unhealthy(
            what,
            "check the node, and this machine's clock",
        ));
    }
    Ok(())
}

/// Says that no reader has a name, and lists the readers with keys.
pub fn unknown_reader<'a>(name: &str, readers: impl IntoIterator<Item = &'a Reader>) -> String {
    let usable = readers
        .into_iter()
        .filter(|reader| !reader.periods.is_empty());
    let names = usable
        .map(|reader| reader.name.as_str())
        .collect::<Vec<_>>()
        .join(", ");
    let known = if names.is_empty() {
        "no other reader is known"
    } else {
        "the tenant's readers are "
    };
    format!("no recent decision shows the reader {name}; {known}{names}")
}

impl Client {
    /// Reads one reader, or returns `None` if the tenant has never had a reader of this name. A
    /// removed reader has no periods.
    pub async fn reader(&mut self, tenant: &str, name: &str) -> Result<Option<Reader>, Failure> {
        let proven = self.row(keys::reader(tenant, name), 0).await?;
        // With an old state, a node could have the caller encrypt for a key that was replaced.
        check_recent(&proven.decision)?;
        proven.read()
    }

    /// Reads a reader for which the caller is about to encrypt an event, and demands a key for the
    /// present time.
    pub async fn present_reader(&mut self, tenant: &str, name: &str) -> Result<Reader, Failure> {
        let note = match self.reader(tenant, name).await? {
            Some(reader) if !reader.periods.is_empty() => {
                if reader.period_at(now_ms()).is_some() {
                    return Ok(reader);
                }
                format!("the reader {name} of {tenant} has no key for the present time")
            }
            // The reader never existed, or was removed. The other readers serve only the message,
            // so a failure to read them does not matter.
            _ => match self.readers(tenant).await {
                Ok((_, readers)) => unknown_reader(name, &readers),
                Err(_) => unknown_reader(name, []),
            },
        };
        let refusal = Refusal::new(Code::ReaderNoKey, note);
        Err(Failure {
            exit: Exit::NotFound,
            ..Failure::failed_check("the event was not signed", refusal)
        })
    }

    /// Reads all readers of a tenant, ascending by name. The list is proven to be complete, and
    /// includes removed readers.
    pub async fn readers(&mut self, tenant: &str) -> Result<(Decision, Vec<Reader>), Failure> {
        // If the node drops the height between two pages, the cluster asks the next node.
        let list = self
            .subtree(&keys::subtree(Space::Readers, tenant), 0)
            .await?;
        check_recent(&list.decision)?;
        let readers = list
            .rows
            .iter()
            .map(|(_, value)| read_row(value))
            .collect::<Result<_, _>>()?;
        Ok((list.decision, readers))
    }
}
