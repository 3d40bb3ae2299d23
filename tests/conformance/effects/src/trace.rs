//! Exports a scenario as JSON lines for the Python reference executor: items, outcomes, changed
//! rows and roots.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_executor::block::genesis::first_rows;
use cybermesh_executor::context::applied::{Applied, OutboundBody};
use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{
    CHUNK_SEQS, Chunk, Mode, Origin, PrincipalRow, ProducerId, RightsRevision, RoleRow, RuleAction,
    Space, Stream, decode, keys,
};
use cybermesh_model::view::{View as _, Writes};
use cybermesh_proto::access::{FirstPrincipal, Grant};
use cybermesh_proto::audit::{AuditEntry, AuditLeaf, SeqRange};
use cybermesh_proto::consensus::{Item, LogReport};
use cybermesh_proto::event::{Demand, SignedEvent};
use cybermesh_proto::genesis::{Reach, RegisteredKey};
use cybermesh_proto::keys::KeyList;
use cybermesh_proto::message::SignedGovernance;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{SetPrincipal, SetRole};
use cybermesh_proto::state_proof::scope_of;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{Digest, Kid};
use serde_json::{Value, json};

use crate::TestChain;
use crate::chain::codes;
use crate::random_policy::{Authors, first_file};
use crate::scenario::Scenario;

/// Returns the trace line for the genesis.
#[must_use]
pub fn genesis(fixture: &TestChain) -> Value {
    let genesis = fixture.trusted.genesis();
    let protected = genesis
        .protected
        .iter()
        .map(|subject| json!({"kind": subject.kind.as_str(), "value": subject.value.as_str()}));
    let parameters: Vec<_> = Parameters::default().list();
    let parameters: serde_json::Map<_, _> = parameters
        .into_iter()
        .map(|(name, value)| (name.into(), value.into()))
        .collect();
    json!({"genesis": {
        "chain": fixture.chain.id.0.to_string(),
        "nonce": hex::encode(genesis.nonce.0),
        "network": genesis.network.as_str(),
        "protected": protected.collect::<Vec<_>>(),
        "keys": genesis.registry.iter().map(key).collect::<Vec<_>>(),
        "principals": genesis.principals.iter().map(first_principal).collect::<Vec<_>>(),
        "parameters": parameters,
        "protocol": genesis.protocol_version,
        "validators": genesis.validators.iter().map(|node| hex::encode(node.ed25519.0)).collect::<Vec<_>>(),
        "policies": [first_file()],
        "tree": tree(&first_rows(genesis).unwrap(), fixture.parent.state_root, &[]),
    }})
}

/// Returns the exact writes of a height, its state root and the nonces of its audit leaves.
fn tree(writes: &Writes, root: Digest, audit: &[AuditLeaf]) -> Value {
    let writes = writes.iter().map(
        |(key, value)| json!({"key": hex::encode(key), "value": value.as_ref().map(hex::encode)}),
    );
    let nonces: Vec<_> = audit.iter().map(|leaf| hex::encode(leaf.nonce.0)).collect();
    json!({"writes": writes.collect::<Vec<_>>(), "root": root.to_string(), "nonces": nonces})
}

fn audit_leaves(applied: &Applied) -> Vec<AuditLeaf> {
    applied
        .audit_leaves
        .iter()
        .map(|leaf| decode_canonical(leaf).unwrap())
        .collect()
}

fn first_principal(principal: &FirstPrincipal) -> Value {
    let FirstPrincipal {
        name,
        grants,
        api_keys,
    } = principal;
    json!({"name": name.as_str(), "grants": grant_list(grants), "api_keys": hashes(api_keys)})
}

fn grant_list(grants: &[Grant]) -> Vec<Value> {
    let grant = |grant: &Grant| {
        json!({
            "role": grant.role.as_str(), "tenant": grant.tenant.as_str(), "clearance": grant.clearance,
            "layer": grant.layer, "device": grant.device.as_ref().map(|device| device.as_str()),
            "expires_ms": grant.expires_ms, "types": grant.types.iter().map(ToString::to_string).collect::<Vec<_>>(),
        })
    };
    grants.iter().map(grant).collect()
}

fn hashes(hashes: &[Digest]) -> Vec<String> {
    hashes.iter().map(Digest::to_string).collect()
}

fn algorithms(key_list: &KeyList) -> Vec<u8> {
    key_list
        .keys()
        .iter()
        .map(|key| u8::from(key.algorithm))
        .collect()
}

fn key(key: &RegisteredKey) -> Value {
    json!({
        "kid": hex::encode(key.key_list.kid().0.as_bytes()),
        "tenant": key.tenant.as_str(),
        "types": key.types.iter().map(|pattern| pattern.as_str()).collect::<Vec<_>>(),
        "algorithms": algorithms(&key.key_list),
        "demand": if key.demand == Demand::Ed25519 { "ed25519" } else { "whole" },
        "standing_bp": key.standing_bp,
        "all_tenants": key.reach == Reach::AllTenants,
        "owner": key.subject.as_str(),
        "groups": key.groups.iter().map(|group| group.as_str()).collect::<Vec<_>>(),
    })
}

/// Returns the trace line for a block that was just decided.
#[must_use]
pub fn block(fixture: &TestChain, scenario: &Scenario, items: &[Item], applied: &Applied) -> Value {
    let now_ms = scenario.now_ms;
    let items = items
        .iter()
        .flat_map(|item| transactions(item, &scenario.authors));
    let items = items.zip(codes(applied)).map(|(mut line, code)| {
        line["outcome"] = code.name().into();
        line
    });
    json!({"block": {
        "height": applied.decision.height.get(),
        "now_ms": now_ms,
        "items": items.collect::<Vec<_>>(),
        "after": after(fixture, applied),
        "tree": tree(&applied.writes, applied.decision.state_root, &audit_leaves(applied)),
    }})
}

/// Returns one entry for each transaction. The reference knows no bundles, and judges each event
/// alone.
fn transactions(item: &Item, authors: &Authors) -> Vec<Value> {
    match item {
        Item::Event(bytes) => bytes.bundle().unwrap().events().iter().map(event).collect(),
        Item::Governance(bytes) => {
            let signed = SignedGovernance::decode(bytes.as_slice()).unwrap();
            let action = action(signed.transaction().action.as_ref().unwrap(), authors);
            vec![json!({"governance": action, "signed": hex::encode(bytes.as_slice())})]
        }
        Item::Report(bytes) => {
            let LogReport {
                statement, author, ..
            } = decode_canonical(bytes.as_slice()).unwrap();
            let report = json!({
                "author": u16::from(author), "seq": statement.report_seq.get(),
                "min": statement.supported.min, "max": statement.supported.max,
            });
            vec![json!({"report": report, "signed": hex::encode(bytes.as_slice())})]
        }
        other => panic!("a trace cannot contain a {} item", other.kind().name()),
    }
}

fn event(signed: &SignedEvent) -> Value {
    let seal = if signed.index() == 0 {
        signed.seal().hash().to_string()
    } else {
        String::new()
    };
    let event = signed.event();
    let labels: BTreeMap<_, _> = event
        .labels
        .iter()
        .map(|label| (&label.name, &label.value))
        .collect();
    json!({
        "id": signed.id().0.to_string(),
        "type": event.r#type,
        "tenant": event.tenant,
        "producer": hex::encode(&event.producer),
        "stream": event.stream,
        "seq": event.seq,
        "created_at_ms": event.created_at_ms,
        "entity_kind": event.entity_kind,
        "entity_value": event.entity_value,
        "resource": event.resource,
        "severity_id": event.severity_id,
        "confidence_bp": event.confidence_bp,
        "content_type": event.content_type,
        "encrypted": event.encryption.is_some(),
        "payload": hex::encode(&event.payload),
        "algorithms": signed.seal().algorithms().map(u8::from).collect::<Vec<_>>(),
        "signed": format!("{seal}{}", hex::encode(signed.nonce())),
        "size": signed.charged_bytes(), "signed_size": signed.encode().len(),
        "bare_size": signed.event_bytes().len(),
        "title": event.title, "labels": labels, "device_id": event.device_id, "layer": event.layer,
        "schema_version": event.schema_version, "clearance": event.clearance, "tlp": event.tlp,
    })
}

fn action(action: &Action, authors: &Authors) -> Value {
    let word = |only: bool| if only { "ed25519" } else { "whole" };
    match action {
        Action::RevokeKey(key) => {
            json!({"action": "revoke_key", "kid": hex::encode(&key.kid), "stolen": key.stolen})
        }
        Action::AmendKey(key) => json!({
            "action": "amend_key", "kid": hex::encode(&key.kid), "types": key.types, "demand": word(key.ed25519_only),
            "standing_bp": key.standing_bp, "all_tenants": key.all_tenants,
            "groups": key.groups,
        }),
        Action::RegisterKey(key) => {
            let key_list: KeyList = decode_canonical(&key.key_list).unwrap();
            json!({
                "action": "register_key", "kid": hex::encode(key_list.kid().0.as_bytes()), "tenant": key.tenant,
                "types": key.types, "algorithms": algorithms(&key_list), "demand": word(key.ed25519_only),
                "standing_bp": key.standing_bp, "all_tenants": key.all_tenants,
                "owner": key.subject, "groups": key.groups,
            })
        }
        Action::ChangeParameters(change) => {
            let parameters = change
                .parameters
                .iter()
                .map(|parameter| (parameter.name.clone(), parameter.value.into()));
            json!({"action": "change_parameters", "parameters": parameters.collect::<serde_json::Map<_, Value>>()})
        }
        Action::SetRights(rights) => json!({
            "action": "set_rights",
            "roles": rights.roles.iter().map(role_change).collect::<Vec<_>>(),
            "principals": rights.principals.iter().map(principal_change).collect::<Vec<_>>(),
        }),
        Action::RevokePrincipal(principal) => {
            json!({"action": "revoke_principal", "name": principal.name})
        }
        Action::IssueTicket(ticket) => {
            let key_list: KeyList = decode_canonical(&ticket.key_list).unwrap();
            json!({
                "action": "issue_ticket", "kid": key_list.kid().to_string(), "key_list": hex::encode(&ticket.key_list),
                "algorithms": algorithms(&key_list), "scope": ticket.scope, "count": ticket.count,
                "expires_at_ms": ticket.expires_at_ms, "peers": ticket.peers, "groups": ticket.groups,
            })
        }
        Action::WithdrawTicket(ticket) => {
            json!({"action": "withdraw_ticket", "kid": hex::encode(&ticket.kid), "with_agents": ticket.with_agents})
        }
        Action::RemoveAgent(agent) => {
            json!({"action": "remove_agent", "path": agent.path, "kid": hex::encode(&agent.kid)})
        }
        Action::SetPolicy(change) => json!({
            "action": "set_policy", "file": authors.file_of(&change.policy), "revision": change.revision,
            "mode": Mode::try_from(change.mode as u8).unwrap().name(),
        }),
        Action::SetReader(change) => json!({
            "action": "set_reader", "tenant": change.tenant, "name": change.name, "revision": change.revision,
            "periods": change.periods.len(),
        }),
        Action::Upgrade(upgrade) => {
            json!({"action": "upgrade", "version": upgrade.version, "force": upgrade.force})
        }
        other => panic!("no such action in a trace: {other:?}"),
    }
}

fn role_change(role: &SetRole) -> Value {
    json!({"name": role.name, "revision": role.revision, "permissions": role.permissions, "inherits": role.inherits})
}

fn principal_change(principal: &SetPrincipal) -> Value {
    let grants: Vec<_> = principal
        .grants
        .iter()
        .map(|grant| Grant::from_message(grant).unwrap())
        .collect();
    let api_keys: Vec<_> = principal.api_keys.iter().map(hex::encode).collect();
    json!({
        "name": principal.name, "revision": principal.revision, "grants": grant_list(&grants), "api_keys": api_keys,
        "suspended": principal.suspended,
    })
}

fn after(fixture: &TestChain, applied: &Applied) -> Value {
    let (mut roles, mut principals) = (Vec::new(), Vec::new());
    let mut moved = BTreeSet::new();
    for (key, value) in &applied.writes {
        let value = value.as_deref();
        match key[0] {
            space if space == Space::Roles as u8 => roles.push(role(key, value.unwrap())),
            space if space == Space::Principals as u8 => {
                principals.push(principal(key, value.unwrap()))
            }
            space if space == Space::Streams as u8 || space == Space::Chunks as u8 => {
                moved.insert((scope_of(key).unwrap(), &keys::name_of(key)[..36]));
            }
            _ => {}
        }
    }
    let streams: Vec<_> = moved
        .iter()
        .map(|(tenant, name)| stream(fixture, tenant, name))
        .collect();
    let leaves = audit_leaves(applied);
    let audit: Vec<_> = leaves.iter().filter_map(gap).collect();
    let left_out: Vec<_> = leaves.iter().filter_map(left_out).collect();
    let rule_changes: Vec<_> = leaves.iter().filter_map(rule_change).collect();
    let rights: RightsRevision = fixture.row(&keys::single(Space::RightsRevision)).unwrap();
    json!({
        "streams": streams, "audit": audit,
        "roles": roles, "principals": principals, "rights_revision": rights.changes, "left_out": left_out,
        "evicted": applied.evicted, "transitions": leaves.iter().filter_map(transition).collect::<Vec<_>>(),
        "due_ms": applied.due.map(|due| due.ms()), "rule_changes": rule_changes, "denials": denials(applied),
    })
}

fn role(key: &[u8], value: &[u8]) -> Value {
    let row: RoleRow = decode(key, value).unwrap();
    let name = std::str::from_utf8(keys::name_of(key)).unwrap();
    let inherits: Vec<_> = row.inherits.iter().map(|parent| parent.as_str()).collect();
    json!({"name": name, "revision": row.revision, "permissions": u8::from(row.permissions), "inherits": inherits})
}

fn principal(key: &[u8], value: &[u8]) -> Value {
    let row: PrincipalRow = decode(key, value).unwrap();
    let name = std::str::from_utf8(keys::name_of(key)).unwrap();
    json!({
        "name": name, "revision": row.revision, "grants": grant_list(&row.grants),
        "api_keys": hashes(&row.api_keys), "issued_after_ms": row.issued_after_ms, "suspended": row.suspended,
    })
}

fn stream(fixture: &TestChain, tenant: &str, name: &[u8]) -> Value {
    let kid = Kid(Digest::from_slice(&name[..32]).unwrap());
    let number = u32::from_be_bytes(name[32..].try_into().unwrap());
    let producer = ProducerId { tenant, kid };
    // The streams of an ended key are deleted.
    let row: Stream = fixture
        .row(&keys::stream(producer, number))
        .unwrap_or_default();
    let key = |chunk| keys::chunk(producer, number, chunk);
    let mut from = key(0);
    let mut chunks = 0;
    let mut used: Vec<[u64; 2]> = Vec::new();
    while let Some((found, value)) = fixture.store.first(&from, &key(u64::MAX)).unwrap() {
        let chunk = u64::from_be_bytes(*found.last_chunk().unwrap());
        let bits: Chunk = decode(&found, &value).unwrap();
        from = key(chunk + 1);
        chunks += 1;
        let range = (0..CHUNK_SEQS)
            .filter(|index| bits.contains(*index))
            .map(|index| chunk * CHUNK_SEQS + index + 1);
        for seq in range.filter(|seq| *seq >= row.low) {
            match used.last_mut() {
                Some(run) if run[1] + 1 == seq => run[1] = seq,
                _ => used.push([seq, seq]),
            }
        }
    }
    assert_eq!(
        row.chunks, chunks,
        "the count of bitmaps of stream {number}"
    );
    json!({"kid": hex::encode(kid.0.as_bytes()), "stream": number, "low": row.low, "used": used})
}

/// Returns the kind, value, origin, scope, action and change of an audit entry about a rule or
/// pending rule.
fn rule_change(leaf: &AuditLeaf) -> Option<(&str, &str, &str, &str, &str, u8)> {
    let AuditEntry::Rule(rule) = &leaf.entry else {
        return None;
    };
    let origin = Origin::try_from(rule.origin).unwrap().name();
    let action = RuleAction::try_from(rule.action).unwrap().name();
    Some((
        rule.kind.as_str(),
        rule.value.as_str(),
        origin,
        rule.scope.as_str(),
        action,
        rule.change,
    ))
}

/// Returns the messages of the dead letters of rejected events.
fn denials(applied: &Applied) -> Vec<&str> {
    let messages = applied.outbound.iter().filter_map(|row| match &row.body {
        OutboundBody::Item { message, .. } if !message.is_empty() => Some(message.as_str()),
        _ => None,
    });
    messages.collect()
}

fn left_out(leaf: &AuditLeaf) -> Option<Value> {
    let AuditEntry::RulesLeftOut(entry) = &leaf.entry else {
        return None;
    };
    let scopes: Vec<_> = entry.scopes.iter().map(|scope| scope.as_str()).collect();
    Some(json!({"rules": entry.rules.get(), "scopes": scopes}))
}

fn transition(leaf: &AuditLeaf) -> Option<Value> {
    let AuditEntry::Agent(change) = &leaf.entry else {
        return None;
    };
    Some(
        json!({"agent": change.agent.as_str(), "from": change.from.name(), "to": change.to.name()}),
    )
}

fn gap(leaf: &AuditLeaf) -> Option<Value> {
    let (word, range): (_, &SeqRange) = match &leaf.entry {
        AuditEntry::Gap(range) => ("gap", range),
        AuditEntry::GapClosed(range) => ("gap_closed", range),
        _ => return None,
    };
    Some(json!({
        "kind": word, "kid": hex::encode(range.kid.0.as_bytes()), "stream": range.stream, "first": range.first.get(),
        "last": range.last.get(), "bitmap": range.bitmap.as_ref().map(|bitmap| hex::encode(bitmap.0)),
    }))
}
