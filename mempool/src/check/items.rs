//! Checks each kind of item against the key registry at one height, `reg`, and gives the item its
//! lane and its owner.
//!
//! No result may depend on state newer than `reg`, because all replicas must agree on a batch.

use std::collections::BTreeMap;
use std::sync::Arc;

use cybermesh_proto::consensus::{Checked, Evidence, Item, ItemKind, LogReport};
use cybermesh_proto::event::{Bundle, SMALL_BUNDLE_EVENTS_MAX, SignedEvent, Signer, verify_batch};
use cybermesh_proto::event_type::{
    AGENT_ENFORCED, REMEDIES, SOURCE_REPORT, is_reserved, is_unnumbered, may_sign,
};
use cybermesh_proto::genesis::Role;
use cybermesh_proto::message::pb::control::v1::redrive::Proof;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::message::{Administrators, SignedGovernance, SignedRedrive};
use cybermesh_proto::wire::{Decoded, Received, Text};
use cybermesh_proto::{Code, Digest, Epoch, ItemId, Kid};

use super::{CheckError, Purpose, RegistryView, refused};
use crate::checked::{CheckedItem, ItemInfo, Lane, Owner};
use crate::rules::{KnownKey, Unreadable, bytes, fresh_until, item_bytes_max};

/// A bundle of remedies in the system lane has at most 32 KiB, so that it delays no other system
/// item.
const REMEDY_BYTES_MAX: usize = 32 * 1024;

/// An item that has passed all checks except the signatures of bundles, which are verified in
/// groups.
enum Prechecked {
    Done(ItemInfo),
    Bundle(Bundle, Arc<KnownKey>),
}

impl RegistryView<'_> {
    /// Checks an admitted item again, unless its earlier result still holds.
    pub(super) fn recheck(&mut self, item: &CheckedItem) -> Result<ItemInfo, CheckError> {
        if self.is_still_valid(item.info())? {
            return Ok(item.info().clone());
        }
        let result = self
            .check_chunk(std::slice::from_ref(item.item()), Purpose::Admission)
            .pop();
        result.unwrap_or_else(|| Ok(item.info().clone()))
    }

    /// Returns whether nothing has changed on which the earlier check of an item depended.
    fn is_still_valid(&mut self, earlier: &ItemInfo) -> Result<bool, Unreadable> {
        // Only the result of an item that depends on a single key is reused. A chain of custody
        // depends on further keys.
        let (Owner::Key(_, kid) | Owner::Agent(_, kid)) = &earlier.owner else {
            return Ok(false);
        };
        if earlier.has_custody {
            return Ok(false);
        }

        // A check at a later height says nothing about the key at this height.
        if earlier.reg > self.reg || earlier.protocol != self.protocol.version {
            return Ok(false);
        }
        Ok(self.find(*kid)?.is_some_and(|key| key.since <= earlier.reg))
    }

    /// Checks items, and returns one result for each, in their order.
    pub(super) fn check_chunk(
        &mut self,
        items: &[Item],
        purpose: Purpose,
    ) -> Vec<Result<ItemInfo, CheckError>> {
        // The first pass sets the bundles aside, and leaves `Ok(None)` in their places.
        let mut bundles = Vec::new();
        let mut keys = Vec::new();
        let mut first_pass = Vec::with_capacity(items.len());
        for item in items {
            match self.precheck(item, purpose) {
                Ok(Prechecked::Done(info)) => first_pass.push(Ok(Some(info))),
                Ok(Prechecked::Bundle(bundle, key)) => {
                    bundles.push(bundle);
                    keys.push(key);
                    first_pass.push(Ok(None));
                }
                Err(error) => first_pass.push(Err(error)),
            }
        }

        // Verifying the signatures of all bundles together is cheaper than verifying each alone.
        let signers = keys.iter().map(|key| Signer {
            key_list: &key.key_list,
            demand: key.demand,
        });
        let verified = verify_batch(
            bundles.into_iter().zip(signers).collect(),
            self.checker.signatures,
        );

        // The results have the order of the bundles, so each open place takes the next one.
        let mut verified = verified.into_iter().zip(&keys);
        let results = first_pass.into_iter().map(|result| {
            if let Some(info) = result? {
                return Ok(info);
            }
            let Some((bundle, key)) = verified.next() else {
                return Err(
                    Unreadable("the signature verifier returned too few results".into()).into(),
                );
            };
            self.bundle_info(bundle?.get(), key)
        });
        results.collect()
    }

    /// Runs all checks of an item that do not need the signatures of a bundle.
    fn precheck(&mut self, item: &Item, purpose: Purpose) -> Result<Prechecked, CheckError> {
        let kind = item.kind();
        let length = bytes(item.bytes().len());
        let max = item_bytes_max(&self.checker.rules.limits);
        if length > max {
            let note = format!("the item has {length} bytes; the limit of this chain is {max}");
            return Err(refused(too_large(kind), note));
        }

        match item {
            Item::Event(bytes) => self.precheck_bundle(bytes.bundle()?, purpose),
            Item::Governance(bytes) => self
                .check_governance(bytes.as_slice())
                .map(Prechecked::Done),
            Item::Redrive(bytes) => self.check_redrive(bytes.as_slice()).map(Prechecked::Done),
            Item::Evidence(bytes) => {
                let evidence = Received::<Evidence>::new(bytes.as_slice().to_vec()).decode()?;
                let (author, epoch) = evidence.untrusted().offender();
                self.verify(evidence, epoch)?;
                let owner = Owner::Validator(epoch, author);
                Ok(Prechecked::Done(self.info(
                    item.identity()?,
                    Lane::System,
                    owner,
                )))
            }
            Item::Report(bytes) => {
                let report = Received::<LogReport>::new(bytes.as_slice().to_vec()).decode()?;
                let author = report.untrusted().author;
                let epoch = report.untrusted().statement.epoch;
                self.verify(report, epoch)?;
                let owner = Owner::Validator(epoch, author);
                Ok(Prechecked::Done(self.info(
                    item.identity()?,
                    Lane::System,
                    owner,
                )))
            }
        }
    }

    /// Checks the limits and the key of a bundle.
    fn precheck_bundle(
        &mut self,
        bundle: &Bundle,
        purpose: Purpose,
    ) -> Result<Prechecked, CheckError> {
        for signed in bundle.events() {
            self.check_event_limits(signed)
                .map_err(|error| at_event(error, signed))?;
        }

        // An agent's event is alone in its bundle, so all events need the same role.
        let first = bundle.first();
        let role = Role::of_event(&first.event().r#type);
        let max = self.protocol.agent_event_bytes_max;
        if is_unnumbered(&first.event().r#type) && first.event_bytes().len() > max {
            return Err(refused(
                Code::EventTooLarge,
                format!("an agent's event has at most {max} bytes"),
            ));
        }

        let key = self.key(first.producer(), role)?;
        // The executor checks these rights again. A batch is valid without them, because the state
        // may change before its execution.
        if purpose == Purpose::Admission {
            self.check_rights(bundle, &key)?;
        }
        Ok(Prechecked::Bundle(bundle.clone(), key))
    }

    /// Checks that the key may sign each type of a bundle, for this tenant and this network.
    fn check_rights(&self, bundle: &Bundle, key: &KnownKey) -> Result<(), CheckError> {
        for signed in bundle.events() {
            let event_type = &signed.event().r#type;
            if !may_sign(key.types.iter().map(Text::as_str), event_type)
                || key.role.forbids(event_type)
            {
                return Err(at_event(
                    refused(Code::AuthzDenyType, "the key may not sign this type"),
                    signed,
                ));
            }
        }

        let event = bundle.first().event();
        if event.tenant != *key.tenant || event.network != self.checker.rules.network {
            return Err(refused(
                Code::AuthzDenyTenant,
                self.describe_mismatch(event, &key.tenant),
            ));
        }
        Ok(())
    }

    /// Describes how an event's tenant or network differs from the allowed value.
    fn describe_mismatch(&self, event: &Event, tenant: &str) -> String {
        let network = &self.checker.rules.network;
        if event.network == *network {
            format!(
                "the event names tenant \"{}\", but its key belongs to tenant \"{tenant}\"",
                event.tenant
            )
        } else {
            format!(
                "the event names network \"{}\", but this network is \"{network}\"",
                event.network
            )
        }
    }

    /// Checks an event against the limits of the protocol version and of the chain.
    fn check_event_limits(&self, signed: &SignedEvent) -> Result<(), CheckError> {
        let field = signed.last_field();
        let version = self.protocol.version;
        if field > self.protocol.event_field_max {
            let note = format!("protocol version {version} has no event field {field}");
            return Err(refused(Code::EventMalformed, note));
        }

        let command_max = self.protocol.command_bytes_max;
        if is_reserved(&signed.event().r#type) && signed.event_bytes().len() > command_max {
            return Err(refused(
                Code::EventTooLarge,
                format!("a command has at most {command_max} bytes"),
            ));
        }

        let length = bytes(signed.size());
        let max = u64::from(self.checker.rules.limits.event_bytes);
        if length > max {
            let note = format!("the event has {length} bytes; the limit of this chain is {max}");
            return Err(refused(Code::EventTooLarge, note));
        }
        Ok(())
    }

    /// Checks the chains of custody in a verified bundle, and gives the bundle its lane and owner.
    fn bundle_info(&mut self, bundle: &Bundle, key: &KnownKey) -> Result<ItemInfo, CheckError> {
        let mut has_custody = false;
        for signed in bundle.events() {
            has_custody |= self
                .check_custody(signed)
                .map_err(|error| at_event(error, signed))?;
        }

        let tenant = key.tenant.clone();
        let kid = bundle.seal().producer();
        let is_sign_of_life = matches!(
            bundle.first().event().r#type.as_str(),
            AGENT_ENFORCED | SOURCE_REPORT
        );
        let info = if is_sign_of_life {
            // The chain's time also advances while its blocks carry no events. If acknowledgements
            // had to wait with the events, every agent would then count as unreachable.
            self.info(bundle.id(), Lane::System, Owner::Agent(tenant, kid))
        } else {
            self.info(bundle.id(), lane_of(bundle), Owner::Key(tenant, kid))
        };
        Ok(ItemInfo {
            has_custody,
            ..info
        })
    }

    /// Checks the chain of custody and returns whether the event has one. A custodian is a
    /// registered key of any role.
    fn check_custody(&mut self, signed: &SignedEvent) -> Result<bool, CheckError> {
        if signed.event().custody.is_empty() {
            return Ok(false);
        }

        // A malformed or unknown custodian is left out here, and then fails the check below.
        let mut custodians = BTreeMap::new();
        for hop in &signed.event().custody {
            let Some(kid) = Digest::from_slice(&hop.kid).map(Kid) else {
                continue;
            };
            if let Some(key) = self.find(kid)? {
                custodians.insert(kid, key.key_list.clone());
            }
        }

        signed.check_custody(
            |kid| custodians.get(kid).map(Arc::as_ref),
            self.checker.signatures,
        )?;
        Ok(true)
    }

    fn check_governance(&self, bytes: &[u8]) -> Result<ItemInfo, CheckError> {
        let signed = SignedGovernance::decode(bytes)?;
        // The state keeps old administrators only while a block can name `reg`. A block applied
        // during this check may have ended that period.
        let Some(set) = self.checker.registry.administrators(self.reg)? else {
            let note = format!(
                "the administrators of height {} are no longer stored",
                self.reg
            );
            return Err(refused(Code::BatchRegistryAge, note));
        };

        let administrators = Administrators {
            threshold: set.threshold.into(),
            keys: &set.keys,
        };
        signed.verify(
            self.checker.rules.chain,
            administrators,
            self.checker.signatures,
        )?;
        Ok(self.info(signed.id(), Lane::System, Owner::Administrators))
    }

    fn check_redrive(&mut self, bytes: &[u8]) -> Result<ItemInfo, CheckError> {
        let signed = SignedRedrive::decode(bytes)?;
        self.check_event_limits(signed.origin())?;
        self.check_event_limits(signed.event())?;

        let Some(operator) = Digest::from_slice(&signed.redrive().operator).map(Kid) else {
            return Err(refused(Code::RedriveField, "operator"));
        };
        let key = self.key(operator, Role::Service)?;
        signed.verify(
            self.checker.rules.chain,
            &key.key_list,
            self.checker.signatures,
        )?;

        // Custody is checked only for an event from a gap, which no replica has seen. A rejected
        // event was checked in its batch, and its custodians' keys may have been revoked since.
        let is_from_gap = matches!(signed.redrive().proof, Some(Proof::Gap(_)));
        let has_custody = if is_from_gap {
            self.check_custody(signed.origin())?
        } else {
            false
        };

        let owner = Owner::Key(key.tenant.clone(), operator);
        Ok(ItemInfo {
            has_custody,
            ..self.info(signed.id(), Lane::of(ItemKind::Redrive, 0), owner)
        })
    }

    /// Verifies a message that validators signed. The message's epoch must have begun by `reg`, and
    /// ended at most a registry lag earlier.
    fn verify<T: Checked>(&self, message: Decoded<T>, epoch: Epoch) -> Result<(), CheckError> {
        // This node may know an epoch that began after `reg`. Such an epoch counts as unknown, so
        // that all replicas get the same result.
        let past = match self.checker.registry.committee(epoch) {
            Some(past) if past.committee.root.height <= self.reg => past,
            _ => {
                let note = format!("epoch {epoch} is unknown at height {}", self.reg);
                return Err(refused(Code::EpochOther, note));
            }
        };

        let limits = &self.checker.rules.limits;
        if past
            .ended
            .is_some_and(|ended| fresh_until(limits, ended) < self.reg)
        {
            let note = format!("epoch {epoch} ended too long before height {}", self.reg);
            return Err(refused(Code::BatchEvidenceAge, note));
        }

        message.verify(&past.committee, self.checker.signatures)?;
        Ok(())
    }

    /// Describes an item to which no policy applies.
    fn info(&self, id: ItemId, lane: Lane, owner: Owner) -> ItemInfo {
        let reg = self.reg;
        let protocol = self.protocol.version;
        ItemInfo {
            id,
            lane,
            owner,
            has_custody: false,
            reg,
            protocol,
            weight: 1,
            charges: Vec::new(),
        }
    }

    /// Returns the key if it is registered for this role.
    fn key(&mut self, kid: Kid, role: Role) -> Result<Arc<KnownKey>, CheckError> {
        if let Some(key) = self.find(kid)?
            && key.role.signs_as() == role
        {
            return Ok(key);
        }

        let has_ended = self.checker.registry.has_ended(&kid, self.reg)?;
        let code = if has_ended {
            Code::AuthnDenyRevoked
        } else {
            Code::AuthnDenyUnknownKey
        };
        Err(refused(code, format!("{kid} at height {}", self.reg)))
    }

    /// Returns the key if it is active at `reg`, whatever its role.
    fn find(&mut self, kid: Kid) -> Result<Option<Arc<KnownKey>>, Unreadable> {
        if let Some(known) = self.keys.get(&kid) {
            return Ok(known.clone());
        }
        let found = self.checker.registry.key(&kid, self.reg)?;
        self.keys.insert(kid, found.clone());
        Ok(found)
    }
}

/// Returns the lane of a bundle that is no acknowledgement and no report of a source.
fn lane_of(bundle: &Bundle) -> Lane {
    let events = bundle.events();

    // A large bundle must neither get a batch of its own nor hurry a block, or a busy chain could
    // not keep its pace. All large bundles share one lane, so none overtakes an earlier one.
    if events.len() > SMALL_BUNDLE_EVENTS_MAX {
        return Lane::Normal;
    }

    // Remedies pass all events, because an operator needs the kill switch most during a flood.
    let has_only_remedies = events
        .iter()
        .all(|signed| REMEDIES.contains(&signed.event().r#type.as_str()));
    if has_only_remedies
        && events.iter().map(|signed| signed.size()).sum::<usize>() <= REMEDY_BYTES_MAX
    {
        return Lane::System;
    }

    // The bundle takes the lane of its most urgent event, and more urgent lanes sort first.
    let lanes = events
        .iter()
        .map(|signed| Lane::of(ItemKind::Event, signed.event().severity_id));
    lanes.min().unwrap_or(Lane::Low)
}

/// Names the event that has caused a refusal of its bundle.
fn at_event(error: CheckError, signed: &SignedEvent) -> CheckError {
    match error {
        CheckError::Refused(refusal) => refusal
            .at_event(signed.index(), signed.seal().count())
            .into(),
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
