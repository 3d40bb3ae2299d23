//! Decodes proven rows, and reads those of keys and streams.

use std::path::Path;

use cybermesh_keys::{KeyRole, KeySet, Signer as _};
use cybermesh_model::rows::{Administrators, KeyRow, ProducerId, Row, Space, Stream, decode, keys};
use cybermesh_proto::access::ADMINISTRATOR;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::{Code, Kid, Refusal};
use cybermesh_service::Failure;

use crate::{Client, ClientError, ProvenRow};

/// Decodes the value of a row.
pub fn read_row<R: Row>(value: &[u8]) -> Result<R, Failure> {
    let what = "cannot decode a state row; this binary may be older than the node";
    decode(&[], value).map_err(|why| {
        Failure::failed_check(what, Refusal::new(Code::WireVersion, why.to_string()))
    })
}

impl Client {
    /// Reads and decodes a row of the newest state.
    pub async fn get<R: Row>(&mut self, key: Vec<u8>) -> Result<Option<R>, Failure> {
        self.row(key, 0).await?.read()
    }

    /// Returns the node's newest decision and its administrators, from a list that is proven to be
    /// complete.
    pub async fn administrators(&mut self) -> Result<(Decision, Administrators), Failure> {
        let list = self
            .subtree(&keys::single(Space::Administrators), 0)
            .await?;
        // A set's key is the height at which it starts. The list is complete, so a node cannot hide
        // the newest set behind an earlier one.
        let Some((_, newest)) = list.rows.iter().max() else {
            return Err(Failure::not_found(format!(
                "{} lists no administrators",
                self.name()
            )));
        };
        Ok((list.decision, read_row(newest)?))
    }

    /// Reads the newest registration of a key.
    pub async fn key_row(&mut self, kid: Kid) -> Result<ProvenRow, ClientError> {
        self.row(keys::by_kid(Space::Keys, &kid), 0).await
    }
}

impl ProvenRow {
    /// Decodes the row, if it exists.
    pub fn read<R: Row>(&self) -> Result<Option<R>, Failure> {
        self.proof
            .value
            .as_ref()
            .map(|value| read_row(value.as_slice()))
            .transpose()
    }
}

/// Returns the first usable sequence number above all used numbers of a stream.
pub async fn next_seq(
    client: &mut Client,
    producer: ProducerId<'_>,
    stream: u32,
) -> Result<u64, Failure> {
    let window: Stream = client
        .get(keys::stream(producer, stream))
        .await?
        .unwrap_or_default();
    Ok(window.top.saturating_add(1))
}

/// Fails if the client lacks the permission `audit` for all tenants. A node refuses a single row to
/// such a client, whereas a range would only be empty. The caller's own requests report every other
/// error.
pub async fn require_audit(client: &mut Client) -> Result<(), ClientError> {
    match client
        .row(keys::by_name(Space::Roles, ADMINISTRATOR), 0)
        .await
    {
        Err(error) if error.is_denial() => Err(error),
        _ => Ok(()),
    }
}

/// Returns the tenant for which the keys from `file` are registered.
pub async fn tenant_of_key(
    client: &mut Client,
    key_set: &KeySet,
    file: &Path,
) -> Result<String, Failure> {
    let row = client.key_row(key_set.key_list().kid()).await?;
    if let Some(registration) = row.read::<KeyRow>()? {
        return Ok(registration.tenant.to_string());
    }

    let (flaw, remedy) = match key_set.role() {
        KeyRole::Administrator => (
            "has the role administrator, which signs only motions",
            "pass a key with the role producer, such as operator.key for a rule",
        ),
        _ => (
            "is not registered",
            "register the key with `cybermesh key register`",
        ),
    };
    Err(Failure::usage(
        format!("the key in {} {flaw}", file.display()),
        remedy,
    ))
}
