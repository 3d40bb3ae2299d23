//! The thread that reads events.

use cybermesh_executor::chain::SOURCES;
use cybermesh_ingest::kafka::{Place, RelayError, Sources};
use cybermesh_ingest::relay::Unreadable;
use cybermesh_ingest::source::Limits;
use cybermesh_keys::Signer as _;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::wire::decode_canonical;

use super::intake::Node;
use super::present::Present;
use super::wanted::inbound;
use super::{Bus, key, unreadable};

/// Reads until the node ends.
pub(super) fn run(bus: Bus) -> Result<(), Unreadable> {
    let own = bus.keys.bundle().key(Algorithm::Ed25519).unwrap_or_default().to_vec();
    let mut node = Node::new(&bus, Present::new(&bus.door, &own));
    bus.prepare(&inbound(&bus.door.genesis));
    let new = || Sources::new(&bus.connection, &bus.group, &SOURCES, Limits::default());
    let Some(mut sources) = bus.insist(new) else { return Ok(()) };
    let position = |place: &Place| {
        let stored = bus.door.state.source_position(&key(place)).map_err(unreadable)?;
        stored.map(|bytes| decode_canonical(&bytes).map_err(unreadable)).transpose()
    };
    tracing::info!(event = "reads", topics = ?SOURCES);
    while !bus.is_over() {
        match sources.round(&node.news()?, &position, &mut node) {
            Ok(()) => {
                let figures = sources.figures();
                bus.door.bus_feed.set_pending(figures.under_way > 0);
                bus.metrics.sources(&figures);
            }
            Err(RelayError::Kafka(error)) => bus.pause(&error),
            Err(RelayError::Outbox(error)) => return Err(error),
        }
    }
    Ok(())
}
