//! Writes the node's spans of the traced events.
//!
//! Every node samples all events, so that the limit chooses the same ones everywhere. Only the node
//! that has admitted an event writes its spans. If two nodes have admitted it, their spans have the
//! same ids.

use std::collections::{BTreeMap, VecDeque};

use cybermesh_engine::TimedEvent;
use cybermesh_executor::context::applied::OutboundBody;
use cybermesh_model::chain::Topic;
use cybermesh_proto::scope::{Scope, binds};
use cybermesh_proto::{Code, Height};
use cybermesh_service::traces::{self, Sampler, SpanStage, Trace};
use prometheus::Registry;

use super::block::CertifiedBlock;

/// The newest 1,024 traced events with rules wait for acknowledgements, which is 10 s of one tenant
/// at its limit.
const WAITING_MAX: usize = 1024;
/// A rule waits for 15 minutes, which is as long as agents hold back an acknowledgement by default.
/// The limit keeps a quiet chain from extending old traces.
const WAIT_US_MAX: u64 = 900_000_000;
/// A trace shows the first 16 agents, because a rule may bind thousands.
const AGENTS_MAX: usize = 16;

cybermesh_metrics::metrics! {
    struct Metrics("cybermesh_traces_") {
        limited: IntCounter = "limited_total",
            "Sampled events that got no trace, because their tenant was at its limit.";
    }
}

/// The tracing state of a node.
pub(super) struct Traces {
    sampler: Sampler,
    metrics: Metrics,
    /// The oldest entry is first.
    waiting: VecDeque<TracedRules>,
}

/// The rules that one traced event has made.
struct TracedRules {
    trace: Trace,
    height: Height,
    certified_us: u64,
    scopes: Vec<Scope>,
    /// The number of agents that have a span.
    agents: usize,
}

impl Traces {
    /// Returns `None` if tracing is off.
    pub(super) fn new(registry: &Registry) -> Option<Self> {
        let sampler = traces::sampler()?;
        Some(Self {
            sampler,
            metrics: Metrics::new(registry),
            waiting: VecDeque::new(),
        })
    }

    pub(super) fn on_certified(&mut self, block: &CertifiedBlock<'_>) {
        self.write_agents(block);

        let mut scopes = BTreeMap::<_, Vec<_>>::new();
        for rule in &block.rules {
            scopes
                .entry(rule.cause.id())
                .or_default()
                .push(rule.row.scope.clone());
        }

        for event in recorded_events(block) {
            let id = event.signed.id();
            let fields = event.signed.event();
            let traceparent = fields
                .trace
                .as_ref()
                .map_or("", |ids| ids.traceparent.as_str());
            let trace = self.sampler.sample(
                block.height,
                block.proposed_us,
                id,
                &fields.tenant,
                traceparent,
            );
            let (Some(trace), Some(admitted)) = (trace, event.admitted) else {
                continue;
            };
            write_event(&trace, block, event, admitted.get());
            if let Some(scopes) = scopes.remove(&id) {
                let height = block.height;
                let certified_us = block.certified_us;
                self.waiting.push_back(TracedRules {
                    trace,
                    height,
                    certified_us,
                    scopes,
                    agents: 0,
                });
            }
        }

        self.waiting
            .drain(..self.waiting.len().saturating_sub(WAITING_MAX));
        self.metrics.limited.inc_by(self.sampler.take_limited());
    }

    /// Writes a span for each agent that acknowledges a waiting rule.
    fn write_agents(&mut self, block: &CertifiedBlock<'_>) {
        let oldest_us = block.certified_us.saturating_sub(WAIT_US_MAX);
        self.waiting.drain(
            ..self
                .waiting
                .partition_point(|rules| rules.certified_us < oldest_us),
        );

        for acknowledgement in &block.acknowledgements {
            let agent = acknowledgement.agent.as_str();
            let heights = &acknowledgement.heights;
            let first = self
                .waiting
                .partition_point(|rules| rules.height < *heights.start());
            for rules in self
                .waiting
                .range_mut(first..)
                .take_while(|rules| rules.height <= *heights.end())
            {
                if rules.agents < AGENTS_MAX
                    && rules
                        .scopes
                        .iter()
                        .any(|scope| binds(scope.as_str(), agent))
                {
                    rules.agents += 1;
                    let span = rules
                        .trace
                        .span(SpanStage::Agent, agent, rules.certified_us);
                    // The agent's clock may be ahead.
                    let end_us = acknowledgement
                        .signed_ms
                        .saturating_mul(1000)
                        .min(block.proposed_us);
                    traces::end(span.with("cybermesh.agent", agent), end_us);
                }
            }
        }
    }
}

/// Returns the events that the block's records contain, because the forwarder samples exactly
/// these.
fn recorded_events<'b, 'a>(
    block: &'b CertifiedBlock<'a>,
) -> impl Iterator<Item = &'b TimedEvent<'a>> {
    block
        .outbound
        .iter()
        .filter(|row| row.topic == Topic::Events as u16)
        .filter_map(|row| {
            let OutboundBody::Item { index, .. } = row.body else {
                return None;
            };
            let position = block
                .events
                .binary_search_by_key(&index, |event| event.index)
                .ok()?;
            block
                .events
                .get(position)
                .filter(|event| event.outcome != Code::RedriveRejected)
        })
}

fn write_event(
    trace: &Trace,
    block: &CertifiedBlock<'_>,
    event: &TimedEvent<'_>,
    admitted_us: u64,
) {
    let fields = event.signed.event();
    let outcome = event.outcome;
    if !trace.has_root() {
        let created_us = fields.created_at_ms.saturating_mul(1000).min(admitted_us);
        traces::end(trace.span(SpanStage::Producer, "", created_us), admitted_us);
    }

    // The leader's clock may differ from this node's.
    let proposed_us = block.proposed_us.min(block.applied_us).max(admitted_us);
    traces::end(
        trace
            .span(SpanStage::Queue, "", admitted_us)
            .with("cybermesh.tenant", &fields.tenant),
        proposed_us,
    );

    let mut decision = trace
        .span(SpanStage::Decision, "", proposed_us)
        .with("cybermesh.height", block.height);
    if !outcome.is_applied() {
        decision = decision.failed(outcome.name());
    }
    traces::end(
        decision.with("cybermesh.outcome", outcome.name()),
        block.applied_us,
    );
    traces::end(
        trace.span(SpanStage::Record, "", block.applied_us),
        block.certified_us,
    );
}
