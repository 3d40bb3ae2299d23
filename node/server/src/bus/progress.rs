//! Reads the publisher and the confirmed cursor from the state, for `/v1/kafka`.
//!
//! The figures need no broker, and are the same on all nodes at one height.

use cybermesh_engine::NodeState;
use cybermesh_ingest::relay::StoreReadError;

use super::membership::Membership;
use super::outbound::{confirmed, read_heads, read_term};
use super::{Bus, store_error};
use crate::chain::CertifiedView;
use crate::health::PartitionLag;

/// Gives the monitor the newest figures. The outbound thread reads the same rows, and handles a failed read.
pub(super) fn publish(bus: &Bus, membership: &mut Membership) {
    // A halted node reads no store, and its height says nothing about the cluster.
    let is_halted = matches!(bus.engine.status.borrow().state, NodeState::Halted(_));
    let found = if is_halted { None } else { read(bus, membership).ok() };
    bus.monitor.update_kafka(|kafka| (kafka.publisher, kafka.outbound) = found.unwrap_or_default());
}

fn read(
    bus: &Bus,
    membership: &mut Membership,
) -> Result<(Option<String>, Vec<PartitionLag>), StoreReadError> {
    let view = CertifiedView::now(&bus.engine);
    membership.refresh(&bus.engine)?;
    let (_, publisher) = read_term(&view, membership).map_err(store_error)?;
    let publisher = publisher.and_then(|index| membership.committee.set.get(index).ok());
    let heads = read_heads(&view).map_err(store_error)?;
    let confirmed = confirmed(bus, &view).map_err(store_error)?;
    let partitions = bus.topics.partitions().map(|one| {
        let offset = confirmed.get(&one).map_or(0, |end| end.seq);
        let topic = bus.topics.name(one.topic).to_owned();
        PartitionLag {
            topic,
            partition: one.number,
            offset,
            lag: Some(one.head(&heads).saturating_sub(offset)),
        }
    });
    Ok((publisher.map(|member| member.name.as_str().to_owned()), partitions.collect()))
}
