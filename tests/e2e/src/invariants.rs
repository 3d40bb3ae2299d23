//! The account at the end: what became of each event, read out of the chain itself.

use std::collections::BTreeMap;
use std::time::Duration;

use cybermesh::client::Client;
use cybermesh_proto::agree::ItemKind;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::receipt::TxLeaf;
use cybermesh_proto::{Class, Code, Digest};

use crate::TestError;
use crate::error::ensure;
use crate::load::Sent;

/// 100 items in one answer: the most that a node gives.
const PAGE: u32 = 100;
/// 10 names of events are enough to look for a fault.
const LISTED_MAX: usize = 10;

/// Producer, stream, seq.
type EventKey = (Digest, u32, u64);

/// What a chain says about events.
#[derive(Debug, Default)]
pub struct ChainSummary {
    /// Final outcomes by place in a stream, without those that found the place used.
    outcomes: BTreeMap<EventKey, Vec<Code>>,
    /// Events that were sent and applied, once each.
    pub applied: u64,
    /// Copies that found their place used: sent twice, applied once.
    pub duplicates: u64,
    /// From the making of each event to the time of its block.
    pub latencies: Vec<Duration>,
    /// Blocks read.
    pub blocks: u64,
    /// Blocks of them with items.
    pub non_empty: u64,
    /// Validators found guilty by the chain.
    convicted: u64,
}

impl ChainSummary {
    /// Reads every block up to a height from one node, each item with its proof.
    pub async fn read(client: &mut Client, to: u64) -> Result<Self, TestError> {
        let mut summary = Self::default();
        for height in 1..=to {
            let (mut from, mut size) = (0, 1);
            while u64::from(from) < size {
                let facts = client.block(height, from, PAGE).await?;
                size = facts.decision.tx.size.get();
                ensure(size == 0 || !facts.items.is_empty(), || {
                    format!("items of height {height} are missing")
                })?;
                let time = Duration::from_micros(facts.decision.time_us.get());
                facts.items.iter().try_for_each(|leaf| summary.add_leaf(leaf, time))?;
                from += u32::try_from(facts.items.len()).unwrap_or(u32::MAX);
            }
            summary.blocks += 1;
            summary.non_empty += u64::from(size > 0);
        }
        Ok(summary)
    }

    /// Events that have their outcome. A place can have several: each further event with its number ends with `event.seq_taken`.
    #[must_use]
    pub fn events(&self) -> usize {
        self.outcomes.values().map(Vec::len).sum()
    }

    fn add_leaf(&mut self, leaf: &TxLeaf, time: Duration) -> Result<(), TestError> {
        let Some(code) = Code::from_number(leaf.outcome).filter(|code| code.class() == Class::Final) else {
            return Ok(());
        };
        self.convicted += u64::from(code == Code::EvidenceApplied);
        if leaf.item.kind() != ItemKind::Event {
            return Ok(());
        }
        if code == Code::EventSeqUsed {
            self.duplicates += 1;
            return Ok(());
        }
        let event = SignedEvent::decode(leaf.item.bytes());
        let event = event.map_err(|refusal| TestError::Violation(format!("a decided event: {refusal}")))?;
        let (producer, event) = (event.producer().0, event.event());
        self.latencies.push(time.saturating_sub(Duration::from_millis(event.created_at_ms)));
        self.outcomes.entry((producer, event.stream, event.seq)).or_default().push(code);
        Ok(())
    }

    /// Demands that each event that was sent was applied, and once; and that nobody was found guilty: all are honest here.
    pub(crate) fn check(&mut self, sent: &Sent) -> Result<(), TestError> {
        ensure(self.convicted == 0, || format!("{} honest validators were found guilty", self.convicted))?;
        let (mut lost, mut twice, mut otherwise) = (Vec::new(), Vec::new(), Vec::new());
        for (producer, last) in sent {
            for seq in 1..=*last {
                let outcomes = self.outcomes.get(&(*producer, 0, seq)).map(Vec::as_slice).unwrap_or_default();
                let list = match outcomes {
                    [] => &mut lost,
                    [Code::EventApplied | Code::EventAppliedLate] => {
                        self.applied += 1;
                        continue;
                    }
                    [_] => &mut otherwise,
                    _ => &mut twice,
                };
                list.push(format!("{producer}/{seq}"));
            }
        }
        for (what, list) in [("lost", &lost), ("applied twice", &twice), ("not applied", &otherwise)] {
            let named = list.iter().take(LISTED_MAX).map(String::as_str).collect::<Vec<_>>().join(", ");
            ensure(list.is_empty(), || format!("{} events {what}: {named}", list.len()))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether an account is accepted in which one event of three ended like this.
    fn passes(outcomes: &[Code], convicted: u64) -> bool {
        let of = |seq, codes: &[Code]| ((Digest::ZERO, 0, seq), codes.to_vec());
        let applied = [Code::EventApplied];
        let outcomes = BTreeMap::from([of(1, &applied), of(2, outcomes), of(3, &applied)]);
        let mut summary = ChainSummary { outcomes, convicted, ..ChainSummary::default() };
        summary.check(&Sent::from([(Digest::ZERO, 3)])).is_ok() && summary.applied == 3
    }

    #[test]
    fn lost_duplicated_or_rejected_event_or_conviction_fails_the_check() {
        assert!(passes(&[Code::EventAppliedLate], 0));
        assert!(!passes(&[Code::EventAppliedLate], 1));
        for outcomes in [&[][..], &[Code::EventDatedAhead], &[Code::EventApplied, Code::EventAppliedLate]] {
            assert!(!passes(outcomes, 0), "{outcomes:?}");
        }
    }
}
