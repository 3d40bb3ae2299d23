//! What the sources need of the node: the way in, and what became of what went there.

use std::collections::VecDeque;
use std::sync::{Arc, PoisonError};
use std::time::Instant;

use cybermesh_engine::{Admitted, Dropped, NodeState, PendingAdmission, Submitter};
use cybermesh_executor::chain::{SOURCES, SOURCES_FROM};
use cybermesh_executor::parameters::Parameters;
use cybermesh_executor::rows::{Space, keys, read};
use cybermesh_executor::window::is_used;
use cybermesh_ingest::kafka::{Intake, News, Place};
use cybermesh_ingest::relay::Unreadable;
use cybermesh_ingest::source::{Claim, Input, Position, Strange, Takeover, rank};
use cybermesh_proto::agree::ItemKind;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Code, Height, ItemId, Refusal};
use cybermesh_state::is_final;
use cybermesh_verify::Partition;
use tokio::sync::broadcast::{self, error::TryRecvError};
use tokio::sync::oneshot;

use super::present::Present;
use super::{Bus, Lost, key, unreadable};
use crate::chain::{CertifiedView, ReadError};

/// The node as its sources see it.
pub(super) struct Node {
    as_of: CertifiedView,
    present: Present,
    takeover: Takeover,
    begun: Instant,
    left: broadcast::Receiver<Dropped>,
    /// Handed in; answers come in this order.
    handed_in: VecDeque<(Place, u64, ItemId, PendingAdmission)>,
    /// Not even taken at the door.
    refused: Vec<News>,
    lost: Lost,
}

impl Node {
    pub(super) fn new(bus: &Bus, present: Present) -> Self {
        bus.door.bus_feed.subscribe();
        Self {
            as_of: CertifiedView::now(&bus.door),
            present,
            takeover: Takeover::default(),
            begun: Instant::now(),
            left: bus.door.dropped(),
            handed_in: VecDeque::new(),
            refused: Vec::new(),
            lost: Arc::clone(&bus.lost),
        }
    }

    /// What happened since the last call.
    pub(super) fn news(&mut self) -> Result<Vec<News>, Unreadable> {
        // Before anything is looked up: what is certified from here on is news of the next call.
        self.as_of = CertifiedView::now(&self.as_of.engine);
        self.present.follow(&self.as_of.engine)?;
        let mut news = std::mem::take(&mut self.refused);
        while let Some((.., answer)) = self.handed_in.front_mut() {
            let answer = match answer.try_recv() {
                Ok(answer) => answer,
                Err(oneshot::error::TryRecvError::Empty) => break,
                Err(oneshot::error::TryRecvError::Closed) => {
                    Err(Refusal::new(Code::NodeStopping, "the engine has ended"))
                }
            };
            let Some((place, offset, id, _)) = self.handed_in.pop_front() else { break };
            news.push(News::Answered(place.clone()));
            match answer {
                Ok(Admitted { known: false, .. }) => {}
                // It may have been decided before anybody here asked, and news may have been missed: the state tells.
                _ if self.is_ended(&id)? => news.push(News::All(Input::Decided(id))),
                Ok(_) => {}
                Err(refusal) => news.push(News::Refused(place, offset, id, self.of_now(refusal))),
            }
        }
        loop {
            match self.left.try_recv() {
                Ok(Dropped { id, reason: why }) => news.push(News::All(Input::Left(id, why))),
                // What was missed is handed in once more after a while.
                Err(TryRecvError::Lagged(_)) => {}
                Err(TryRecvError::Empty | TryRecvError::Closed) => break,
            }
        }
        let now_ms = u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        for block in self.as_of.engine.bus_feed.take_certified(self.as_of.certified.height) {
            news.extend(block.finalized.into_iter().map(|id| News::All(Input::Decided(id))));
            let now = self.takeover.block(block.time_us, block.had_capacity, now_ms);
            news.push(News::All(Input::Block(now)));
        }
        Ok(news)
    }

    /// A node that is behind does not know the newest keys: then it only takes nothing yet.
    fn of_now(&self, refusal: Refusal) -> Refusal {
        let behind = self.as_of.engine.status.borrow().state != NodeState::Ready;
        if refusal.code == Code::AuthnDenyUnknownKey && behind {
            return Refusal::new(Code::NodeNotReady, "this node may not know that key yet");
        }
        refusal
    }

    fn is_ended(&self, id: &ItemId) -> Result<bool, Unreadable> {
        let ended = self.as_of.certified_outcome(id).map_err(unreadable)?;
        Ok(ended.is_some_and(|(_, outcome)| is_final(outcome)))
    }

    /// Whether an event's place is used, and it was made before the journal begins: its outcome is not kept any more.
    fn is_forgotten(&self, claim: &Claim) -> Result<bool, ReadError> {
        let (state, oldest) = (&self.as_of.engine.state, self.as_of.engine.state.oldest_journal());
        let Some(begin) = state.decision(oldest)?.filter(|_| oldest > Height::new(1)) else {
            return Ok(false);
        };
        let view = state.at(self.as_of.certified.height)?;
        let numbers = read::<Parameters>(&view, &keys::single(Space::Parameters))?.unwrap_or_default();
        Ok(claim.created_at_ms <= (begin.time_us.get() / 1000).saturating_add(numbers.ahead_ms)
            && is_used(&view, &claim.producer, claim.stream, claim.seq)?)
    }
}

impl Intake for Node {
    fn submit(&mut self, place: &Place, offset: u64, id: ItemId, event: Vec<u8>) {
        match self.as_of.engine.enqueue(Submitter::Bus, ItemKind::Event, event) {
            Ok(answer) => self.handed_in.push_back((place.clone(), offset, id, answer)),
            Err(refusal) => {
                let answered = News::Answered(place.clone());
                self.refused.extend([answered, News::Refused(place.clone(), offset, id, refusal)]);
            }
        }
    }

    fn is_decided(&mut self, claim: &Claim) -> Result<bool, Unreadable> {
        Ok(self.is_ended(&claim.id)? || self.is_forgotten(claim).map_err(unreadable)?)
    }

    fn rank(&self, partition: u32) -> usize {
        let (committee, height) = (&self.present.committee, self.as_of.certified.height);
        let n = committee.set.n();
        // Who is no member comes last.
        self.present.place().map_or(n, |place| rank(partition, committee.epoch, height, place.as_usize(), n))
    }

    fn moved(&mut self, place: &Place, position: Position) {
        self.as_of.engine.bus_feed.set_position(key(place), encode_canonical(&position));
    }

    fn strange(&mut self, place: &Place, strange: Strange) {
        tracing::error!(event = "source_gap", topic = place.topic, partition = place.partition, what = ?strange);
        let source = (SOURCES_FROM..).zip(SOURCES).find(|(_, name)| *name == place.topic);
        if let (Strange::Expired { to, .. }, Some((topic, _))) = (strange, source) {
            let gone = (Partition { topic, number: place.partition }, to);
            self.lost.lock().unwrap_or_else(PoisonError::into_inner).push(gone);
        }
    }
}
