//! The topics that a bridge needs, and their check.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use cybermesh_forward::sinks::control::{COMMITS, EPOCHS};
use cybermesh_kafka::{
    Connection, KafkaError, Retention, TopicSpec, is_embedded, missing_topics, review_topics,
};
use cybermesh_model::chain::SOURCES;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_service::process::blocking;
use prometheus::IntGauge;
use tokio::runtime::Handle;

use crate::context::{Bridge, Interruption, pause};
use crate::metrics::Direction;

/// The pause between two checks of safe topics. With slow answers, a problem still shows within a
/// minute.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The time that an operator has to recreate a deleted topic, before the bridge creates it with
/// default settings.
const RECREATION_TIME: Duration = Duration::from_secs(20);
/// The topic of event outcomes. New source topics get the same partition count.
const EVENTS_TOPIC: &str = "control.events.v1";

/// Returns the requirements for the `control.*` topics.
#[must_use]
pub fn outbound_topics(genesis: &TrustedGenesis) -> Vec<TopicSpec> {
    let specs = genesis.genesis().topics.iter().map(|topic| TopicSpec {
        name: topic.topic.as_str().to_owned(),
        partitions: topic.partitions,
        exact_partitions: true,
        retention: outbound_retention(topic.topic.as_str()),
    });
    specs.collect()
}

fn outbound_retention(topic: &str) -> Retention {
    match topic {
        EPOCHS => Retention::Forever,
        COMMITS => Retention::Proofs,
        _ => Retention::Proven,
    }
}

/// Returns the requirements for the `ai.*` topics and their dead-letter topics. Dead letters are
/// rare, so one partition suffices for them.
#[must_use]
pub fn inbound_topics(genesis: &TrustedGenesis) -> Vec<TopicSpec> {
    let outcomes = genesis
        .genesis()
        .topics
        .iter()
        .find(|topic| topic.topic.as_str() == EVENTS_TOPIC);
    let partitions = outcomes.map_or(1, |topic| topic.partitions);
    let topic = |name: String, partitions| TopicSpec {
        name,
        partitions,
        exact_partitions: false,
        retention: Retention::Any,
    };
    let both = |name: &&str| {
        [
            topic((*name).to_owned(), partitions),
            topic(format!("{name}.dlq"), 1),
        ]
    };
    SOURCES.iter().flat_map(both).collect()
}

/// The check of the topics of one direction.
pub(crate) struct TopicCheck {
    connection: Connection,
    specs: Arc<[TopicSpec]>,
    problems: IntGauge,
    /// The warnings that the log has already.
    warned: BTreeSet<String>,
    was_safe: bool,
}

impl TopicCheck {
    pub(crate) fn new(bridge: &Bridge<'_>, direction: Direction, specs: Vec<TopicSpec>) -> Self {
        let connection = bridge.settings.connection.clone();
        let problems = bridge
            .metrics
            .values
            .topic_problems
            .with_label_values(&[direction.name()]);
        Self {
            connection,
            specs: specs.into(),
            problems,
            warned: BTreeSet::new(),
            was_safe: false,
        }
    }

    /// Repeats the check until it fails.
    pub(crate) async fn watch(&mut self) -> Result<Infallible, Interruption> {
        loop {
            pause(CHECK_INTERVAL).await;
            self.check().await?;
        }
    }

    /// Creates missing topics, and fails with the problems that an operator has to fix.
    pub(crate) async fn check(&mut self) -> Result<(), Interruption> {
        // The embedded broker starts with its topics, and has no admin API.
        if self.connection.embedded {
            return Ok(());
        }

        if self.ask(|connection, _| is_embedded(connection)).await? {
            let problem =
                "the broker is that of `cybermesh dev`, which loses records; use Apache Kafka";
            return Err(Interruption::Topics(vec![problem.into()]));
        }

        let missing = self.ask(|connection, specs| {
            let missing = missing_topics(connection, specs.iter().map(|spec| spec.name.as_str()))?;
            Ok(missing.into_iter().map(str::to_owned).collect::<Vec<_>>())
        });
        let missing = missing.await?;
        if self.was_safe && !missing.is_empty() {
            let remedy =
                "after a topic of control.* is recreated, run `cybermesh forward resend control`";
            tracing::error!(event = "topic_deleted", topics = missing.join(", "), remedy);
            pause(RECREATION_TIME).await;
        }

        let mut warned = self.warned.clone();
        let review = self.ask(move |connection, specs| {
            Ok((
                Handle::current().block_on(review_topics(connection, specs, &mut warned))?,
                warned,
            ))
        });
        let (problems, warned) = review.await?;

        self.warned = warned;
        self.was_safe = problems.is_empty();
        self.problems
            .set(problems.len().try_into().unwrap_or(i64::MAX));
        if self.was_safe {
            Ok(())
        } else {
            Err(Interruption::Topics(problems))
        }
    }

    async fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&Connection, &[TopicSpec]) -> Result<T, KafkaError> + Send + 'static,
    ) -> Result<T, Interruption> {
        let connection = self.connection.clone();
        let specs = Arc::clone(&self.specs);
        Ok(blocking(move || question(&connection, &specs)).await??)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_outlive_the_records_and_epochs_stay_forever() {
        let topics = [
            "control.epochs.v1",
            "control.commits.v1",
            "control.policy.v1",
        ];
        assert_eq!(
            topics.map(outbound_retention),
            [Retention::Forever, Retention::Proofs, Retention::Proven]
        );
    }
}
