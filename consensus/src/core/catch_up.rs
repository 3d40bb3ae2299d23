//! Catch-up for lagging nodes (R16).
//!
//! The core answers a statement of an old epoch, view or height with newer certificates. A
//! statement from the future triggers a catch-up request to its sender. The module `fetch` then
//! requests the blocks that the certificates name. A *tick* is one expiry of [`Timer::Retry`].
//!
//! # Limits
//!
//! - The core tracks [`PEERS_MAX`] peers, with one open request each.
//! - In each tick, a peer's old statements get one response per local position, and its requests
//!   get at most [`RESPONSES_MAX`] responses.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_proto::consensus::{CatchUpResponse, Position};
use cybermesh_proto::{Epoch, Height, ValidatorIndex, View};

use super::Core;
use crate::coverage::reached;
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
    /// Certificates for a peer that has sent an outdated statement.
    Statement,
    EpochChange,
    CatchUpResponse,
    OwnStatements,
}

/// The responses of one kind that a peer got in this tick.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Responses {
    count: u8,
    /// The position for which the last response was sent.
    last: Position,
}

/// The open requests and the rate limits of catch-up.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub(super) struct CatchUp {
    /// The peers with an open catch-up request.
    open: BTreeSet<Peer>,
    /// The peers that had no newer certificate in this tick.
    exhausted: BTreeSet<Peer>,
    answered: BTreeMap<(Peer, ResponseKind), Responses>,
    /// The retry timer is running.
    ticking: bool,
    /// The round-robin counter with which an observer polls validators.
    turn: u32,
    /// Ticks since the last progress.
    rounds: u32,
}

/// Returns whether a retry is due: after 1, 2, 4 and 8 ticks, then every 16 ticks.
pub(super) fn is_retry_tick(ticks: u32) -> bool {
    ticks.is_power_of_two() || ticks.is_multiple_of(TICKS_MAX)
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
        self.open
            .len()
            .saturating_add(self.exhausted.len())
            .saturating_add(self.answered.len())
    }
}

impl Core {
    /// R16: asks a peer for newer certificates.
    pub(super) fn request_catch_up(&mut self, peer: Peer) {
        // R16: a peer has at most one open request, however many of its messages are ahead. A peer
        // that had nothing new is not asked again in this tick.
        let CatchUp {
            open, exhausted, ..
        } = &mut self.catch_up;
        if open.len() >= PEERS_MAX || open.contains(&peer) || exhausted.contains(&peer) {
            return;
        }
        open.insert(peer);

        self.send(
            Recipient::Peer(peer),
            Outbound::CatchUpRequest(self.position()),
        );
        self.schedule_retry();
    }

    /// R16: sends an observer's catch-up request to the next validator in turn.
    pub(super) fn poll_next_validator(&mut self) {
        self.catch_up.turn = self.catch_up.turn.wrapping_add(1);
        if let Some(member) = self.nth_other_validator(self.catch_up.turn) {
            self.send(
                Recipient::Validator(member),
                Outbound::CatchUpRequest(self.position()),
            );
        }
    }

    /// Returns this node's epoch, view and certified height.
    pub(super) fn position(&self) -> Position {
        let chain = self.committee.chain;
        Position {
            chain,
            epoch: self.epoch(),
            view: self.view(),
            height: self.ledger.certified(),
        }
    }

    /// Selects the other validators in turn, starting after this node's index.
    pub(super) fn nth_other_validator(&self, turn: u32) -> Option<ValidatorIndex> {
        let n = self.n();
        let turn = usize::try_from(turn).ok()?;
        let Some(me) = self.me else {
            // An observer has no index to skip.
            return ValidatorIndex::new(turn.checked_rem(n)?);
        };

        // The distance runs from 1 to n - 1, so the node never selects itself.
        let others = n.saturating_sub(1).max(1);
        let distance = turn.checked_rem(others)?.saturating_add(1);
        ValidatorIndex::new(me.as_usize().saturating_add(distance).checked_rem(n)?)
    }

    /// Starts the retry timer unless it is running.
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

        let waits_for_peers = self.recovery_is_pending() || self.fetch.is_behind();
        if !waits_for_peers {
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
    pub(super) fn on_catch_up_request(&mut self, from: Peer, position: Position) {
        if position.chain != self.committee.chain {
            return;
        }

        self.report_floor(from, position.height);
        if position.epoch < self.epoch() {
            return self.answer_old_epoch(from, position.epoch);
        }
        if !self.may_answer(from, ResponseKind::CatchUpResponse, position) {
            return;
        }

        let response = if position.epoch == self.epoch() {
            self.newer_than(position.view, position.height)
        } else {
            // The requester is in a later epoch, so this node is the one that lags.
            self.request_catch_up(from);
            CatchUpResponse::default()
        };
        self.send(
            Recipient::Peer(from),
            Outbound::CatchUpResponse(Box::new(response)),
        );
    }

    /// Returns the certificates of this epoch that help a peer in `view` with `height` certified.
    fn newer_than(&self, view: View, height: Height) -> CatchUpResponse {
        let mut response = CatchUpResponse::default();

        // After the state store was lost, the record can be in a later epoch than the node.
        let record = self.safety.record();
        if record.epoch == self.epoch() {
            // A certificate of the peer's own view ends that view. Every node has the QC of view 0.
            if record.high_qc.view >= view && record.high_qc.view > View::ZERO {
                response.qc = Some((*record.high_qc).clone());
            }
            if let Some(tc) = record.high_tc.as_deref()
                && tc.view >= view
            {
                response.tc = Some(tc.clone());
            }
        }

        if let Some(newest) = self.certificates.newest()
            && newest.decision.epoch == self.epoch()
            && newest.decision.height > height
        {
            response.decision = Some(newest.to_pair());
        }
        response
    }

    /// R16: responds to a statement of a past view.
    pub(super) fn answer_old_view(&mut self, to: Peer, view: View) {
        self.send_certificates(to, view, self.ledger.certified());
    }

    /// R16: responds to a statement of a height that is already certified.
    pub(super) fn answer_old_height(&mut self, to: Peer, height: Height) {
        // The peer lacks the certificate of `height`, so it has at most that of the height below.
        let peer_certified = Height::new(height.get().saturating_sub(1));
        self.send_certificates(to, self.view(), peer_certified);
    }

    fn send_certificates(&mut self, to: Peer, view: View, height: Height) {
        // R16: the rate limit follows this node's position, so a peer gets another response in this
        // tick only after this node has made progress.
        let position = self.position();
        if !self.may_answer(to, ResponseKind::Statement, position) {
            return;
        }

        reached(16);
        let response = self.newer_than(view, height);
        if response != CatchUpResponse::default() {
            self.send(
                Recipient::Peer(to),
                Outbound::CatchUpResponse(Box::new(response)),
            );
        }
    }

    /// R16: responds to a statement of a past epoch.
    pub(super) fn answer_old_epoch(&mut self, to: Peer, epoch: Epoch) {
        let start = Position {
            chain: self.committee.chain,
            epoch,
            view: View::ZERO,
            height: Height::ZERO,
        };
        if self.may_answer(to, ResponseKind::EpochChange, start) {
            self.push(Effect::ServeEpochChange(to, epoch));
        }
    }

    /// Applies the rate limit, and counts the response if it is allowed.
    pub(super) fn may_answer(&mut self, to: Peer, kind: ResponseKind, position: Position) -> bool {
        let answered = &mut self.catch_up.answered;
        if answered.len() >= PEERS_MAX {
            answered.clear();
        }

        // A peer gets one response per kind and position in each tick. Requests also have a fixed
        // cap, because the requester chooses the position.
        let responses = answered.entry((to, kind)).or_insert(Responses {
            count: 0,
            last: position,
        });
        let is_repetition = responses.count > 0 && responses.last == position;
        let is_capped = kind != ResponseKind::Statement && responses.count >= RESPONSES_MAX;
        let is_allowed = !is_repetition && !is_capped;
        if is_allowed {
            responses.count = responses.count.saturating_add(1);
            responses.last = position;
        }

        // The next tick resets the limit.
        self.schedule_retry();
        is_allowed
    }

    /// Adopts the verified certificates of a catch-up response.
    pub(super) fn on_catch_up_response(&mut self, from: Peer, response: CatchUpResponse) {
        let was_requested = self.catch_up.open.remove(&from);
        let position_before = self.position();
        let known_before = self.certificates.known();

        let CatchUpResponse {
            qc,
            tc,
            decision,
            epoch_change,
        } = response;
        if let Some(qc) = qc {
            self.adopt_qc(&qc, Some(from));
        }
        if let Some(tc) = tc {
            self.adopt_tc(&tc, Some(from));
        }

        // An epoch change counts as the certificate of the epoch's last decision. This node takes
        // the next validators from its own result.
        let certified = match (decision, epoch_change) {
            (Some(certified), _) => Some(certified),
            (None, Some(change)) => Some((change.decision, change.certificate)),
            (None, None) => None,
        };
        if let Some((decision, certificate)) = certified
            && decision.epoch == position_before.epoch
            && self.epoch() == position_before.epoch
        {
            self.want(decision.block, decision.height, Some(from));
            self.adopt_certificate(decision, certificate);
        }

        let has_advanced =
            self.position() != position_before || self.certificates.known() != known_before;
        if has_advanced {
            self.catch_up.reset_backoff();
        } else if was_requested {
            // The peer had nothing new, so this node does not ask it again before the next tick.
            self.catch_up.exhausted.insert(from);
            self.schedule_retry();
        }
    }
}
