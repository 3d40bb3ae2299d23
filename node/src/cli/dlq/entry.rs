//! Reads and filters dead letters from Kafka. The content of a dead letter is not proven.

use std::collections::BTreeMap;

use clap::Args;
use cybermesh_api::pb;
use cybermesh_client::Cluster;
use cybermesh_ingest::kafka::{Connection, KafkaError, scan};
use cybermesh_proto::{Code, ItemId};
use cybermesh_server::bus::dlq_entry::{DlqEntry, INBOUND_DLQ_TOPICS, REJECTED_TOPIC};
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use futures::{StreamExt as _, stream};

use crate::cli::nodes::BrokerArgs;

/// Maximum number of concurrent requests to a node.
const REQUESTS_MAX: usize = 32;

/// Options that select dead letters.
#[derive(Args)]
pub(super) struct Filter {
    /// Select by topic (repeatable): an inbound topic such as `ai.anomalies.v1`, or `control.dlq.v1` for
    /// events that a block rejected.
    #[arg(long, value_name = "TOPIC")]
    topic: Vec<String>,
    /// Select by error code (repeatable).
    #[arg(long, value_name = "CODE")]
    code: Vec<String>,
    #[command(flatten)]
    pub(super) brokers: BrokerArgs,
}

impl Filter {
    /// Calls `take` for every matching dead letter.
    pub(super) fn for_each(&self, cluster: &Cluster, mut take: impl FnMut(DlqEntry)) -> Result<(), Failure> {
        let connection = self.brokers.find(cluster)?;
        let all = INBOUND_DLQ_TOPICS.into_iter().chain([REJECTED_TOPIC]);
        let wanted = |topic: &str| {
            let named = |name: &String| name == topic || topic.strip_suffix(".dlq") == Some(name);
            self.topic.is_empty() || self.topic.iter().any(named)
        };
        let topics: Vec<_> = all.filter(|topic| wanted(topic)).map(str::to_owned).collect();
        if topics.is_empty() {
            return Err(Failure::usage(
                "--topic matches no topic with dead letters",
                "use a topic such as ai.anomalies.v1 or control.dlq.v1",
            ));
        }
        scan(&connection, &topics, |topic_partition, record| {
            if let Some(entry) = DlqEntry::read(topic_partition, record)
                && (self.code.is_empty() || self.code.contains(&entry.code))
            {
                take(entry);
            }
        })?;
        Ok(())
    }
}

/// Returns the newest dead letter on these topics that contains the event `id`.
pub(in crate::cli) fn find_by_event(
    connection: &Connection,
    topics: &[&str],
    id: ItemId,
) -> Result<Option<DlqEntry>, KafkaError> {
    let mut newest: Option<DlqEntry> = None;
    let topics = Vec::from_iter(topics.iter().copied().map(str::to_owned));
    scan(connection, &topics, |topic_partition, record| {
        let entry = DlqEntry::read(topic_partition, record)
            .filter(|entry| entry.event.as_ref().is_some_and(|event| event.id() == id));
        if let Some(entry) = entry
            && newest.as_ref().is_none_or(|newest| newest.time_ms <= entry.time_ms)
        {
            newest = Some(entry);
        }
    })?;
    Ok(newest)
}

/// Asks a node for the outcomes of `events`, without proofs.
pub(super) fn outcomes(
    cluster: &Cluster,
    events: impl Iterator<Item = ItemId>,
) -> Result<BTreeMap<ItemId, Code>, Failure> {
    block_on(async {
        let node = cluster.client().await?.raw().clone();
        let fetch = async |event: ItemId| {
            let request = pb::ItemRequest { id: event.0.as_bytes().to_vec(), ..pb::ItemRequest::default() };
            let ended = node.clone().item(request).await.ok()?.into_inner().decided?;
            Some((event, Code::from_number(ended.outcome.try_into().ok()?)?))
        };
        Ok(stream::iter(events)
            .map(fetch)
            .buffer_unordered(REQUESTS_MAX)
            .filter_map(async |outcome| outcome)
            .collect()
            .await)
    })
}
