//! Carries consensus across missing links (ADR 0045).
//!
//! ```text
//!   A ──────╳────── C      A and C hear each other's heartbeats only through B.
//!     ╲           ╱        Both therefore also gossip their statements and certificates,
//!       ╲── B ──╱          and B forwards them to all its links.
//! ```
//!
//! A gossiped copy is an ordinary signed message, so it can do nothing that a delayed or repeated direct
//! message could not do. With all links alive, or with a validator that no node hears, no node gossips a statement.
//!
//! # Limits
//!
//! A node forwards one message for each *slot*: an author, a kind and one of five views around the node's own.
//! The slot opens again after half a resend interval, so that resends cross. A replayed proposal, vote or timeout
//! takes the slot of the very message that it repeats, and therefore suppresses no other message.

use std::collections::BTreeMap;

use cybermesh_proto::consensus::CatchUpResponse;
use cybermesh_proto::peer::Kind;
use cybermesh_proto::{Epoch, TimeUs, ValidatorIndex, View};

use super::Core;
use crate::config::micros;
use crate::effect::{Effect, Outbound, Recipient};
use crate::input::{Message, Peer};

/// A node forwards messages of up to 2 views before and after its own. Nodes that keep up differ by one view.
const VIEWS_APART: u64 = 2;

impl Core {
    /// Sends a statement to all validators.
    pub(super) fn broadcast(&mut self, statement: Outbound) {
        self.send(Recipient::All, statement.clone());
        self.gossip(statement);
    }

    /// Gossips a message while this validator hears a peer only through others.
    pub(super) fn gossip(&mut self, outbound: Outbound) {
        if self.needs_gossip() {
            self.push(Effect::Gossip(outbound));
        }
    }

    pub(super) fn needs_gossip(&self) -> bool {
        self.me.is_some() && !self.relayed().is_empty()
    }

    /// Returns whether batches may wait beyond a missing link. Their voters run the short timer, so a leader on this
    /// side must not pause for long while the chain is in use.
    pub(super) fn may_miss_payload(&self) -> bool {
        let quiet_us = self.clock.get().saturating_sub(self.links.last_payload.get());
        self.needs_gossip() && quiet_us < micros(self.config.idle_block)
    }

    /// Gossips the certificate of the view that this node has just led, because the next leader may have missed a vote or
    /// a timeout. One sender is enough, and a certificate is as large as all votes together.
    pub(super) fn gossip_new_view(&mut self) {
        let record = self.safety.record();
        if !self.needs_gossip() || record.last_proposal_view.next() != self.view() {
            return;
        }
        let certificate = if record.high_qc.view.next() == self.view() {
            CatchUpResponse { qc: Some((*record.high_qc).clone()), ..CatchUpResponse::default() }
        } else {
            CatchUpResponse { tc: record.high_tc.as_deref().cloned(), ..CatchUpResponse::default() }
        };
        self.gossip(Outbound::CatchUpResponse(Box::new(certificate)));
    }

    /// Handles a message that came by gossip. The peer is not answered as if it were the author.
    pub(super) fn on_relayed(&mut self, from: Peer, message: Message) {
        match message {
            Message::Heartbeat(heartbeat) => self.on_relayed_heartbeat(from, heartbeat.get()),
            Message::Timeout(timeout) => drop(self.on_timeout(from, timeout.into_inner())),
            Message::Attestation(late) if self.is_surplus_attestation(&late.get().statement) => {
                // R15 needs the attestation. A second copy is normal here, and does not call for a certificate.
                self.check_own_attestation(late.get());
                self.tally.attestation(late.get());
            }
            Message::CatchUpResponse(certificates) => {
                let CatchUpResponse { qc, tc, .. } = certificates.get();
                qc.iter().for_each(|qc| self.adopt_qc(qc, Some(from)));
                tc.iter().for_each(|tc| self.adopt_tc(tc, Some(from)));
            }
            other => self.on_message(from, other),
        }
    }

    /// Returns the epoch, the author and the view of a message that may be worth forwarding.
    fn slot_of(&self, message: &Message) -> Option<(Epoch, Option<ValidatorIndex>, View)> {
        Some(match message {
            Message::Proposal(proposal) => {
                let header = &proposal.get().header;
                (header.epoch, Some(header.proposer), header.view)
            }
            Message::Vote(vote) => {
                let vote = vote.get();
                (vote.statement.epoch, Some(vote.author), vote.statement.view)
            }
            Message::Timeout(timeout) => {
                let timeout = &timeout.get().timeout;
                (timeout.statement.epoch, Some(timeout.author), timeout.statement.view)
            }
            // Certification may lag many views behind, so the old attestations that still count share one slot.
            Message::Attestation(attestation) => {
                let statement = &attestation.get().statement;
                let author = attestation.get().author;
                let oldest = View::new(self.view().get().saturating_sub(VIEWS_APART));
                let counts = !self.is_surplus_attestation(statement);
                let view = if counts { statement.view.max(oldest) } else { statement.view };
                (statement.epoch, Some(author), view)
            }
            Message::CatchUpResponse(certificates) => match certificates.get() {
                CatchUpResponse { qc: Some(qc), tc: None, decision: None, epoch_change: None } => {
                    (qc.epoch, None, qc.view)
                }
                CatchUpResponse { qc: None, tc: Some(tc), decision: None, epoch_change: None } => {
                    (tc.epoch, None, tc.view)
                }
                _ => return None,
            },
            Message::Heartbeat(heartbeat) if self.is_timely(&heartbeat.get().statement) => {
                (heartbeat.get().statement.epoch, Some(heartbeat.get().author), self.view())
            }
            Message::Evidence(evidence) => {
                let (offender, epoch) = evidence.get().offender();
                (epoch, Some(offender), self.view())
            }
            _ => return None,
        })
    }
}

/// Decides which verified gossip a node forwards. Without a limit, all honest nodes would amplify a validly signed
/// flood.
#[derive(Debug, Default)]
pub struct GossipLimiter {
    /// The time at which each slot was last forwarded.
    forwarded: BTreeMap<Slot, TimeUs>,
}

/// The epoch and view, the topic, whether an attestation names the local result, and the author. A certificate has no
/// author. An author's replayed attestation thus never takes the slot of its corrected one.
type Slot = ((Epoch, View), Kind, Option<bool>, Option<ValidatorIndex>);

impl GossipLimiter {
    /// Returns whether the node forwards a message that has arrived as the gossiped kind `topic`.
    pub fn forwards(&mut self, core: &Core, topic: Kind, message: &Message) -> bool {
        let Some((epoch, author, view)) = core.slot_of(message) else { return false };
        if epoch != core.epoch() || view.get().abs_diff(core.view().get()) > VIEWS_APART {
            return false;
        }

        let oldest = (epoch, View::new(core.view().get().saturating_sub(VIEWS_APART)));
        while let Some(slot) = self.forwarded.first_entry().filter(|slot| slot.key().0 < oldest) {
            slot.remove();
        }

        let agrees = match message {
            Message::Attestation(attestation) => Some(core.attestations.agrees(&attestation.get().statement)),
            _ => None,
        };
        let slot = ((epoch, view), topic, agrees, author);
        let is_recent = |at: &TimeUs| at.get().abs_diff(core.clock.get()) < micros(core.config.resend) / 2;
        if self.forwarded.get(&slot).is_some_and(is_recent) {
            return false;
        }

        self.forwarded.insert(slot, core.clock);
        true
    }
}
