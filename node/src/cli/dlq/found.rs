//! Dead letters as Kafka has them. Nothing about them is proven.

use std::collections::BTreeMap;

use clap::Args;
use cybermesh_ingest::kafka::{Connection, KafkaError, Place, scan};
use cybermesh_ingest::source::{Record, open_letter, signed_event};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::message::pb::control::v1::DeadLetter;
use cybermesh_proto::message::record_from_bytes;
use cybermesh_proto::{Code, ItemId};
use futures::{StreamExt as _, stream};
use prost::Message as _;

use super::Brokers;
use crate::api::pb;
use crate::cli::failure::Failure;
use crate::cli::nodes::{Cluster, wait};

/// Letters about records that no block took.
pub(super) const LETTERS: [&str; 3] = ["ai.anomalies.v1.dlq", "ai.evidence.v1.dlq", "ai.policy.v1.dlq"];
/// Events that a block rejected.
const REJECTED: &str = "control.dlq.v1";
/// 32 questions to a node are under way at once.
const QUESTIONS_MAX: usize = 32;

/// A dead letter.
pub(in crate::cli) struct Found {
    /// Its partition.
    pub(in crate::cli) place: Place,
    /// Its offset.
    pub(in crate::cli) offset: u64,
    /// When it was written.
    pub(in crate::cli) time_ms: u64,
    /// What it ended with.
    pub(in crate::cli) code: String,
    /// Why, for people.
    pub(in crate::cli) note: String,
    /// The event inside, if one can be read.
    pub(in crate::cli) event: Option<SignedEvent>,
    /// What it is about.
    pub(in crate::cli) about: About,
}

/// What a letter is about.
pub(in crate::cli) enum About {
    /// A record that no block took.
    Record {
        /// Where it stood.
        stood: Place,
        /// As it was, or its beginning.
        record: Record,
        /// The length of the whole, where only its beginning is kept.
        whole: Option<u64>,
    },
    /// An event that a block rejected, as it was received.
    Rejected(Vec<u8>),
}

/// Which letters.
#[derive(Args)]
pub(super) struct Which {
    /// Only those of this topic: `ai.anomalies.v1` and its like, or `control.dlq.v1` for what blocks rejected; may be given again.
    #[arg(long, value_name = "TOPIC")]
    topic: Vec<String>,
    /// Only those with this code; may be given again.
    #[arg(long, value_name = "CODE")]
    code: Vec<String>,
    #[command(flatten)]
    pub(super) brokers: Brokers,
}

impl Which {
    /// Hands out every such letter.
    pub(super) fn each(&self, cluster: &Cluster, mut take: impl FnMut(Found)) -> Result<(), Failure> {
        let connection = self.brokers.find(cluster)?;
        let all = LETTERS.into_iter().chain([REJECTED]);
        let wanted = |topic: &str| {
            let named = |one: &String| one == topic || topic.strip_suffix(".dlq") == Some(one);
            self.topic.is_empty() || self.topic.iter().any(named)
        };
        let topics: Vec<_> = all.filter(|topic| wanted(topic)).map(str::to_owned).collect();
        if topics.is_empty() {
            return Err(Failure::usage(
                "no such topic has dead letters",
                "name ai.anomalies.v1 or control.dlq.v1",
            ));
        }
        scan(&connection, &topics, |place, record| {
            let found = Found::read(place, record);
            found
                .filter(|one| self.code.is_empty() || self.code.contains(&one.code))
                .into_iter()
                .for_each(&mut take);
        })?;
        Ok(())
    }
}

impl Found {
    /// Reads a letter; what is none is passed over.
    pub(super) fn read(place: &Place, record: Record) -> Option<Self> {
        let (place, offset, time_ms) = (place.clone(), record.offset, record.time_ms);
        if place.topic != REJECTED {
            let letter = open_letter(record)?;
            // Whoever writes letters does not choose where they are written again.
            if place.topic.strip_suffix(".dlq") != Some(letter.topic.as_str()) {
                return None;
            }
            let event = signed_event(&letter.record).ok().and_then(|bytes| SignedEvent::decode(&bytes).ok());
            let stood = Place { topic: letter.topic, partition: letter.partition };
            let about = About::Record { stood, record: letter.record, whole: letter.whole };
            return Some(Self { place, offset, time_ms, code: letter.code, note: letter.note, event, about });
        }
        let leaf = record_from_bytes(&record.value?).ok()?.leaf?;
        let letter = DeadLetter::decode(leaf.value.as_slice()).ok()?;
        let code = u16::try_from(letter.outcome).ok().and_then(Code::from_number)?;
        let event = SignedEvent::decode(&letter.original).ok();
        let (code, note) = (code.name().to_owned(), code.meaning().to_owned());
        let (time_ms, about) = (letter.decided_at_ms, About::Rejected(letter.original));
        Some(Self { place, offset, time_ms, code, note, event, about })
    }

    /// How commands call it.
    pub(in crate::cli) fn name(&self) -> String {
        format!("{}/{}@{}", self.place.topic, self.place.partition, self.offset)
    }
}

/// The newest letter about the record of an event.
pub(in crate::cli) fn about(connection: &Connection, id: ItemId) -> Result<Option<Found>, KafkaError> {
    let mut newest: Option<Found> = None;
    scan(connection, &LETTERS.map(str::to_owned), |place, record| {
        let found =
            Found::read(place, record).filter(|one| one.event.as_ref().is_some_and(|event| event.id() == id));
        if let Some(found) = found
            && newest.as_ref().is_none_or(|newest| newest.time_ms <= found.time_ms)
        {
            newest = Some(found);
        }
    })?;
    Ok(newest)
}

/// The outcomes that a node names for these events, without proofs.
pub(super) fn outcomes(
    cluster: &Cluster,
    events: impl Iterator<Item = ItemId>,
) -> Result<BTreeMap<ItemId, Code>, Failure> {
    wait(async {
        let node = cluster.client().await?.calls().clone();
        let one = async |event: ItemId| {
            let request = pb::ItemRequest { id: event.0.as_bytes().to_vec(), ..pb::ItemRequest::default() };
            let ended = node.clone().item(request).await.ok()?.into_inner().ended?;
            Some((event, Code::from_number(ended.outcome.try_into().ok()?)?))
        };
        Ok(stream::iter(events)
            .map(one)
            .buffer_unordered(QUESTIONS_MAX)
            .filter_map(async |one| one)
            .collect()
            .await)
    })
}
