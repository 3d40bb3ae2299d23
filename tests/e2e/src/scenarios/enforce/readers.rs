//! Reads an agent's rules on each way that they take: gRPC, HTTP, server-sent events and the
//! agent's disk.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use axum::body::Body;
use axum::http::{Request, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_api::pb;
use cybermesh_api::pb::agent_update::Part;
use cybermesh_client::{Channels, Client, ClientError, Endpoint};
use cybermesh_model::rows::{RuleRow, Space, keys};
use cybermesh_proto::state_proof::DELETED;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_service::body::read_body;
use prost::Message as _;
use serde_json::Value;

use super::violation;
use crate::TestError;

/// The values of rows by their keys.
pub(super) type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

/// A reader's copy of an agent's rows.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct Replica {
    pub(super) height: u64,
    pub(super) rows: Rows,
}

impl Replica {
    /// Stores or deletes a row.
    pub(super) fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        if value == DELETED {
            self.rows.remove(&key);
        } else {
            self.rows.insert(key, value);
        }
    }

    /// Applies the `scopes` of a state or of a `policy_updated`. `begun` lists the subtrees of the
    /// round's earlier pages.
    pub(super) fn apply_json(
        &mut self,
        document: &Value,
        begun: &mut Vec<Vec<u8>>,
    ) -> Result<(), TestError> {
        self.height = document["height"]
            .as_u64()
            .ok_or_else(|| violation(format!("no height in {document}")))?;
        for scope in document["scopes"]
            .as_array()
            .expect("the document has no scopes")
        {
            let subtree = keys::subtree(
                Space::Rules,
                scope["scope"].as_str().expect("a scope has no name"),
            );
            self.begin(subtree, scope["full"] == true, begun);
            self.put_json(&scope["rules"])?;
        }
        self.put_json(&document["peers"])
    }

    fn put_json(&mut self, rows: &Value) -> Result<(), TestError> {
        let bytes = |text: &Value| {
            STANDARD
                .decode(text.as_str().expect("a row lacks its key or its value"))
                .map_err(violation)
        };
        for row in rows.as_array().into_iter().flatten() {
            self.put(bytes(&row["key"])?, bytes(&row["value"])?);
        }
        Ok(())
    }

    /// Applies a page of gRPC.
    pub(super) fn apply_page(&mut self, page: pb::SubtreeUpdate, begun: &mut Vec<Vec<u8>>) {
        self.begin(page.subtree, page.full, begun);
        for row in page.rows {
            self.put(row.key, row.value);
        }
    }

    fn begin(&mut self, subtree: Vec<u8>, is_full: bool, begun: &mut Vec<Vec<u8>>) {
        if is_full && !begun.contains(&subtree) {
            self.rows.retain(|key, _| !key.starts_with(&subtree));
        }
        begun.push(subtree);
    }
}

/// Reads the proven rules that bind a path from the state.
pub(super) async fn state(client: &mut Client, path: &str) -> Result<Replica, TestError> {
    let mut replica = Replica::default();
    for id in keys::read_by_agent(path, None) {
        let subtree = client.subtree(&id, replica.height).await?;
        replica.height = subtree.decision.height.get();
        replica.rows.extend(subtree.rows);
    }
    Ok(replica)
}

/// Calls `AgentState`.
pub(super) async fn pull_grpc(client: &mut Client, path: &str) -> Result<Replica, TestError> {
    let refused = |status| ClientError::from_status("a node", &status);
    let request = pb::AgentRequest {
        agent: path.into(),
        since_height: 0,
    };
    let mut updates = client
        .raw()
        .agent_state(request)
        .await
        .map_err(refused)?
        .into_inner();
    let (mut replica, mut begun) = (Replica::default(), Vec::new());
    while let Some(update) = updates.message().await.map_err(refused)? {
        match update.part {
            Some(Part::Decision(proven)) => {
                replica.height = client.prove(Some(&proven), 0).await?.height.get();
            }
            Some(Part::Subtree(page)) => replica.apply_page(page, &mut begun),
            _ => {}
        }
    }
    Ok(replica)
}

/// Sends a request to a node's HTTP port.
pub(super) async fn http(
    channels: &Channels,
    node: &Endpoint,
    request: Result<Request<Body>, axum::http::Error>,
) -> Result<Response<Body>, TestError> {
    let address = node.http.as_deref().expect("the node has no HTTP port");
    Ok(channels
        .request(&node.name, address, request.map_err(violation)?)
        .await?
        .map(Body::new))
}

/// Opens `/v1/nodes/{id}/ROUTE`.
pub(super) async fn open(
    channels: &Channels,
    node: &Endpoint,
    path: &str,
    route: &str,
) -> Result<Response<Body>, TestError> {
    let uri = format!("/v1/nodes/{}/{route}", path.replace('/', "%2F"));
    http(channels, node, Request::get(uri).body(Body::empty())).await
}

/// Reads the JSON of an answer.
pub(super) async fn json(response: Response<Body>) -> Result<Value, TestError> {
    serde_json::from_slice(
        &read_body(response.into_body(), usize::MAX)
            .await
            .map_err(violation)?,
    )
    .map_err(violation)
}

/// Reads `/v1/nodes/{id}/state`.
pub(super) async fn pull_http(
    channels: &Channels,
    node: &Endpoint,
    path: &str,
) -> Result<Replica, TestError> {
    let mut replica = Replica::default();
    replica.apply_json(
        &json(open(channels, node, path, "state").await?).await?,
        &mut Vec::new(),
    )?;
    Ok(replica)
}

/// The fields of an agent's file `rules` that the scenarios read.
#[derive(prost::Message)]
struct Stored {
    #[prost(uint64, tag = "3")]
    height: u64,
    #[prost(bytes = "vec", repeated, tag = "6")]
    rules: Vec<Vec<u8>>,
}

/// Reads the rules in an agent's home, or `None` before the agent has stored any. The file ends
/// with a checksum of 32 bytes.
pub(super) fn stored(home: &Path) -> Result<Option<Replica>, TestError> {
    let bytes = match std::fs::read(home.join("rules")) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        bytes => bytes?,
    };
    let Stored { height, rules } =
        Stored::decode(bytes.split_at(bytes.len().saturating_sub(32)).0).map_err(violation)?;
    let row = |value: Vec<u8>| {
        Ok((
            decode_canonical::<RuleRow>(&value)
                .map_err(violation)?
                .key(),
            value,
        ))
    };
    Ok(Some(Replica {
        height,
        rows: rules
            .into_iter()
            .map(row)
            .collect::<Result<_, TestError>>()?,
    }))
}
