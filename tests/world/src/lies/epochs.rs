//! Lies about who may decide when: epochs and epoch changes.

use cybermesh_proto::agree::*;
use cybermesh_proto::receipt::Receipt;
use cybermesh_proto::wire::List;
use cybermesh_proto::*;

use super::{Liar, Lie};
use crate::chain::Chain;
use crate::cluster::{members, set_of};

impl Liar {
    pub(super) fn about_epochs(&self) -> Vec<Lie> {
        let above = self.past.receipt(3, 0);
        let unknown = {
            let newest = self.truth.chain.receipt_under_newest(1, 0);
            let epoch_changes = List::new(newest.epoch_changes[..1].to_vec()).unwrap();
            Receipt { epoch_changes, ..newest }
        };
        let last = self.with_true_epoch_changes(self.past.receipt(2, 0));
        let before = {
            let mut receipt = self.truth.chain.receipt(3, 0);
            receipt.decision.height = Height::new(2);
            self.recertified(receipt, 1)
        };
        let mut ended = Chain::new(self.truth.chain.genesis.genesis().clone(), members("node", 4));
        ended.decide_and_stay(vec![(Self::invented(60), Code::EventApplied)], &members("thief", 4));
        ended.decide(vec![(Self::invented(61), Code::EventApplied)]);
        vec![
            self.lie(
                "an epoch ends, and goes on in the same file",
                Code::ReceiptEpochEnded,
                &ended.receipt_under_newest(1, 0),
            ),
            self.lie(
                "stolen keys of epoch 0 end it earlier than it ended",
                Code::ReceiptEpochChangeFork,
                &self.with_true_epoch_changes(ended.receipt(1, 0)),
            ),
            self.lie(
                "stolen keys of epoch 0 decide above its end, epoch changes shown",
                Code::ReceiptEpochEnded,
                &self.with_true_epoch_changes(above.clone()),
            ),
            self.remembering(self.lie(
                "stolen keys of epoch 0 decide above its end, epoch changes hidden from one who knows them",
                Code::ReceiptEpochEnded,
                &above,
            )),
            self.lie("stolen keys of epoch 0 replace its last decision", Code::ReceiptEpochChangeFork, &last),
            self.remembering(self.lie(
                "stolen keys of epoch 0 replace its last decision, epoch changes hidden from one who knows them",
                Code::ReceiptEpochChangeFork,
                &self.past.receipt(2, 0),
            )),
            self.lie(
                "stolen keys of epoch 1 decide at the height that ended epoch 0",
                Code::ReceiptEpochNotBegun,
                &before,
            ),
            self.lie("epoch changes cut short of the certificate's epoch", Code::ReceiptEpochUnknown, &unknown),
        ]
    }

    pub(super) fn about_epoch_changes(&self) -> Vec<Lie> {
        let newest = self.truth.chain.receipt_under_newest(1, 0);
        let with = |epoch_changes: Vec<EpochChange>| Receipt {
            epoch_changes: List::new(epoch_changes).unwrap(),
            ..newest.clone()
        };
        let true_ones = &self.truth.chain.epoch_changes;
        let changed = |change: &dyn Fn(&mut EpochChange)| {
            let mut epoch_changes = true_ones.clone();
            change(&mut epoch_changes[1]);
            with(epoch_changes)
        };
        let mut forked = self.past.clone();
        forked.change_epoch(members("thief", 4));
        forked.decide(vec![(Self::invented(90), Code::EventApplied)]);
        let last = forked.height().get();
        let mut unsafe_set = self.past.clone();
        unsafe_set.change_epoch(members("thief", 3));
        let unsafe_set = Receipt {
            epoch_changes: List::new(unsafe_set.epoch_changes.clone()).unwrap(),
            ..self.past.receipt(1, 0)
        };
        let swapped = vec![true_ones[1].clone(), true_ones[0].clone()];
        let doubled = vec![true_ones[0].clone(), true_ones[0].clone()];
        vec![
            self.remembering(self.lie(
                "stolen keys of epoch 0 hand over to the thief",
                Code::ReceiptEpochChangeFork,
                &forked.receipt(last, 0),
            )),
            self.lie(
                "stolen keys of epoch 0 hand over to an unsafe set",
                Code::ValidatorSetSize,
                &unsafe_set,
            ),
            self.lie("epoch changes in another order", Code::EpochOther, &with(swapped)),
            self.lie("one epoch change twice", Code::EpochOther, &with(doubled)),
            self.lie(
                "an epoch change with other validators",
                Code::EpochChangeSet,
                &changed(&|epoch_change| epoch_change.next = set_of(&members("thief", 4))),
            ),
            self.lie(
                "an epoch change by a decision that ends nothing",
                Code::EpochChangeDecision,
                &changed(&|epoch_change| {
                    epoch_change.decision.next_validator_set_hash = epoch_change.decision.validator_set_hash;
                }),
            ),
            self.lie(
                "an epoch change whose decision names other validators than were certified",
                Code::CertificateDecision,
                &changed(&|epoch_change| {
                    epoch_change.next = set_of(&members("thief", 4));
                    epoch_change.decision.next_validator_set_hash = epoch_change.next.hash();
                }),
            ),
        ]
    }
}
