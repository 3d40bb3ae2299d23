//! Commits records and epoch changes, judged one after the other by a live consumer.

use cybermesh_proto::agree::Decision;
use cybermesh_proto::commits::CommitsRecord;
use cybermesh_proto::merkle::{leaf_hash, node_hash};
use cybermesh_proto::receipt::{Grounds, HistoryProof};
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_proto::{Count, Digest, Height};

use super::{Case, Suite};
use crate::bus::{Bus, Kept, saved};
use crate::chain::{Chain, path};

pub(super) fn suite() -> Suite {
    // Epoch 0 sends at height 1 and ends at height 2. Epoch 1 sends at height 3.
    let bus = Bus::new(1, 1);
    let (first, epoch_change, second) = (&bus.kept[0], &bus.kept[4], &bus.kept[5]);
    let retired = Bus::new(2, 0);
    let old = |change: fn(&mut Decision)| certified(first, &retired.chain, change);
    let case = |name: &str, records: &[(&Kept, &str)]| {
        let kept: Vec<Kept> = records.iter().map(|(kept, _)| (*kept).clone()).collect();
        Case::new(name)
            .bytes("genesis", &encode_canonical(bus.chain.genesis.genesis()))
            .bytes("chain", bus.chain.genesis.chain().0.as_bytes())
            .bytes("bytes", &saved(&kept))
            .with("judged", records.iter().map(|(_, judged)| *judged).collect::<Vec<_>>())
    };
    let after_epoch_change =
        |name: &str, kept: Kept, judged: &str| case(name, &[(epoch_change, "next"), (&kept, judged)]);
    let early = certified(second, &bus.chain, |decision| decision.height = Height::new(2));
    let rewritten = certified(&retired.kept[4], &retired.chain, |decision| decision.height = Height::new(1));
    let ending = old(|decision| decision.next_validator_set_hash = Digest::ZERO);
    let cases = vec![
        case(
            "two epochs",
            &[(first, "next"), (epoch_change, "next"), (second, "next"), (second, "repeated")],
        ),
        case("the epoch change is missing", &[(first, "next"), (second, "record.unproven")]),
        after_epoch_change(
            "retired keys above the end of their epoch",
            old(|d| d.height = Height::new(3)),
            "receipt.epoch_ended",
        ),
        after_epoch_change(
            "retired keys at the end of their epoch",
            old(|d| d.height = Height::new(2)),
            "receipt.handover_fork",
        ),
        after_epoch_change("new keys before their epoch", early, "receipt.epoch_not_begun"),
        case("signed by other keys", &[(&certified(first, &bus.chain, |_| {}), "signature.invalid")]),
        case("of another chain", &[(&old(|d| d.chain.0 = Digest::ZERO), "chain.other")]),
        case("another heads_hash", &[(&old(|d| d.outbox.heads_hash = Digest::ZERO), "record.heads")]),
        case("a height that sends nothing", &[(&old(|d| d.outbox.count = Count::ZERO), "record.heads")]),
        case("height 0", &[(&old(|d| d.height = Height::ZERO), "record.order")]),
        case("a new number for a past height", &[(first, "next"), (&rewritten, "record.order")]),
        case(
            "an epoch change against a revealed end",
            &[(&ending, "next"), (epoch_change, "receipt.handover_fork")],
        ),
        case("through the history", &[(&under_height_two(first, &retired.chain), "next")]),
        case(
            "a top above the end that the decision reveals",
            &[(&under_height_two(&ending, &retired.chain), "receipt.epoch_ended")],
        ),
    ];
    Suite::new("commits", cases)
}

/// The record with a changed decision, certified by the present validators of `signers`.
fn certified(kept: &Kept, signers: &Chain, change: fn(&mut Decision)) -> Kept {
    let mut record: CommitsRecord = decode_canonical(&kept.value).unwrap();
    change(&mut record.decision);
    record.grounds = Grounds::Certificate(signers.certify(&record.decision));
    Kept { value: encode_canonical(&record), ..kept.clone() }
}

/// The record of height 1, proven through the history of height 2.
fn under_height_two(kept: &Kept, signers: &Chain) -> Kept {
    let mut record: CommitsRecord = decode_canonical(&kept.value).unwrap();
    let genesis = leaf_hash(record.decision.chain.0.as_bytes());
    let history_root = node_hash(&genesis, &leaf_hash(record.decision.hash().0.as_bytes()));
    let decision = Decision { history_root, ..signers.block(2).decision.clone() };
    let proof = HistoryProof { certificate: signers.certify(&decision), decision, path: path(vec![genesis]) };
    record.grounds = Grounds::History(Box::new(proof));
    Kept { value: encode_canonical(&record), ..kept.clone() }
}
