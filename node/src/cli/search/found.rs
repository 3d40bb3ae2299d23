//! Verifies the events that a node has found, and formats them as rows.

use cybermesh_api::pb;
use cybermesh_client::{Client, ClientError};
use cybermesh_proto::Code;
use cybermesh_proto::event::SignedEvent;
use cybermesh_service::Failure;
use cybermesh_service::time::utc_from_ms;
use cybermesh_verify::replies::mismatch;
use serde_json::{Value, json};

use crate::cli::agent_rows::sensor;
use crate::cli::output::severity_name;
use crate::cli::rows::Owners;
use crate::cli::table::{Format, Table};

/// One request proves up to 16 neighbours in a block. So many events fit into a reply, whatever their size.
const NEIGHBOURS_MAX: u32 = 16;

/// An event in an answer.
pub(in crate::cli) struct Found {
    pub(in crate::cli) signed: SignedEvent,
    pub(in crate::cli) height: u64,
    pub(in crate::cli) time_ms: u64,
    pub(in crate::cli) outcome: Code,
    /// The owner of the producer's key.
    pub(in crate::cli) producer: String,
}

/// Checks that a list keeps its order through all pages, so that a node cannot multiply an event.
pub(super) struct Sequence {
    oldest_first: bool,
    last: Option<(u64, u32)>,
}

impl Sequence {
    pub(super) const fn new(oldest_first: bool) -> Self {
        Self { oldest_first, last: None }
    }

    pub(super) fn extend(&mut self, client: &Client, page: &[pb::FoundEvent]) -> Result<(), Failure> {
        for place in page.iter().map(|found| (found.height, found.index)) {
            let last = self.last.replace(place);
            if last.is_some_and(|last| if self.oldest_first { place <= last } else { place >= last }) {
                return Err(invalid(client, "a listed event is repeated or out of order"));
            }
        }
        Ok(())
    }
}

impl Found {
    /// Takes the node's word for an event.
    pub(in crate::cli) fn unverified(client: &Client, found: &pb::FoundEvent) -> Result<Self, Failure> {
        let signed = SignedEvent::decode(&found.event);
        let signed = signed.map_err(|_| invalid(client, "a listed event cannot be decoded"))?;
        let outcome = u16::try_from(found.outcome).ok().and_then(Code::from_number);
        let outcome = outcome.ok_or_else(|| invalid(client, "a listed event has an unknown outcome"))?;
        Ok(Self {
            signed,
            height: found.height,
            time_ms: found.time_ms,
            outcome,
            producer: found.producer.clone(),
        })
    }

    /// Proves the content, time, outcome and producer of each event.
    pub(in crate::cli) async fn verified(
        client: &mut Client,
        events: &[pb::FoundEvent],
    ) -> Result<Vec<Self>, Failure> {
        let mut owners = Owners::default();
        let mut verified = Vec::new();
        let place = |found: &pb::FoundEvent| (found.height, found.index / NEIGHBOURS_MAX);
        for neighbours in events.chunk_by(|a, b| place(a) == place(b)) {
            let Some((height, part)) = neighbours.first().map(place) else { continue };
            let block = client.block(height, part * NEIGHBOURS_MAX, NEIGHBOURS_MAX).await?;
            for claim in neighbours {
                let found = Self::unverified(client, claim)?;
                let leaf = block.items.iter().find(|leaf| leaf.index.get() == u64::from(claim.index));
                let leaf = leaf.filter(|leaf| leaf.outcome == found.outcome.number());
                let signed =
                    leaf.and_then(|leaf| leaf.item.event()).filter(|own| own.id() == found.signed.id());
                let decided = (block.decision.height.get(), block.decision.time_us.get() / 1000);
                let (Some(signed), true) = (signed, decided == (found.height, found.time_ms)) else {
                    return Err(invalid(client, "a listed event differs from the one in its block"));
                };
                let producer = owners.read(client, signed.producer()).await?;
                verified.push(Self { signed, producer, ..found });
            }
        }
        Ok(verified)
    }

    /// Returns an empty table for [`Self::row`].
    pub(in crate::cli) fn table(name: &'static str) -> Table {
        let shown = ["time", "producer", "subject", "severity", "title", "outcome", "case", "event"];
        Table::new(name, &shown, &["tenant", "type", "resource", "labels", "height"], Vec::new())
    }

    /// Returns the event's row. Aligned text has no labels, so it names the detector beside the producer.
    pub(in crate::cli) fn row(&self, format: Format) -> Vec<Value> {
        let event = self.signed.event();
        let is_text = format == Format::Table;
        let case = event.trace.as_ref().map_or("", |trace| &trace.correlation_id);
        let optional = |text: &str| if text.is_empty() { Value::Null } else { text.into() };
        vec![
            json!(utc_from_ms(self.time_ms)),
            json!(if is_text { sensor(event, &self.producer) } else { self.producer.clone() }),
            json!(format!("{} {}", event.entity_kind, event.entity_value)),
            if is_text { json!(self.severity()) } else { json!(severity_name(event.severity_id)) },
            json!(self.title()),
            json!(self.outcome.name()),
            optional(case),
            json!(self.signed.id().to_string()),
            json!(event.tenant),
            json!(event.r#type),
            optional(&event.resource),
            event.labels.iter().map(|label| (&label.name, label.value.as_str())).collect(),
            json!(self.height),
        ]
    }

    /// Returns the name of the event's severity. Requests and verdicts have none.
    pub(super) fn severity(&self) -> Option<&'static str> {
        Some(self.signed.event().severity_id).filter(|id| *id != 0).map(severity_name)
    }

    /// Returns the event's title, or its type if it has none.
    pub(in crate::cli) fn title(&self) -> &str {
        let event = self.signed.event();
        if event.title.is_empty() { &event.r#type } else { &event.title }
    }
}

pub(super) fn invalid(client: &Client, note: &'static str) -> Failure {
    ClientError::InvalidReply { node: client.name().to_owned(), refusal: mismatch(note) }.into()
}
