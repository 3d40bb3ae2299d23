//! The account at the end: what became of each event, read out of the chain itself.

use std::collections::BTreeMap;
use std::time::Duration;

use cybermesh::client::Client;
use cybermesh_proto::agree::ItemKind;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::receipt::TxLeaf;
use cybermesh_proto::{Class, Code, Digest};

use crate::Fault;
use crate::fault::demand;
use crate::load::Sent;

/// 100 items in one answer: the most that a node gives.
const PAGE: u32 = 100;
/// 10 names of events are enough to look for a fault.
const NAMED: usize = 10;

/// Producer, stream, seq.
type Place = (Digest, u32, u64);

/// What a chain says about events.
#[derive(Debug, Default)]
pub struct Account {
    /// Final outcomes by place in a stream, without those that found the place used.
    ended: BTreeMap<Place, Vec<Code>>,
    /// Events that were sent and applied, once each.
    pub applied: u64,
    /// Copies that found their place used: sent twice, applied once.
    pub copies: u64,
    /// From the making of each event to the time of its block.
    pub waited: Vec<Duration>,
    /// Blocks read.
    pub blocks: u64,
    /// Blocks of them with items.
    pub loaded: u64,
    /// Validators found guilty by the chain.
    convicted: u64,
}

impl Account {
    /// Reads every block up to a height from one node, each item with its proof.
    pub async fn read(client: &mut Client, to: u64) -> Result<Self, Fault> {
        let mut account = Self::default();
        for height in 1..=to {
            let (mut from, mut size) = (0, 1);
            while u64::from(from) < size {
                let facts = client.block(height, from, PAGE).await?;
                size = facts.decision.tx.size.get();
                demand(size == 0 || !facts.items.is_empty(), || {
                    format!("items of height {height} are missing")
                })?;
                let time = Duration::from_micros(facts.decision.time_us.get());
                facts.items.iter().try_for_each(|leaf| account.take(leaf, time))?;
                from += u32::try_from(facts.items.len()).unwrap_or(u32::MAX);
            }
            account.blocks += 1;
            account.loaded += u64::from(size > 0);
        }
        Ok(account)
    }

    /// Events that have their outcome. A place can have several: each further event with its number ends with `event.seq_taken`.
    #[must_use]
    pub fn events(&self) -> usize {
        self.ended.values().map(Vec::len).sum()
    }

    fn take(&mut self, leaf: &TxLeaf, time: Duration) -> Result<(), Fault> {
        let Some(code) = Code::from_number(leaf.outcome).filter(|code| code.class() == Class::Final) else {
            return Ok(());
        };
        self.convicted += u64::from(code == Code::EvidenceApplied);
        if leaf.item.kind() != ItemKind::Event {
            return Ok(());
        }
        if code == Code::EventSeqUsed {
            self.copies += 1;
            return Ok(());
        }
        let event = SignedEvent::decode(leaf.item.bytes());
        let event = event.map_err(|refusal| Fault::Broken(format!("a decided event: {refusal}")))?;
        let (producer, event) = (event.producer().0, event.event());
        self.waited.push(time.saturating_sub(Duration::from_millis(event.created_at_ms)));
        self.ended.entry((producer, event.stream, event.seq)).or_default().push(code);
        Ok(())
    }

    /// Demands that each event that was sent was applied, and once; and that nobody was found guilty: all are honest here.
    pub(crate) fn settle(&mut self, sent: &Sent) -> Result<(), Fault> {
        demand(self.convicted == 0, || format!("{} honest validators were found guilty", self.convicted))?;
        let (mut lost, mut twice, mut otherwise) = (Vec::new(), Vec::new(), Vec::new());
        for (producer, last) in sent {
            for seq in 1..=*last {
                let ended = self.ended.get(&(*producer, 0, seq)).map(Vec::as_slice).unwrap_or_default();
                let list = match ended {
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
            let named = list.iter().take(NAMED).map(String::as_str).collect::<Vec<_>>().join(", ");
            demand(list.is_empty(), || format!("{} events {what}: {named}", list.len()))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether an account is accepted in which one event of three ended like this.
    fn settles(ended: &[Code], convicted: u64) -> bool {
        let of = |seq, codes: &[Code]| ((Digest::ZERO, 0, seq), codes.to_vec());
        let applied = [Code::EventApplied];
        let ended = BTreeMap::from([of(1, &applied), of(2, ended), of(3, &applied)]);
        let mut account = Account { ended, convicted, ..Account::default() };
        account.settle(&Sent::from([(Digest::ZERO, 3)])).is_ok() && account.applied == 3
    }

    #[test]
    fn an_event_lost_or_twice_or_refused_or_a_conviction_fails_a_story() {
        assert!(settles(&[Code::EventAppliedLate], 0));
        assert!(!settles(&[Code::EventAppliedLate], 1));
        for ended in [&[][..], &[Code::EventDatedAhead], &[Code::EventApplied, Code::EventAppliedLate]] {
            assert!(!settles(ended, 0), "{ended:?}");
        }
    }
}
