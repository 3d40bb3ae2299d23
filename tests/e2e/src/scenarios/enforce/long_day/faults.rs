//! The faults of the day. The seed fixes their order, their victims and their durations.

use std::time::Duration;

use super::inputs::TENANTS;
use super::parts::Part;
use super::{Day, NODES};
use crate::error::ensure;
use crate::scenarios::kafka::restart_broker;
use crate::{TestError, bridges, runbook};

/// The downtimes of killed processes fall on both sides of a client's patience.
const DOWN_MS: [u64; 2] = [0, 4000];
/// Each half of a split lasts for several timeouts of a view.
const HALF_SPLIT_MS: [u64; 2] = [4000, 7000];

/// A fault with the name of a process is a SIGKILL.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Fault {
    Node,
    Bridge,
    /// The bridge that writes `control.*`.
    Writer,
    Broker,
    Gateway,
    Agent,
    ListSync,
    Forwarder,
    Auditor,
    Split,
    RollingRestart,
}

/// The processes that a fault may end.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Victims {
    Any,
    /// Only the last node, gateway and agent, beside the broker and the sync of a list.
    Last,
}

impl Day<'_> {
    /// Returns each possible fault once, in a random order.
    pub(super) fn round(&mut self, victims: Victims) -> Vec<Fault> {
        let mut round =
            vec![Fault::Node, Fault::Gateway, Fault::Agent, Fault::Broker, Fault::ListSync, Fault::Split];
        if victims == Victims::Any {
            round.extend([
                Fault::Bridge,
                Fault::Writer,
                Fault::Forwarder,
                Fault::Auditor,
                Fault::RollingRestart,
            ]);
        }
        self.random.shuffle(&mut round);
        round
    }

    /// Injects the next fault of a round, and changes the lists. An empty round is filled first.
    pub(super) async fn next_fault(
        &mut self,
        round: &mut Vec<Fault>,
        victims: Victims,
    ) -> Result<(), TestError> {
        if round.is_empty() {
            *round = self.round(victims);
        }
        let Some(fault) = round.pop() else { return Ok(()) };
        println!("  {} s: {fault:?}", self.started.elapsed().as_secs());
        *self.faults.entry(fault).or_default() += 1;

        self.inject(fault, victims).await?;
        self.site.cluster.ready().await?;
        self.edition += 1;
        self.sync_lists().await?;
        self.await_recovery().await
    }

    async fn inject(&mut self, fault: Fault, victims: Victims) -> Result<(), TestError> {
        let [node, tenant] = [NODES.into(), TENANTS.len()].map(|count| match victims {
            Victims::Any => self.random.index(count),
            Victims::Last => count - 1,
        });
        match fault {
            Fault::Node => {
                self.site.cluster.kill(node)?;
                self.pass_between(DOWN_MS).await?;
                self.site.cluster.start_node(node)
            }
            Fault::Bridge => self.kill_bridge(node).await,
            Fault::Writer => {
                let writer = bridges::await_writer(self.site.cluster).await?;
                self.kill_bridge(writer).await
            }
            Fault::Broker => restart_broker(),
            Fault::Gateway => self.kill(Part::Gateway(tenant)).await,
            Fault::Agent => self.kill(Part::Agent(tenant)).await,
            Fault::ListSync => self.interrupt_sync(tenant).await,
            Fault::Forwarder => self.kill(Part::Forwarder).await,
            Fault::Auditor => self.kill(Part::Auditor).await,
            Fault::Split => self.split().await,
            Fault::RollingRestart => self.roll().await,
        }
    }

    async fn pass_between(&mut self, bounds_ms: [u64; 2]) -> Result<(), TestError> {
        let time = Duration::from_millis(self.random.range(bounds_ms));
        self.pass(time).await
    }

    async fn kill_bridge(&mut self, index: usize) -> Result<(), TestError> {
        self.site.cluster.local.bridges[index].kill()?;
        self.pass_between(DOWN_MS).await?;
        self.site.cluster.start_bridge(index)
    }

    async fn kill(&mut self, part: Part) -> Result<(), TestError> {
        self.site.programs.kill(&part.name());
        self.pass_between(DOWN_MS).await?;
        part.start(&mut self.site, self.machines, &self.connection)
    }

    /// Separates two nodes from the other two, until the chain stands still. Clients still reach all nodes.
    async fn split(&mut self) -> Result<(), TestError> {
        self.machines.cut(|from, to| from.max(to) <= NODES && (from <= 2) != (to <= 2))?;
        self.pass_between(HALF_SPLIT_MS).await?;
        let halfway = self.site.cluster.height().await;
        self.pass_between(HALF_SPLIT_MS).await?;
        let last = self.site.cluster.height().await;

        self.machines.repair()?;
        ensure(last <= halfway, || format!("the chain went from height {halfway} to {last} during a split"))
    }

    /// Restarts each node with its bridge by SIGTERM.
    async fn roll(&mut self) -> Result<(), TestError> {
        let cluster = &mut *self.site.cluster;
        for index in 0..cluster.n() {
            cluster.local.bridges[index].stop()?;
            runbook::stop(cluster, index).await?;
            cluster.start_node(index)?;
            cluster.start_bridge(index)?;
            cluster.ready().await?;
        }
        Ok(())
    }
}
