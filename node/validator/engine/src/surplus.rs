//! Postpones the verification of votes and attestations that arrive after their quorum, which are up to a third of all.
//!
//! The node keeps the late statement unverified. The node verifies that statement if its author sends another one for the
//! same or an older view (R11, R16), or asks for its own statements (R15). Otherwise the author's next late statement
//! replaces it. The core treats a replaced statement as a lost message.

use std::collections::BTreeMap;

use cybermesh_consensus::Core;
use cybermesh_proto::consensus::{Attestation, Vote};
use cybermesh_proto::network::RawMessage;
use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::{Fixed, decode_canonical};
use cybermesh_proto::{Epoch, View};

/// The newest view of each validator and kind, with its message if that is unverified. The driver clears the map
/// in each epoch.
#[derive(Default)]
pub(crate) struct Surplus(BTreeMap<(Fixed<32>, Kind), Newest>);

type Newest = ((Epoch, View), Option<RawMessage>);

/// The unverified claims of a vote or an attestation.
#[derive(Clone, Copy)]
struct Claim {
    view: (Epoch, View),
    is_surplus: bool,
}

impl Surplus {
    /// Takes a message of the peer with the network key `sender`, and returns the messages to verify now, in order.
    pub(crate) fn filter(
        &mut self,
        core: &Core,
        sender: Option<Fixed<32>>,
        raw: RawMessage,
    ) -> Vec<RawMessage> {
        let set = &core.committee().set;
        let Some(sender) = sender.filter(|key| set.iter().any(|member| member.libp2p == *key)) else {
            return vec![raw];
        };

        let is_author = |author| set.get(author).is_ok_and(|member| member.libp2p == sender);
        let claim = match raw.kind {
            Kind::Vote => {
                decode_canonical::<Vote>(&raw.bytes).ok().map(|Vote { statement, author, .. }| Claim {
                    view: (statement.epoch, statement.view),
                    is_surplus: is_author(author) && core.is_surplus_vote(&statement),
                })
            }
            Kind::Attestation => {
                decode_canonical(&raw.bytes).ok().map(|Attestation { statement, author, .. }| Claim {
                    view: (statement.epoch, statement.view),
                    is_surplus: is_author(author) && core.is_surplus_attestation(&statement),
                })
            }
            _ => None,
        };
        self.sort(sender, claim, raw)
    }

    fn sort(&mut self, sender: Fixed<32>, claim: Option<Claim>, raw: RawMessage) -> Vec<RawMessage> {
        let postponed = |kind| self.0.get_mut(&(sender, kind))?.1.take();
        let Some(Claim { view, is_surplus }) = claim else {
            if raw.kind != Kind::OwnStatementsRequest {
                return vec![raw];
            }
            return [Kind::Vote, Kind::Attestation].into_iter().filter_map(postponed).chain([raw]).collect();
        };

        let (newest, postponed) = self.0.entry((sender, raw.kind)).or_default();
        if view <= *newest {
            return postponed.take().into_iter().chain([raw]).collect();
        }

        *newest = view;
        if is_surplus {
            *postponed = Some(raw);
            return Vec::new();
        }
        vec![raw]
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::network::Peer;

    use super::*;

    /// Passes a message of one validator, and returns the views of the messages to verify.
    fn pass(surplus: &mut Surplus, kind: Kind, view: u8, is_surplus: Option<bool>) -> Vec<u8> {
        let claim =
            is_surplus.map(|is_surplus| Claim { view: (Epoch::ZERO, View::new(view.into())), is_surplus });
        let raw = RawMessage { from: Peer(1), kind, bytes: vec![view], gossip_id: None };
        surplus.sort(Fixed([1; 32]), claim, raw).iter().map(|raw| raw.bytes[0]).collect()
    }

    #[test]
    fn surplus_statement_is_verified_only_when_a_second_one_names_its_view() {
        let surplus = &mut Surplus::default();
        assert!(pass(surplus, Kind::Vote, 1, Some(true)).is_empty());
        assert!(pass(surplus, Kind::Vote, 2, Some(true)).is_empty());
        assert_eq!(pass(surplus, Kind::Vote, 2, Some(false)), [2, 2]);
        assert_eq!(pass(surplus, Kind::Vote, 3, Some(false)), [3]);
        assert_eq!(pass(surplus, Kind::Vote, 3, Some(true)), [3]);
    }

    #[test]
    fn newest_statements_reach_the_core_before_their_author_asks_for_them() {
        let surplus = &mut Surplus::default();
        pass(surplus, Kind::Vote, 5, Some(true));
        pass(surplus, Kind::Attestation, 4, Some(true));
        assert_eq!(pass(surplus, Kind::Heartbeat, 0, None), [0]);
        assert_eq!(pass(surplus, Kind::OwnStatementsRequest, 0, None), [5, 4, 0]);
    }
}
