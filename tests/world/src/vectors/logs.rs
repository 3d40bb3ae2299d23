//! The leaves of the event log and of the audit log, and how each names the leaf before it.

use cybermesh_proto::audit::{
    AuditEntry, AuditLeaf, Change, EventLeaf, Isolation, Judgement, Places, RuleMoved, SourceGap, Term,
};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::merkle::BlockTree;
use cybermesh_proto::wire::{Blob, Fixed, Text, Wire, encode_canonical};
use cybermesh_proto::{Code, Count, Digest, Height, ItemId, Kid, TimeUs};

use super::{Case, Suite, hex};
use crate::cluster::BEGINNING_US;

pub(super) fn suite() -> Suite {
    let (events, audit) = (event_leaves(), audit_leaves());
    let plain = EventLeaf { previous: sha256(&[&encode_canonical(&events[0])]), ..events[1].clone() };
    let cases = vec![
        case("three events", &events, true),
        case("previous is the plain SHA-256", &[events[0].clone(), plain], false),
        case("every kind of audit entry", &audit, true),
        case("the first leaf is missing", &audit[1..], false),
        case("the second leaf is missing", &[audit[0].clone(), audit[2].clone()], false),
    ];
    Suite::new("log", cases)
}

fn case<T: Wire>(name: &str, leaves: &[T], linked: bool) -> Case {
    let leaves: Vec<_> = leaves.iter().map(encode_canonical).collect();
    Case::new(name)
        .with("type", T::NAME)
        .with("leaves", leaves.iter().map(|leaf| hex(leaf)).collect::<Vec<_>>())
        .with("linked", linked)
        .bytes("root", BlockTree::new(leaves.iter().map(Vec::as_slice)).root().as_bytes())
}

/// The `previous` of the leaf behind these, computed from the definition.
fn link<T: Wire>(leaves: &[T]) -> Digest {
    leaves.last().map_or(Digest::ZERO, |leaf| sha256(&[&[0], &encode_canonical(leaf)]))
}

pub(super) fn event_leaves() -> Vec<EventLeaf> {
    let mut leaves = Vec::new();
    for index in 0..3_u8 {
        leaves.push(EventLeaf {
            previous: link(&leaves),
            id: ItemId(Digest::new([index + 1; 32])),
            outcome: Code::EventApplied.number(),
            height: Height::new(7),
            index: Count::new(index.into()),
        });
    }
    leaves
}

fn text<const N: usize>(text: &str) -> Text<N> {
    Text::new(text).unwrap()
}

/// One leaf for each tag, in the order of the tags.
pub(super) fn audit_leaves() -> Vec<AuditLeaf> {
    let (id, kid) = (ItemId(Digest::new([1; 32])), Kid(Digest::new([2; 32])));
    let places = |bitmap| Places { kid, stream: 0, first: Count::new(1024), last: Count::new(2047), bitmap };
    let (kind, value, scope) = (text("ip"), text("203.0.113.66"), text("acme"));
    let entries = [
        AuditEntry::Gap(places(None)),
        AuditEntry::GapClosed(places(Some(Fixed([0x0f; 128])))),
        AuditEntry::Change(Change {
            id,
            action: text("revoke"),
            reason: Blob::new(b"stolen".to_vec()).unwrap(),
        }),
        AuditEntry::Rule(RuleMoved { kind, value, action: 1, scope, origin: 2, change: 1 }),
        AuditEntry::Isolation(Isolation { validator: text("node-2"), misdeed: id, until: Height::new(900) }),
        AuditEntry::Judgement(Judgement { event: id, analyst: kid, verdict: 3 }),
        AuditEntry::Fault(id),
        AuditEntry::Term(Term { term: Count::new(4), holder: text("node-1") }),
        AuditEntry::SourceGap(SourceGap {
            topic: text("ai.anomalies.v1"),
            partition: 3,
            until: Count::new(50),
        }),
    ];
    let mut leaves = Vec::new();
    for entry in entries {
        let (height, time_us) = (Height::new(7), TimeUs::new(BEGINNING_US));
        leaves.push(AuditLeaf {
            version: AuditLeaf::VERSION,
            previous: link(&leaves),
            height,
            time_us,
            entry,
        });
    }
    leaves
}
