//! An administrator of globex attacks acme and initech. It reads all that it can at every height,
//! and checks guesses of their addresses against every hash that it has seen.
//!
//! The attacker knows the genesis, all governance transactions, and every field of the victims'
//! events except the address and the nonce. The attacker even knows their signatures. For each
//! candidate, it executes a *twin* of the chain, which yields the guessed rows, leaves and records.
//! The attacker also gets the true siblings of each guessed leaf, so no other leaf can mask a leak.
//!
//! Each attack has a control, in which the same code succeeds: with the true nonces of the events,
//! from which a twin derives the true salts and nonces, or with the haul of a victim.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use cybermesh_effects::policies::compiled;
use cybermesh_effects::{items, system_items};
use cybermesh_executor::context::applied::OutboundBody;
use cybermesh_executor::context::outbound;
use cybermesh_executor::tree;
use cybermesh_executor::tree::TreeView as _;
use cybermesh_fixtures::cluster::GENESIS_TIME_US;
use cybermesh_model::rows::{Mode, RuleAction, Space, keys};
use cybermesh_model::subject::Subject;
use cybermesh_proto::audit::AuditLeaf;
use cybermesh_proto::consensus::{Item, ItemKind};
use cybermesh_proto::event::BundleDraft;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::merkle::root_of;
use cybermesh_proto::message::pb::control::v1::Grant;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::event::v1::{Event, RuleRequest};
use cybermesh_proto::message::signature_list;
use cybermesh_proto::receipt::TxLeaf;
use cybermesh_proto::state_proof::{EntryProof, StateLeaf, key_hash};
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{Digest, Height};
use prost::Message as _;

use crate::api::access::haul::{Haul, contains};
use crate::api::access::model::{TENANTS, account, automatic_rule};
use crate::api::access::server::{frozen, serve, settings};
use crate::api::test_node::Node;
use crate::api::test_node::rights::{key_principal, unlimited};

/// All addresses of the victims begin with this text, and end with the same host number.
const NETWORK: &str = "198.51.";
const TRUE_HOST: u8 = 77;
const CANDIDATES: [u8; 3] = [76, TRUE_HOST, 78];
/// The nonces of the victims repeat this byte. The attacker's own nonces, and its guesses, repeat
/// zero.
const TRUE_NONCE: u8 = 0xa7;
const REASON: &str = "the words of an operator";
const VICTIMS: [&str; 2] = ["acme", "initech"];
/// The spaces whose rows can depend on a victim's address.
const SPACES: [Space; 6] = [
    Space::Subjects,
    Space::Rules,
    Space::Streams,
    Space::Markers,
    Space::Budgets,
    Space::Offers,
];

/// The victims share their blocks with this tenant.
const PARTNER: &str = "hooli";

/// The attacker asks for the blocks of all others, without their consent. It is a partner of their
/// receiver too.
fn consents() -> [Action; 4] {
    let takes = |partners| {
        format!("rules: [{{name: any, partners: [{partners}], count: 1, action: block, for: 1h}}]")
    };
    let gives = || format!("share_with: [{PARTNER}]");
    let greedy = format!("{}, {}", gives(), takes("acme, hooli, initech"));
    [
        ("acme", gives()),
        ("initech", gives()),
        (PARTNER, takes("acme, globex, initech")),
        ("globex", greedy),
    ]
    .map(|(tenant, fields)| {
        let policy = compiled(&format!(
            "policy: {{name: partners, version: 1, tenant: {tenant}, {fields}}}"
        ));
        system_items::set_policy(&policy, 0, Mode::Enabled)
    })
}

/// A chain of the four tenants.
struct World {
    node: Node,
    /// The API keys of an administrator of each tenant.
    keys: BTreeMap<&'static str, String>,
    /// The items of each height, from height 2.
    blocks: Vec<Vec<Item>>,
}

impl World {
    /// Returns the chain at height 1.
    fn new(host: u8, nonce: u8) -> Self {
        let mut node = Node::new();
        let mut actions: Vec<_> = TENANTS
            .map(|tenant| system_items::register(&account(tenant)))
            .into();
        let keys = TENANTS
            .into_iter()
            .chain([PARTNER])
            .map(|tenant| {
                let (key, action) = key_principal(
                    tenant,
                    0,
                    vec![Grant {
                        tenant: tenant.into(),
                        ..unlimited("administrator")
                    }],
                );
                actions.push(action);
                (tenant, key)
            })
            .collect();
        actions.push(system_items::register(&account(PARTNER)));
        actions.extend(consents());
        node.govern(actions);
        Self {
            node,
            keys,
            blocks: blocks(host, nonce),
        }
    }

    fn twin(host: u8, nonce: u8) -> Self {
        let mut twin = Self::new(host, nonce);
        for block in twin.blocks.clone() {
            twin.node.decide(block);
        }
        twin
    }

    /// Executes the true chain, and returns what the administrator of a tenant has read meanwhile.
    async fn observed_by(tenant: &str) -> (Self, Haul) {
        let (mut world, mut haul) = (Self::new(TRUE_HOST, TRUE_NONCE), Haul::default());
        let key = &world.keys[tenant];
        let client = serve(world.node.engine.clone(), settings())
            .await
            .with_token(key);
        for block in &world.blocks {
            world.node.decide(block.clone());
            haul.read_newest(&client).await;
        }
        haul.read_streams(&serve(frozen(&world.node), settings()).await.with_token(key))
            .await;
        for item in world.blocks.iter().flatten() {
            let path = format!(
                "/v1/events/{}?proof=true&records=true",
                item.identity().unwrap()
            );
            haul.add_json(&client.get(&path).await.json().await);
        }
        (world, haul)
    }

    fn heights(&self) -> impl Iterator<Item = Height> + use<> {
        (2..self.blocks.len() as u64 + 2).map(Height::new)
    }

    fn tx_leaves(&self, height: Height) -> Vec<TxLeaf> {
        let transactions = self
            .node
            .engine
            .state
            .transactions(height, |batch| self.node.payload.batch(&batch.id));
        transactions
            .unwrap()
            .iter()
            .map(|transaction| transaction.leaf())
            .collect()
    }

    fn audit_leaves(&self) -> Vec<Vec<u8>> {
        self.node.engine.state.audit_leaves(0, 1000).unwrap()
    }
}

/// Each victim gets a score with an automatic rule, a requested rule that expires, and a rejected
/// event. The attacker sends the last item of most blocks, and the only item of the blocks in which
/// the rules expire.
fn blocks(host: u8, nonce: u8) -> Vec<Vec<Item>> {
    let request = RuleRequest {
        ttl_ms: 3000,
        reason: REASON.into(),
        ..RuleRequest::default()
    };
    let event = |tenant: &str, seq: u64| {
        let (account, is_victim) = (account(tenant), VICTIMS.contains(&tenant));
        let subnet = if tenant == VICTIMS[0] { seq } else { 4 + seq };
        let address = if is_victim {
            format!("{NETWORK}{subnet}.{host}")
        } else {
            format!("203.0.113.{seq}")
        };
        let finding = items::event(&account, 0, seq, GENESIS_TIME_US / 1000, "ip", &address);
        let finding = Event {
            network: "vectors".into(),
            severity_id: 6,
            title: address,
            ..finding
        };
        let event = match seq {
            2 => items::with_rule_request(finding, "Rule.Deny.v1", &request),
            3 => Event {
                r#type: "Rule.Deny.v1".into(),
                ..finding
            },
            _ => finding,
        };
        let nonce = [if is_victim { nonce } else { 0 }; 16];
        let signatures = signature_list(account.kid(), vec![(Algorithm::Ed25519, vec![0; 64])]);
        ItemKind::Event
            .item(BundleDraft::new([(event.encode_to_vec(), nonce)]).assemble(signatures))
            .unwrap()
    };
    vec![
        vec![event("acme", 1)],
        vec![event("globex", 1), event("initech", 1)],
        vec![event("acme", 2), event("initech", 2), event("globex", 2)],
        vec![event("acme", 3), event("initech", 3), event("globex", 3)],
        Vec::new(),
        vec![event("globex", 4)],
    ]
}

/// Hashes that the attacker sees if its guess is right, each with the kind of the guessed object.
type Guesses = Vec<(String, Digest)>;

/// Guesses each audit leaf about a victim. The row `Logs` shows the hash of the newest leaf at each
/// height.
fn audit_leaves(world: &World, twin: &World) -> Guesses {
    let mut guesses = Vec::new();
    for (leaf, guess) in world.audit_leaves().iter().zip(twin.audit_leaves()) {
        if contains(&guess, NETWORK) {
            let previous = decode_canonical::<AuditLeaf>(leaf).unwrap().previous;
            guesses.push((
                "audit leaf".into(),
                AuditLeaf {
                    previous,
                    ..decode_canonical(&guess).unwrap()
                }
                .hash(),
            ));
        }
    }
    guesses
}

/// Guesses the entries of the subtrees that depend on a victim's address, and climbs to the state
/// root. The row of a stream has the beginnings of its events' ids.
fn subtrees(world: &World, twin: &World) -> Guesses {
    let ids = VICTIMS
        .into_iter()
        .flat_map(|victim| SPACES.map(|space| keys::subtree(space, victim)));
    let mut guesses = Vec::new();
    for id in ids.chain([
        keys::single(Space::Due),
        keys::subtree(Space::Rules, PARTNER),
    ]) {
        for height in world.heights() {
            let [state, guess] =
                [world, twin].map(|chain| chain.node.engine.state.at(height).unwrap());
            if let Some(entry) = guess.tree().entry(&id) {
                let proof = EntryProof {
                    entry: Some(entry),
                    ..tree::prove_entry(state.tree(), &id).unwrap()
                };
                guesses.push((keys::describe_subtree(&id), proof.root(&id).unwrap()));
            }
        }
    }
    guesses
}

/// Returns the root of a block's tree in which a guess replaces one leaf.
fn root_with(mut leaves: Vec<Digest>, index: usize, guess: Digest) -> Digest {
    leaves[index] = guess;
    root_of(&leaves)
}

/// Guesses each item and each outbound record about a victim, and climbs to the root in the
/// decision.
fn items_and_records(world: &World, twin: &World) -> Guesses {
    let mut guesses = Vec::new();
    for height in world.heights() {
        let items = twin.tx_leaves(height);
        let hashes: Vec<_> = world
            .tx_leaves(height)
            .iter()
            .map(|leaf| leaf.hash().unwrap())
            .collect();
        for (index, leaf) in items
            .iter()
            .enumerate()
            .filter(|(_, leaf)| contains(leaf.item.bytes(), NETWORK))
        {
            guesses.push((
                format!("item with outcome {}", leaf.outcome),
                root_with(hashes.clone(), index, leaf.hash().unwrap()),
            ));
        }
        let [records, guessed] =
            [world, twin].map(|chain| chain.node.engine.state.outbox(height).unwrap());
        let hashes: Vec<_> = records.iter().map(|record| record.row.leaf_hash).collect();
        for (index, row) in guessed.into_iter().map(|record| record.row).enumerate() {
            let (bytes, outcome) = match &row.body {
                OutboundBody::Inline(leaf) => (leaf.as_slice(), 0),
                OutboundBody::Item { index, .. } => (
                    items[*index as usize].item.bytes(),
                    items[*index as usize].outcome,
                ),
            };
            if contains(bytes, NETWORK) {
                let kind = format!("{} with outcome {outcome}", outbound::name(row.topic));
                guesses.push((kind, root_with(hashes.clone(), index, row.leaf_hash)));
            }
        }
    }
    guesses
}

/// Requires that no guess is confirmed, unless it has both the true address and the true nonces.
/// The control must confirm `kinds` kinds of objects.
async fn expect_hidden(guess: fn(&World, &World) -> Guesses, kinds: usize) {
    let (world, haul) = World::observed_by("globex").await;
    for host in CANDIDATES {
        for nonce in [0, TRUE_NONCE] {
            let guesses = guess(&world, &World::twin(host, nonce));
            let seen = haul.confirm(guesses.iter().map(|(_, hash)| *hash));
            let confirmed = guesses.iter().filter(|(_, hash)| seen.contains(hash));
            let confirmed: BTreeSet<_> = confirmed.map(|(kind, _)| kind).collect();
            let expected = if (host, nonce) == (TRUE_HOST, TRUE_NONCE) {
                kinds
            } else {
                0
            };
            assert_eq!(
                confirmed.len(),
                expected,
                "host {host}, nonce {nonce}: {confirmed:?}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hashes_of_the_audit_log_confirm_no_foreign_rule() {
    expect_hidden(audit_leaves, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hashes_of_the_state_confirm_no_foreign_subtree() {
    // The kinds are six subtrees of each victim, the queue of expiries, and the shared rules.
    expect_hidden(subtrees, 14).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hashes_of_a_block_confirm_no_foreign_event_or_record() {
    // The kinds are an applied and a rejected event as item and as record, a dead letter, a rule, a
    // score and an audit record.
    expect_hidden(items_and_records, 8).await;
}

/// Returns the addresses of eight networks whose score or rule occurs in a haul as a hashed key.
fn addresses_of_neighbours(haul: &Haul) -> BTreeSet<String> {
    let mut addresses = HashMap::new();
    for number in 0..8 * 256 {
        let address = format!("{NETWORK}{}.{}", number / 256, number % 256);
        let subject = Subject::parse("ip", &address).unwrap();
        for victim in VICTIMS {
            let requested = keys::requested_rule(&subject, victim, RuleAction::Deny.into());
            for key in [
                keys::score(victim, &subject),
                automatic_rule(&subject, victim),
                requested,
            ] {
                addresses.insert(key_hash(&key), address.clone());
            }
        }
    }
    haul.confirm(addresses.keys().copied())
        .iter()
        .map(|hash| addresses[hash].clone())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn proofs_of_absence_show_neighbours_only_of_the_own_tenant() {
    assert_eq!(
        addresses_of_neighbours(&World::observed_by("globex").await.1),
        BTreeSet::new()
    );
    let own = [1, 2].map(|subnet| format!("{NETWORK}{subnet}.{TRUE_HOST}"));
    assert_eq!(
        addresses_of_neighbours(&World::observed_by("acme").await.1),
        own.into()
    );
}

/// Returns all that has no salt: the ids of acme's events, and the leaves and roots of the subtrees
/// about them.
fn unsalted(world: &World) -> Vec<Digest> {
    let events = world
        .blocks
        .iter()
        .flatten()
        .filter(|item| contains(item.bytes(), "acme"));
    let mut hashes: Vec<_> = events.map(|item| item.identity().unwrap().0).collect();
    for height in world.heights() {
        let state = world.node.engine.state.at(height).unwrap();
        let own = SPACES.map(|space| keys::subtree(space, "acme"));
        for id in own
            .into_iter()
            .chain([Space::Due, Space::Secret].map(keys::single))
        {
            hashes.extend(
                state
                    .tree()
                    .entry(&id)
                    .into_iter()
                    .flat_map(|entry| [entry.root, entry.salt]),
            );
            for (key, value) in state.tree().rows_from(&id, Digest::ZERO) {
                let leaf = StateLeaf::of(&key, &value);
                // The attacker's own markers and budgets have the same values, under other keys.
                let is_common = matches!(Space::of(&id), Some(Space::Markers | Space::Budgets));
                hashes.extend([
                    if is_common {
                        key_hash(&key)
                    } else {
                        leaf.value
                    },
                    leaf.hash(),
                ]);
                // The value of the secret ends with its hash.
                hashes.extend(
                    value
                        .last_chunk()
                        .filter(|_| id[0] == Space::Secret as u8)
                        .copied()
                        .map(Digest::new),
                );
            }
        }
    }
    hashes
}

#[tokio::test(flavor = "multi_thread")]
async fn no_answer_contains_a_foreign_address_id_root_or_salt() {
    for (tenant, sees_acme) in [("globex", false), ("acme", true)] {
        let (world, haul) = World::observed_by(tenant).await;
        assert_eq!(haul.contains_text(NETWORK), sees_acme);
        assert_eq!(haul.confirm(unsalted(&world)).is_empty(), !sees_acme);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn questions_about_a_true_and_a_false_candidate_have_the_same_answers() {
    for (tenant, sees_acme) in [("globex", false), ("acme", true)] {
        let world = World::twin(TRUE_HOST, TRUE_NONCE);
        let client = serve(world.node.engine.clone(), settings())
            .await
            .with_token(&world.keys[tenant]);
        let paths = |host| {
            let (address, id) = (
                format!("{NETWORK}1.{host}"),
                blocks(host, 0)[0][0].identity().unwrap(),
            );
            [
                format!("/v1/state/ip/{address}?tenant=acme"),
                format!("/v1/subjects/{address}?proof=true"),
                format!("/v1/subjects/{address}?proof=true&tenant=acme"),
                format!("/v1/events?kind=ip&subject={address}"),
                format!("/v1/events/{id}"),
            ]
        };
        // An answer repeats the address, and proves its absence from the client's own rows by a
        // path that depends on it.
        let answer = async |path: &str, host| {
            let mut body = client.get(path).await.json().await;
            if let Some(rows) = body.pointer_mut("/proof/rows") {
                *rows = rows.as_array().unwrap().len().into();
            }
            body.to_string().replace(&format!("{NETWORK}1.{host}"), "")
        };
        for (right, wrong) in paths(TRUE_HOST).iter().zip(paths(TRUE_HOST + 1)) {
            let differs = answer(right, TRUE_HOST).await != answer(&wrong, TRUE_HOST + 1).await;
            assert_eq!(differs, sees_acme, "{right} as {tenant}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn receiver_learns_the_blocked_addresses_but_no_event_reason_or_row_of_a_source() {
    let (world, haul) = World::observed_by(PARTNER).await;
    let learned =
        [1, 2, 3].map(|subnet| haul.contains_text(&format!("{NETWORK}{subnet}.{TRUE_HOST}")));
    assert_eq!(learned, [true, true, false]);
    assert!(haul.contains_text("blocked by acme") && !haul.contains_text(REASON));
    assert_eq!(haul.confirm(unsalted(&world)), BTreeSet::new());
}
