//! What a verifier says of a receipt that holds.

use cybermesh_proto::agree::ItemKind;
use cybermesh_proto::{Code, Count, Epoch, Height, ItemId, TimeUs};

/// The strength of a valid proof.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// The certificate belongs to the newest epoch that the receipt and the verifier know.
    Verified,
    /// The certificate belongs to an ended epoch. An attacker with that epoch's retired keys could have
    /// forged the proof.
    RetiredKeys(Epoch),
}

/// The result of the optional check of the producer's signatures. The proof of the outcome does not depend on
/// this check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProducerCheck {
    /// The caller gave no producer keys, or the item is not an event.
    NotChecked,
    /// The given public keys are not those of the event's producer.
    OtherKeys,
    /// Every signature of the producer is valid under the given keys.
    Holds,
}

/// The facts that a valid receipt proves.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// The strength of the proof.
    pub standing: Standing,
    /// The kind of the decided item.
    pub kind: ItemKind,
    /// The item's id.
    pub item: ItemId,
    /// The item's outcome.
    pub outcome: Code,
    /// The height of the deciding block.
    pub height: Height,
    /// The item's index in that block.
    pub index: Count,
    /// The block's time.
    pub time_us: TimeUs,
    /// The epoch of that block.
    pub epoch: Epoch,
    /// The height of the certificate in the receipt.
    pub certified_height: Height,
    /// The epoch of that certificate.
    pub certified_epoch: Epoch,
    /// The result of checking the producer's signatures.
    pub producer: ProducerCheck,
}
