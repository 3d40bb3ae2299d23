//! Verifies a receipt: `event → tx leaf → decision → history → certificate → epoch changes → genesis`.
//!
//! The cheap checks come first: size, encoding, genesis, Merkle paths and conflicts with the epoch memory.
//! Signatures are verified last. The verifier trusts only the genesis hash and its own memory.

use cybermesh_proto::agree::Item;
use cybermesh_proto::event::{Demand, SignedEvent, Signer};
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::{KeyBundle, SignatureCheck};
use cybermesh_proto::merkle::verify_inclusion;
use cybermesh_proto::receipt::Receipt;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{ChainId, Class, Code, Refusal};

use crate::epochs::{EpochMemory, KnownEpochs};
use crate::ground::top;
use crate::{ProducerCheck, Verdict};

/// The trusted inputs of a verifier.
#[derive(Clone, Copy)]
pub struct Trust<'a> {
    /// The genesis hash: the only root of trust.
    pub chain: ChainId,
    /// The epoch memory that an earlier call returned, if any.
    pub memory: Option<&'a EpochMemory>,
    /// The producer's public keys, to re-check its own signature as well.
    pub producer: Option<&'a KeyBundle>,
}

/// Verifies a receipt. Returns the proven facts and the updated epoch memory. The [crate
/// documentation](crate) has an example.
pub fn verify_receipt(
    bytes: &[u8],
    trust: Trust<'_>,
    signatures: &dyn SignatureCheck,
) -> Result<(Verdict, EpochMemory), Refusal> {
    if trust.memory.is_some_and(|memory| memory.chain != trust.chain) {
        return Err(Refusal::new(Code::ReceiptMemory, "the epoch memory belongs to another chain"));
    }
    let receipt: Receipt = decode_canonical(bytes)?;
    let genesis = TrustedGenesis::open(receipt.genesis.as_slice(), trust.chain, signatures)?;
    let outcome = check_outcome(receipt.leaf.outcome)?;
    check_leaf(&receipt)?;
    let certified = top(&receipt.decision, &receipt.grounds, trust.chain)?;
    let mut known = KnownEpochs::follow(&genesis, &receipt.epoch_changes, trust.memory, signatures)?;
    let standing = known.prove(&receipt.decision, certified, signatures)?;
    let item = receipt.leaf.item.identity()?;
    let producer = check_producer(&receipt.leaf.item, trust.producer, signatures)?;
    let (decision, newest) = (&receipt.decision, certified.0);
    let verdict = Verdict {
        standing,
        kind: receipt.leaf.item.kind(),
        item,
        outcome,
        height: decision.height,
        index: receipt.leaf.index,
        time_us: decision.time_us,
        epoch: decision.epoch,
        certified_height: newest.height,
        certified_epoch: newest.epoch,
        producer,
    };
    Ok((verdict, known.memory(trust.chain)))
}

fn check_outcome(number: u16) -> Result<Code, Refusal> {
    let code = Code::from_number(number).filter(|code| matches!(code.class(), Class::Final | Class::Author));
    code.ok_or_else(|| Refusal::new(Code::ReceiptOutcome, format!("{number} is not an outcome code")))
}

fn check_leaf(receipt: &Receipt) -> Result<(), Refusal> {
    let (leaf, tx) = (&receipt.leaf, &receipt.decision.tx);
    verify_inclusion(&leaf.hash(), leaf.index.get(), tx.size.get(), &receipt.path, &tx.root)
        .map_err(|refusal| Refusal::new(Code::ReceiptTransaction, refusal.note))
}

fn check_producer(
    item: &Item,
    producer: Option<&KeyBundle>,
    signatures: &dyn SignatureCheck,
) -> Result<ProducerCheck, Refusal> {
    let (Item::Event(bytes), Some(bundle)) = (item, producer) else {
        return Ok(ProducerCheck::NotChecked);
    };
    // The registry may have required only Ed25519. Every signature that is present must be valid.
    let signer = Signer { bundle, demand: Demand::Ed25519 };
    let event = SignedEvent::decode(bytes.as_slice())?;
    if event.producer() != bundle.kid() {
        return Ok(ProducerCheck::OtherKeys);
    }
    event.verify(signer, signatures)?;
    Ok(ProducerCheck::Holds)
}
