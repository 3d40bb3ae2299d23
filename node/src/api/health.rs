//! gRPC's own question for health: whether this node takes part.

use cybermesh_engine::{NodeState, Status};
use tokio::sync::watch;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

use super::pb::node_server::SERVICE_NAME;

/// Says so of the node and of its service, until the engine is gone.
pub(super) async fn report(reporter: HealthReporter, mut status: watch::Receiver<Status>) {
    let mut reported = None;
    loop {
        let ready = status.borrow_and_update().state == NodeState::Ready;
        if reported.replace(ready) != Some(ready) {
            let serving = if ready { ServingStatus::Serving } else { ServingStatus::NotServing };
            for service in ["", SERVICE_NAME] {
                reporter.set_service_status(service, serving).await;
            }
        }
        if status.changed().await.is_err() {
            return;
        }
    }
}
