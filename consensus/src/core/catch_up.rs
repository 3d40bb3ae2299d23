//! Catch-up for lagging nodes (R16).
//!
//! The core answers a statement of an old epoch, view or height with newer certificates. A statement from the
//! future triggers a catch-up request to its sender. The module `fetch` then requests the blocks that the
//! certificates name. A *tick* is one expiry of [`Timer::Retry`].
//!
//! # Limits
//!
//! - The core tracks [`PEERS_MAX`] peers, with one open request each.
//! - In each tick, a peer's old statements get one response per local position, and its requests get at most
//!   [`RESPONSES_MAX`] responses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cybermesh_proto::consensus::{CatchUpResponse, Position};
use cybermesh_proto::planted::{Fault, planted, reached};
use cybermesh_proto::{Epoch, Height, ValidatorIndex, View};

use super::Core;
use crate::effect::{Effect, Outbound, Recipient};
use crate::input::{Peer, Timer};

/// The maximum number of tracked peers: two for each validator of the largest set.
pub(super) const PEERS_MAX: usize = 256;
/// The maximum number of responses per peer, kind and tick.
const RESPONSES_MAX: u8 = 4;
/// The longest interval between retries, in ticks.
const TICKS_MAX: u32 = 16;

/// The kind of a response. Each kind has its own rate limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) enum ResponseKind {
    Statement,
    EpochChange,
    CatchUpResponse,
    OwnStatements,
}

/// The open requests and the rate limits of catch-up.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct CatchUp {
    /// The peers with an open catch-up request.
    open: BTreeSet<Peer>,
    /// The peers that had no newer certificate in this tick.
    exhausted: BTreeSet<Peer>,
    /// The number of responses in this tick and the last position answered, by peer and kind.
    answered: BTreeMap<(Peer, ResponseKind), (u8, Position)>,
    ticking: bool,
    /// The round-robin counter with which an observer polls validators.
    turn: u32,
    /// Ticks since the last progress.
    rounds: u32,
}

/// Returns whether a retry is due: after 1, 2, 4 and 8 ticks, then every 16 ticks.
pub(super) fn is_retry_tick(ticks: u32) -> bool {
    ticks.is_power_of_two() || ticks.checked_rem(TICKS_MAX) == Some(0)
}

impl CatchUp {
    pub(super) fn reset_backoff(&mut self) {
        self.rounds = 0;
    }

    pub(super) fn end_tick(&mut self) {
        self.ticking = false;
        self.open.clear();
        self.exhausted.clear();
        self.answered.clear();
    }

    pub(super) fn enter_epoch(&mut self) {
        self.open.clear();
        self.exhausted.clear();
    }

    pub(super) fn len(&self) -> usize {
        self.open.len().saturating_add(self.exhausted.len()).saturating_add(self.answered.len())
    }
}

impl Core {
    /// R16: asks a peer for newer certificates.
    pub(super) fn request_catch_up(&mut self, peer: Peer) {
        // R16
        let state = &mut self.catch_up;
        if state.open.len() >= PEERS_MAX || state.exhausted.contains(&peer) || !state.open.insert(peer) {
            return;
        }
        self.send(Recipient::Peer(peer), Outbound::CatchUpRequest(self.position()));
        self.schedule_retry();
    }

    /// R16: sends an observer's catch-up request to the next validator in turn.
    pub(super) fn poll_next_validator(&mut self) {
        self.catch_up.turn = self.catch_up.turn.wrapping_add(1);
        if let Some(member) = self.nth_other_validator(self.catch_up.turn) {
            self.send(Recipient::Validator(member), Outbound::CatchUpRequest(self.position()));
        }
    }

    pub(super) fn position(&self) -> Position {
        let chain = self.committee.chain;
        Position { chain, epoch: self.epoch(), view: self.view(), height: self.ledger.certified() }
    }

    /// Selects the other validators in turn, starting after this node's index.
    pub(super) fn nth_other_validator(&self, tried: u32) -> Option<ValidatorIndex> {
        let n = self.n();
        let tried = usize::try_from(tried).ok()?;
        let Some(own) = self.me.map(ValidatorIndex::as_usize) else {
            return ValidatorIndex::new(tried.checked_rem(n)?);
        };
        let step = tried.checked_rem(n.saturating_sub(1).max(1))?.saturating_add(1);
        ValidatorIndex::new(own.saturating_add(step).checked_rem(n)?)
    }

    pub(super) fn schedule_retry(&mut self) {
        if !self.catch_up.ticking {
            self.catch_up.ticking = true;
            self.push(Effect::Schedule(Timer::Retry, self.config.retry));
        }
    }

    /// Resets the rate limits and retries open requests with the next validator.
    pub(super) fn on_retry_timer(&mut self) {
        self.catch_up.end_tick();
        self.reset_report_limit();
        self.retry_fetch();
        let open = self.recovery_is_pending() || self.fetch.is_behind();
        if !open {
            self.catch_up.reset_backoff();
            return;
        }

        self.catch_up.rounds = self.catch_up.rounds.saturating_add(1);
        if is_retry_tick(self.catch_up.rounds) {
            self.repeat_recovery_requests();
        }

        self.want_missing();
        self.schedule_retry();
    }

    /// R16: responds with the certificates that are newer than the peer's position.
    pub(super) fn on_catch_up_request(&mut self, from: Peer, asked: Position) {
        if asked.chain != self.committee.chain {
            return;
        }

        self.report_floor(from, asked.height);
        if asked.epoch < self.epoch() {
            return self.answer_old_epoch(from, asked.epoch);
        }
        if !self.may_answer(from, ResponseKind::CatchUpResponse, asked) {
            return;
        }

        let response = if asked.epoch == self.epoch() {
            self.newer_than(asked.view, asked.height)
        } else {
            self.request_catch_up(from);
            CatchUpResponse::default()
        };
        self.send(Recipient::Peer(from), Outbound::CatchUpResponse(Box::new(response)));
    }

    fn newer_than(&self, view: View, height: Height) -> CatchUpResponse {
        let record = self.safety.record();
        let ours = record.epoch == self.epoch();
        let qc = (ours && record.high_qc.view >= view && record.high_qc.view > View::ZERO)
            .then(|| (*record.high_qc).clone());
        let tc = record.high_tc.as_deref().filter(|tc| ours && tc.view >= view).cloned();
        let newest = self.certificates.newest().filter(|(decision, _)| decision.epoch == self.epoch());
        let decision = newest.filter(|(decision, _)| decision.height > height).cloned();
        CatchUpResponse { qc, tc, decision, epoch_change: None }
    }

    /// R16: responds to a statement of a past view.
    pub(super) fn answer_old_view(&mut self, to: Peer, view: View) {
        self.send_certificates(to, view, self.ledger.certified());
    }

    /// R16: responds to a statement of a height that is already certified.
    pub(super) fn answer_old_height(&mut self, to: Peer, height: Height) {
        self.send_certificates(to, self.view(), Height::new(height.get().saturating_sub(1)));
    }

    fn send_certificates(&mut self, to: Peer, view: View, height: Height) {
        let ours = self.position();
        if planted(Fault::LaggardsUnanswered) || !self.may_answer(to, ResponseKind::Statement, ours) {
            return;
        }
        // R16
        reached(16);
        let response = self.newer_than(view, height);
        if response != CatchUpResponse::default() {
            self.send(Recipient::Peer(to), Outbound::CatchUpResponse(Box::new(response)));
        }
    }

    /// R16: responds to a statement of a past epoch.
    pub(super) fn answer_old_epoch(&mut self, to: Peer, epoch: Epoch) {
        let start = Position { chain: self.committee.chain, epoch, view: View::ZERO, height: Height::ZERO };
        if !planted(Fault::LaggardsUnanswered) && self.may_answer(to, ResponseKind::EpochChange, start) {
            self.push(Effect::ServeEpochChange(to, epoch));
        }
    }

    /// Applies the rate limit: one response per peer, kind and position in each tick. Requests also have a
    /// fixed cap, because the requester chooses the position.
    pub(super) fn may_answer(&mut self, to: Peer, kind: ResponseKind, position: Position) -> bool {
        let state = &mut self.catch_up;
        if state.answered.len() >= PEERS_MAX {
            state.answered.clear();
        }
        let (count, last) = state.answered.entry((to, kind)).or_insert((0, position));
        let fresh = *count == 0 || *last != position;
        let may = fresh && (*count < RESPONSES_MAX || kind == ResponseKind::Statement);
        if may {
            *count = count.saturating_add(1);
            *last = position;
        }
        self.schedule_retry();
        may
    }

    /// Adopts the verified certificates of a catch-up response.
    pub(super) fn on_catch_up_response(&mut self, from: Peer, response: CatchUpResponse) {
        let asked = self.catch_up.open.remove(&from);
        let before = self.position();
        let known = self.certificates.known();
        let CatchUpResponse { qc, tc, decision, epoch_change } = response;
        let nothing = qc.is_none() && tc.is_none() && decision.is_none() && epoch_change.is_none();
        if let Some(qc) = qc {
            self.adopt_qc(&qc, Some(from));
        }

        if let Some(tc) = tc {
            self.adopt_tc(&tc, Some(from));
        }

        let certified = decision.or(epoch_change.map(|change| (change.decision, change.certificate)));
        if let Some((decision, certificate)) =
            certified.filter(|(decision, _)| decision.epoch == before.epoch)
            && before.epoch == self.epoch()
        {
            self.want(decision.block, decision.height, Some(from));
            self.adopt_certificate(Arc::new((decision, certificate)));
        }

        if nothing || (self.position() == before && self.certificates.known() == known) {
            if asked {
                self.catch_up.exhausted.insert(from);
                self.schedule_retry();
            }
        } else {
            self.catch_up.reset_backoff();
        }
    }
}
