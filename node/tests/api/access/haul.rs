//! Collects everything that one client can read, for the attacks on other tenants.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_api::pb;
use cybermesh_executor::context::outbound;
use cybermesh_model::chain::Topic;
use cybermesh_model::rows::{Space, keys};
use cybermesh_model::subject::Subject;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::{Digest, Kid};
use futures::{StreamExt as _, stream};
use prost::Message;
use serde_json::Value;
use tonic::{Code, Response, Status};

use crate::api::access::client::Client;
use crate::api::access::model::{SCOPES, automatic_rule};

/// The client asks for 48 absent keys at each height. Their paths end at most leaves of a small
/// tree.
const ABSENT_KEYS: u8 = 48;
/// The node runs 16 reads at a time.
const CALLS_IN_FLIGHT: usize = 16;

/// The bytes of all answers and refusals. The haul does not parse them, so it cannot overlook a
/// field.
#[derive(Default)]
pub struct Haul(BTreeSet<Vec<u8>>);

impl Haul {
    /// Reads the newest height in every way that gRPC offers.
    pub async fn read_newest(&mut self, client: &Client) {
        let mut grpc = client.grpc().await;
        self.read_answers(client).await;
        self.add(grpc.audit_leaves(pb::AuditLeavesRequest::default()).await);
        self.add(grpc.records(pb::RecordsRequest::default()).await);
        self.add(grpc.tiles(pb::TilesRequest::default()).await);
        let mut from = vec![0];
        while !from.is_empty() {
            let request = pb::RowsRequest {
                from,
                below: vec![u8::MAX],
                height: 0,
                limit: 0,
                keys: Vec::new(),
            };
            from = self.add(grpc.rows(request).await).unwrap().next;
        }

        let mut subtrees = Vec::new();
        for scope in SCOPES {
            subtrees.extend(Space::ALL.map(|space| keys::subtree(space, scope)));
        }
        let mut row_keys = subtrees.clone();
        for number in 0..ABSENT_KEYS {
            let subject = Subject::parse("ip", &format!("192.0.2.{number}")).unwrap();
            let scope = SCOPES[usize::from(number) % SCOPES.len()];
            row_keys.extend([
                keys::by_kid(Space::Keys, &Kid(sha256(&[&[number]]))),
                keys::score(scope, &subject),
                automatic_rule(&subject, scope),
            ]);
        }

        let read_subtree = async |subtree| {
            let request = pb::SubtreeRequest {
                subtree,
                ..Default::default()
            };
            grpc.clone().subtree(request).await
        };
        let read_row = async |key| grpc.clone().row(pb::RowRequest { key, height: 0 }).await;
        self.add_all(subtrees.into_iter().map(read_subtree)).await;
        self.add_all(row_keys.into_iter().map(read_row)).await;
        self.add_json(&client.get("/v1/rules?proof=true").await.json().await);
    }

    /// Makes each call of `Query` with its proof, for each tenant.
    async fn read_answers(&mut self, client: &Client) {
        let mut queries = client.queries().await;
        macro_rules! ask {
            ($call:ident, $($fields:tt)*) => {
                let request = serde_json::from_value(serde_json::json!({ $($fields)* })).unwrap();
                let answer = self.add(queries.$call(tonic::Request::new(request)).await);
                self.add_json(&serde_json::json!(answer));
            };
        }
        ask!(get_status, "proof": true);
        ask!(list_validators, "proof": true);
        ask!(get_height, "page_size": 100, "proof": true);
        for tenant in SCOPES.into_iter().chain([""]) {
            ask!(list_rules, "tenant": tenant, "proof": true);
            ask!(list_rules, "tenant": tenant, "newest": true);
            ask!(list_pending_rules, "tenant": tenant, "proof": true);
            ask!(list_rule_changes, "tenant": tenant);
            ask!(list_policies, "tenant": tenant, "proof": true);
            ask!(list_detectors, "tenant": tenant, "proof": true);
            ask!(list_events, "filter": { "tenant": tenant });
            ask!(count_events, "filter": { "tenant": tenant }, "by": 1);
            ask!(get_subject, "tenant": tenant, "subject": "192.0.2.1", "proof": true);
            ask!(list_agents, "tenant": tenant, "subject": "192.0.2.1", "proof": true);
            ask!(get_row, "tenant": tenant, "kind": "ip", "value": "192.0.2.1", "proof": true);
        }
    }

    /// Reads all streams of a frozen node from their start.
    pub async fn read_streams(&mut self, client: &Client) {
        let topics = Topic::ALL
            .map(|topic| format!("records/stream?topic={}&", outbound::name(topic as u16)));
        for stream in topics
            .into_iter()
            .chain(["decisions/stream?".into(), "events/stream?".into()])
        {
            let reply = client.get(&format!("/v1/{stream}from=start")).await;
            if reply.is_ok() {
                for message in &reply.messages().await {
                    self.add_json(&message.data);
                }
            }
        }
        let mut queries = client.queries().await;
        let all = pb::WatchRequest {
            after: "0-4294967295".into(),
            proof: true,
            ..Default::default()
        };
        for mut records in [
            queries.watch_events(all.clone()).await,
            queries.watch_rules(all).await,
        ]
        .into_iter()
        .flatten()
        {
            while let Some(record) = records.get_mut().message().await.unwrap() {
                self.add_json(&record.to_json());
            }
        }
        let mut grpc = client.grpc().await;
        if let Ok(mut pieces) = grpc.snapshot(pb::SnapshotRequest {}).await {
            while let Some(reply) = pieces.get_mut().message().await.unwrap() {
                self.0.insert(reply.piece);
            }
        }
        if let Ok(mut pages) = grpc
            .heights(pb::HeightsRequest {
                from_height: 1,
                items: true,
                ..Default::default()
            })
            .await
        {
            while let Some(page) = pages.get_mut().message().await.unwrap() {
                self.0.insert(page.encode_to_vec());
            }
        }
    }

    /// Makes several calls at a time, so that they share their system calls and wake-ups.
    async fn add_all<M: Message>(
        &mut self,
        calls: impl Iterator<Item = impl Future<Output = Result<Response<M>, Status>>>,
    ) {
        let mut results = stream::iter(calls).buffer_unordered(CALLS_IN_FLIGHT);
        while let Some(result) = results.next().await {
            // A call that the node was too busy for would hide a leak.
            let code = result.as_ref().err().map(Status::code);
            assert!(
                !matches!(code, Some(Code::ResourceExhausted | Code::Unavailable)),
                "{code:?}"
            );
            self.add(result);
        }
    }

    fn add<M: Message>(&mut self, result: Result<Response<M>, Status>) -> Option<M> {
        self.0.insert(match &result {
            Ok(reply) => reply.get_ref().encode_to_vec(),
            Err(status) => status.message().into(),
        });
        result.ok().map(Response::into_inner)
    }

    /// Adds each text of a JSON value, also decoded from hex and from base64.
    pub fn add_json(&mut self, value: &Value) {
        match value {
            Value::String(text) => {
                self.0.insert(text.clone().into_bytes());
                self.0.extend(hex::decode(text));
                self.0.extend(STANDARD.decode(text));
            }
            Value::Array(elements) => {
                for element in elements {
                    self.add_json(element);
                }
            }
            Value::Object(members) => {
                for member in members.values() {
                    self.add_json(member);
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    pub fn contains_text(&self, text: &str) -> bool {
        self.contains_bytes(text.as_bytes())
    }

    pub fn contains_bytes(&self, wanted: &[u8]) -> bool {
        self.0
            .iter()
            .any(|bytes| bytes.windows(wanted.len()).any(|window| window == wanted))
    }

    /// Returns the guesses that occur anywhere in the haul.
    pub fn confirm(&self, guesses: impl IntoIterator<Item = Digest>) -> BTreeSet<Digest> {
        let guesses: BTreeSet<_> = guesses.into_iter().collect();
        // A table of the first two bytes spares most lookups.
        let mut begins = [[false; 256]; 256];
        for guess in &guesses {
            let [first, second, ..] = *guess.as_bytes();
            begins[usize::from(first)][usize::from(second)] = true;
        }

        // This loop is unoptimised and sees megabytes, so it avoids iterators.
        let mut confirmed = BTreeSet::new();
        for bytes in &self.0 {
            let mut rest = bytes.as_slice();
            while rest.len() >= 32
                && let [first, tail @ ..] = rest
            {
                if begins[*first as usize][tail[0] as usize] {
                    confirmed.extend(guesses.get(&Digest::from_slice(&rest[..32]).unwrap()));
                }
                rest = tail;
            }
        }
        confirmed
    }
}

pub fn contains(bytes: &[u8], text: &str) -> bool {
    bytes
        .windows(text.len())
        .any(|window| window == text.as_bytes())
}
