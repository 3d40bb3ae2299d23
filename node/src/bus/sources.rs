//! The thread that reads events.

use cybermesh_executor::chain::SOURCES;
use cybermesh_ingest::kafka::{InboundConsumer, PollError, TopicPartition};
use cybermesh_ingest::relay::StoreReadError;
use cybermesh_ingest::source::Limits;
use cybermesh_keys::Signer as _;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::wire::decode_canonical;

use super::inbound::EngineSource;
use super::membership::Membership;
use super::specs::inbound_topics;
use super::{Bus, position_key, store_error};

/// Reads until the node ends.
pub(super) fn run(bus: Bus) -> Result<(), StoreReadError> {
    let own = bus.keys.bundle().key(Algorithm::Ed25519).unwrap_or_default().to_vec();
    let mut node = EngineSource::new(&bus, Membership::new(&bus.engine, &own));
    bus.await_topics(&inbound_topics(&bus.engine.genesis));
    let new = || InboundConsumer::new(&bus.connection, &bus.group, &SOURCES, Limits::default());
    let Some(mut sources) = bus.retry(new) else { return Ok(()) };
    let position = |tp: &TopicPartition| {
        let stored = bus.engine.state.source_position(&position_key(tp)).map_err(store_error)?;
        stored.map(|bytes| decode_canonical(&bytes).map_err(store_error)).transpose()
    };
    tracing::info!(event = "inbound_started", topics = ?SOURCES);
    while !bus.is_stopped() {
        match sources.poll(&node.notifications()?, &position, &mut node) {
            Ok(()) => {
                let figures = sources.stats();
                bus.engine.bus_feed.set_pending(figures.pending > 0);
                bus.metrics.set_inbound(&figures);
            }
            Err(PollError::Kafka(error)) => bus.back_off(&error),
            Err(PollError::Store(error)) => return Err(error),
        }
    }
    Ok(())
}
