//! The check of items: the pure function that every replica repeats before it counts a batch as held, and what this node
//! asks besides of those who hand in items here.
//!
//! | | held-check | when handed in, also |
//! |---|---|---|
//! | event | size, fields, content hash; every signature demanded at `reg`; custody | network, tenant and type are those of its key |
//! | governance | k administrators of `reg` | |
//! | evidence, report | signatures of its epoch, begun by `reg` and not ended a registry lag before | |
//! | redrive | every key of an operator registered at `reg`; custody, if no replica has seen its event | |
//!
//! What this node asks besides would cost the submitter its place in a block for nothing: the executor would refuse it. It
//! is no part of the held-check, because others may have another state by then.
//!
//! Cheap before dear: size, decoding, registry, access, signatures. No part of it depends on anything newer than `reg`, and
//! a replica that has not applied `reg` yet waits instead of guessing.

use std::collections::BTreeMap;
use std::sync::Arc;

use cybermesh_proto::agree::{Batch, Evidence, Item, ItemKind, RunReport};
use cybermesh_proto::event::{SignedEvent, Signer, verify_batch};
use cybermesh_proto::event_type::is_covered;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::message::pb::control::v1::redrive::Proof;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::message::{Administrators, SignedGovernance, SignedRedrive};
use cybermesh_proto::wire::{Checked, Decoded, Received, Text, Verified};
use cybermesh_proto::{Code, Digest, Epoch, Height, Kid, Refusal};

use crate::checked::{CheckedBatch, CheckedItem, Facts, Holder, StreamPosition};
use crate::lane::Lane;
use crate::registry::{KnownKey, PastCommittee, Registry, Unreadable};
use crate::rules::{Rules, batch_bytes_max, bytes, fresh_until, item_bytes_max, readable_until};

/// 256 items at once: larger batches of signatures gain nothing more, and decoded events take several times their bytes.
const TOGETHER: usize = 256;

/// Why there is no checked item or batch.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CheckError {
    /// The registry of this height is not applied here yet: nothing can be said before. Whoever keeps what waits needs a
    /// bound for it; a batch that was only pushed may be dropped, it is fetched when a block names it.
    #[error("height {0} is not applied here yet")]
    Wait(Height),
    /// It breaks a rule.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The state could not be read.
    #[error(transparent)]
    Unreadable(#[from] Unreadable),
}

/// The check, with all that it depends on. Free of state: any number of threads may use one.
#[derive(Clone, Copy)]
pub struct Checker<'a> {
    /// The chain's rules.
    pub rules: &'a Rules,
    /// The state.
    pub registry: &'a dyn Registry,
    /// The arithmetic.
    pub signatures: &'a dyn SignatureCheck,
}

/// Who asks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// Somebody hands an item in here.
    Admission,
    /// A replica holds a batch.
    Holding,
}

impl<'a> Checker<'a> {
    /// Checks items that are handed in here, against the registry of a certified height. The verdicts stand in the order of
    /// the items, and each is the one that the item would get alone; but signatures are cheaper by the hundred.
    #[must_use]
    pub fn check_items(&self, items: Vec<Item>, reg: Height) -> Vec<Result<CheckedItem, CheckError>> {
        let mut verdicts = Vec::with_capacity(items.len());
        match self.ground(reg) {
            Ok(mut ground) => {
                for some in items.chunks(TOGETHER) {
                    verdicts.extend(ground.judge(some, Purpose::Admission));
                }
            }
            Err(error) => verdicts.resize(items.len(), Err(error)),
        }
        let pairs = items.into_iter().zip(verdicts);
        pairs.map(|(item, facts)| Ok(CheckedItem::new(item, facts?))).collect()
    }

    /// The held-check of a batch: all of its items, and that it is no larger than its author's part of a block.
    pub fn check_batch(&self, batch: Verified<Batch>) -> Result<CheckedBatch, CheckError> {
        let header = &batch.get().header;
        let mut ground = self.ground(header.reg)?;
        let Some(PastCommittee { committee, .. }) = self.registry.committee(header.epoch) else {
            return Err(refused(Code::EpochOther, format!("a batch of epoch {}", header.epoch)));
        };
        let most = batch_bytes_max(&self.rules.limits, committee.set.n());
        if header.bytes.get() > most {
            return Err(refused(Code::BatchItems, format!("{} bytes, it may have {most}", header.bytes)));
        }
        let mut facts = Vec::with_capacity(batch.get().items.len());
        for some in batch.get().items.chunks(TOGETHER) {
            for verdict in ground.judge(some, Purpose::Holding) {
                let number = facts.len();
                facts.push(verdict.map_err(|error| at_item(error, number))?);
            }
        }
        Ok(CheckedBatch::received(batch, facts))
    }

    /// The state after `reg`, if it can be read.
    pub(crate) fn ground(&self, reg: Height) -> Result<Ground<'a>, CheckError> {
        let applied = self.registry.applied();
        if reg > applied {
            return Err(CheckError::Wait(reg));
        }
        // No block after the applied one may name such a batch: nobody loses anything.
        if readable_until(&self.rules.limits, reg) <= applied {
            return Err(refused(
                Code::BatchRegistryAge,
                format!("the registry of {reg} at height {applied}"),
            ));
        }
        Ok(Ground { checker: *self, reg, keys: BTreeMap::new() })
    }
}

/// The state after one height, with the keys asked for so far.
pub(crate) struct Ground<'a> {
    checker: Checker<'a>,
    reg: Height,
    keys: BTreeMap<Kid, Option<Arc<KnownKey>>>,
}

/// An item before the arithmetic of events, which is done for many together.
enum Opened {
    Done(Facts),
    Event(Box<SignedEvent>, Arc<KnownKey>),
}

impl Ground<'_> {
    pub(crate) const fn reg(&self) -> Height {
        self.reg
    }

    pub(crate) fn judge(&mut self, items: &[Item], purpose: Purpose) -> Vec<Result<Facts, CheckError>> {
        let opened: Vec<_> = items.iter().map(|item| self.open(item, purpose)).collect();
        let (mut events, mut keys) = (Vec::new(), Vec::new());
        let mut done = Vec::with_capacity(items.len());
        for one in opened {
            done.push(match one {
                Ok(Opened::Done(facts)) => Ok(Some(facts)),
                Ok(Opened::Event(event, key)) => {
                    events.push(*event);
                    keys.push(key);
                    Ok(None)
                }
                Err(error) => Err(error),
            });
        }
        let signers = keys.iter().map(|key| Signer { bundle: &key.bundle, demand: key.demand });
        let verified = verify_batch(events.into_iter().zip(signers).collect(), self.checker.signatures);
        let mut verified = verified.into_iter().zip(&keys);
        let mut event = || match verified.next() {
            Some((verdict, key)) => self.event_facts(&verdict?, key),
            None => Err(Unreadable("an event without a verdict".into()).into()),
        };
        done.into_iter().map(|one| one?.map_or_else(&mut event, Ok)).collect()
    }

    fn open(&mut self, item: &Item, purpose: Purpose) -> Result<Opened, CheckError> {
        let (kind, length) = (item.kind(), bytes(item.bytes().len()));
        if !self.checker.rules.knows(kind) {
            return Err(refused(Code::BatchKind, kind.name()));
        }
        if length > item_bytes_max(&self.checker.rules.limits) {
            return Err(refused(too_large(kind), format!("{length} bytes")));
        }
        match item {
            Item::Event(bytes) => self.open_event(bytes.as_slice(), purpose),
            Item::Governance(bytes) => self.governance(bytes.as_slice()).map(Opened::Done),
            Item::Redrive(bytes) => self.redrive(bytes.as_slice()).map(Opened::Done),
            Item::Evidence(bytes) => {
                let evidence = Received::<Evidence>::new(bytes.as_slice().to_vec()).decode()?;
                let (author, epoch) = evidence.untrusted().offender();
                self.verify(evidence, epoch)?;
                Ok(Opened::Done(self.duty(item, Holder::Validator(epoch, author))?))
            }
            Item::Report(bytes) => {
                let report = Received::<RunReport>::new(bytes.as_slice().to_vec()).decode()?;
                let (author, epoch) = (report.untrusted().author, report.untrusted().statement.epoch);
                self.verify(report, epoch)?;
                Ok(Opened::Done(self.duty(item, Holder::Validator(epoch, author))?))
            }
        }
    }

    fn open_event(&mut self, bytes: &[u8], purpose: Purpose) -> Result<Opened, CheckError> {
        let signed = SignedEvent::decode(bytes)?;
        self.check_event_size(&signed)?;
        let key = self.key(signed.producer(), Role::Producer)?;
        if purpose == Purpose::Admission {
            let event = signed.event();
            if !is_covered(key.types.iter().map(Text::as_str), &event.r#type) {
                return Err(refused(Code::AuthzDenyType, "the key may not sign this type"));
            }
            if event.tenant != *key.tenant || event.network != self.checker.rules.network {
                return Err(refused(Code::AuthzDenyTenant, self.elsewhere(event, &key.tenant)));
            }
        }
        Ok(Opened::Event(Box::new(signed), key))
    }

    /// Names the tenant or network of an event, and the one that its key allows.
    fn elsewhere(&self, event: &Event, tenant: &str) -> String {
        let network = &self.checker.rules.network;
        if event.network == *network {
            format!("the event names tenant \"{}\", its key is of tenant \"{tenant}\"", event.tenant)
        } else {
            format!("the event names network \"{}\", this one is \"{network}\"", event.network)
        }
    }

    fn check_event_size(&self, signed: &SignedEvent) -> Result<(), CheckError> {
        let (length, most) =
            (bytes(signed.event_bytes().len()), u64::from(self.checker.rules.limits.event_bytes));
        if length > most {
            return Err(refused(Code::EventTooLarge, format!("{length} bytes, this chain takes {most}")));
        }
        Ok(())
    }

    fn event_facts(&mut self, signed: &Verified<SignedEvent>, key: &KnownKey) -> Result<Facts, CheckError> {
        let (signed, event) = (signed.get(), signed.get().event());
        let has_holders = self.check_custody(signed)?;
        let producer = signed.producer();
        Ok(Facts {
            id: signed.id(),
            lane: Lane::of(ItemKind::Event, event.severity_id),
            holder: Holder::Key(key.tenant.clone(), producer),
            position: Some(StreamPosition { producer, stream: event.stream, seq: event.seq }),
            has_holders,
            reg: self.reg,
        })
    }

    /// Checks the chain of custody, if there is one. Holders of evidence are registered keys of any role.
    fn check_custody(&mut self, signed: &SignedEvent) -> Result<bool, CheckError> {
        if signed.event().custody.is_empty() {
            return Ok(false);
        }
        let mut holders = BTreeMap::new();
        for hop in &signed.event().custody {
            let kid = Digest::from_slice(&hop.kid).map(Kid);
            if let Some(kid) = kid
                && let Some(key) = self.find(kid)?
            {
                holders.insert(kid, key.bundle.clone());
            }
        }
        let holder = |kid: &Kid| holders.get(kid).map(|bundle| &**bundle);
        signed.check_custody(holder, self.checker.signatures)?;
        Ok(true)
    }

    fn governance(&self, bytes: &[u8]) -> Result<Facts, CheckError> {
        let signed = SignedGovernance::decode(bytes)?;
        // The state keeps them for as long as a batch can name `reg`, and a block that was applied during this check may have ended that.
        let missing = || refused(Code::BatchRegistryAge, format!("no administrators of height {}", self.reg));
        let set = self.checker.registry.administrators(self.reg)?.ok_or_else(missing)?;
        let administrators = Administrators { threshold: set.threshold.into(), keys: &set.keys };
        signed.verify(self.checker.rules.chain, administrators, self.checker.signatures)?;
        let (id, lane) = (signed.id(), Lane::of(ItemKind::Governance, 0));
        Ok(Facts {
            id,
            lane,
            holder: Holder::Administrators,
            position: None,
            has_holders: false,
            reg: self.reg,
        })
    }

    fn redrive(&mut self, bytes: &[u8]) -> Result<Facts, CheckError> {
        let signed = SignedRedrive::decode(bytes)?;
        let origin = signed.origin()?;
        self.check_event_size(&origin)?;
        let unknown = || Refusal::new(Code::RedriveField, "operator");
        let operator = Digest::from_slice(&signed.redrive().operator).map(Kid).ok_or_else(unknown)?;
        let key = self.key(operator, Role::Service)?;
        signed.verify(self.checker.rules.chain, &key.bundle, self.checker.signatures)?;
        let holder = Holder::Key(key.tenant.clone(), operator);
        let lane = Lane::of(ItemKind::Redrive, 0);
        // An event that was rejected was in a batch, and checked with it; its holders' keys may have ended since.
        let is_new = matches!(signed.redrive().proof, Some(Proof::Gap(_)));
        let has_holders = is_new && self.check_custody(&origin)?;
        Ok(Facts { id: signed.id(), lane, holder, position: None, has_holders, reg: self.reg })
    }

    /// Checks what validators signed with the keys of its epoch: one that `reg` knows, and that did not end long before.
    fn verify<T: Checked>(&self, message: Decoded<T>, epoch: Epoch) -> Result<(), CheckError> {
        let past = self.checker.registry.committee(epoch);
        let Some(past) = past.filter(|past| past.committee.root.height <= self.reg) else {
            return Err(refused(Code::EpochOther, format!("epoch {epoch} at height {}", self.reg)));
        };
        let limits = &self.checker.rules.limits;
        if past.ended.is_some_and(|ended| fresh_until(limits, ended) < self.reg) {
            return Err(refused(Code::BatchEvidenceAge, format!("epoch {epoch} at height {}", self.reg)));
        }
        message.verify(&past.committee, self.checker.signatures)?;
        Ok(())
    }

    fn duty(&self, item: &Item, holder: Holder) -> Result<Facts, CheckError> {
        let lane = Lane::of(item.kind(), 0);
        Ok(Facts { id: item.identity()?, lane, holder, position: None, has_holders: false, reg: self.reg })
    }

    /// A key registered for this role.
    fn key(&mut self, kid: Kid, role: Role) -> Result<Arc<KnownKey>, CheckError> {
        if let Some(key) = self.find(kid)?.filter(|key| key.role == role) {
            return Ok(key);
        }
        let ended = self.checker.registry.has_ended(&kid, self.reg)?;
        let code = if ended { Code::AuthnDenyRevoked } else { Code::AuthnDenyUnknownKey };
        Err(refused(code, format!("{kid} at height {}", self.reg)))
    }

    pub(crate) fn find(&mut self, kid: Kid) -> Result<Option<Arc<KnownKey>>, Unreadable> {
        if let Some(known) = self.keys.get(&kid) {
            return Ok(known.clone());
        }
        let found = self.checker.registry.key(&kid, self.reg)?;
        self.keys.insert(kid, found.clone());
        Ok(found)
    }
}

fn refused(code: Code, note: impl Into<std::borrow::Cow<'static, str>>) -> CheckError {
    CheckError::Refused(Refusal::new(code, note))
}

fn at_item(error: CheckError, number: usize) -> CheckError {
    match error {
        CheckError::Refused(Refusal { code, note }) => refused(code, format!("item {number}: {note}")),
        other => other,
    }
}

const fn too_large(kind: ItemKind) -> Code {
    match kind {
        ItemKind::Event => Code::EventTooLarge,
        ItemKind::Governance => Code::GovernanceTooLarge,
        ItemKind::Redrive => Code::RedriveTooLarge,
        ItemKind::Evidence | ItemKind::Report => Code::WireTooLarge,
    }
}
