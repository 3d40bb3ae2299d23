//! Checking a receipt: `event → tx leaf → decision → history → certificate → epoch_changes → genesis`.
//!
//! The order is the one in which a lie is cheapest to find: size, encoding, genesis hash, contradiction with what
//! is remembered, places and lengths; then tree hashes; signatures last. The verifier trusts the genesis hash
//! and its own memory, nothing in the file.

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

/// What a verifier trusts, and what it happens to have.
#[derive(Clone, Copy)]
pub struct Trust<'a> {
    /// The genesis hash: the only root of trust.
    pub chain: ChainId,
    /// What it remembers of earlier receipts, if anything.
    pub memory: Option<&'a EpochMemory>,
    /// The producer's public keys, to re-check its own signature as well.
    pub producer: Option<&'a KeyBundle>,
}

/// Checks a receipt; gives the verdict and what to remember from now on.
pub fn verify_receipt(
    bytes: &[u8],
    trust: Trust<'_>,
    signatures: &dyn SignatureCheck,
) -> Result<(Verdict, EpochMemory), Refusal> {
    if trust.memory.is_some_and(|memory| memory.chain != trust.chain) {
        return Err(Refusal::new(Code::ReceiptMemory, "the memory is of another chain"));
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
    code.ok_or_else(|| Refusal::new(Code::ReceiptOutcome, format!("outcome number {number}")))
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
    // The registry may have demanded the Ed25519 half alone; every half that is there must hold.
    let signer = Signer { bundle, demand: Demand::Ed25519 };
    let event = SignedEvent::decode(bytes.as_slice())?;
    if event.producer() != bundle.kid() {
        return Ok(ProducerCheck::OtherKeys);
    }
    event.verify(signer, signatures)?;
    Ok(ProducerCheck::Holds)
}
