//! Reads the proven state rows that several commands need: parameters, registered keys and streams.

use std::path::Path;

use cybermesh_client::{Client, ClientError, next_seq};
use cybermesh_keys::{KeySet, Signer as _};
use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{KeyRow, ProducerId, Space, keys};
use cybermesh_proto::access::ADMINISTRATOR;
use cybermesh_proto::consensus::Decision;
use cybermesh_service::Failure;

pub(crate) use cybermesh_client::read_row as read;

use cybermesh_local::produce::Producer;

/// Fails if the client lacks the permission `audit` for all tenants. A node refuses a single row to such a client,
/// whereas a range would only be empty. The caller's own requests report every other error.
pub(crate) async fn require_audit(client: &mut Client) -> Result<(), ClientError> {
    match client.row(keys::by_name(Space::Roles, ADMINISTRATOR), 0).await {
        Err(error) if error.is_denial() => Err(error),
        _ => Ok(()),
    }
}

/// Reads the parameters at `height`; 0 means the newest certified height.
pub(crate) async fn parameters(client: &mut Client, height: u64) -> Result<(Decision, Parameters), Failure> {
    let row = client.row(keys::single(Space::Parameters), height).await?;
    let parameters = row.read::<Parameters>()?;
    Ok((row.decision, parameters.unwrap_or_default()))
}

/// Builds a producer for the keys from `file`. The tenant and the next sequence number of `stream` come from
/// the chain.
pub(crate) async fn registered(
    client: &mut Client,
    key_set: KeySet,
    file: &Path,
    stream: u32,
) -> Result<Producer, Failure> {
    let tenant = tenant_of_key(client, &key_set, file).await?;
    let seq = next_seq(client, ProducerId { tenant: &tenant, kid: key_set.key_list().kid() }, stream).await?;
    let network = client.light_client().genesis().genesis().network.as_str();
    Ok(Producer { seq, ..Producer::new(key_set, network, &tenant) })
}

/// Returns the tenant for which the keys from `file` are registered.
pub(crate) async fn tenant_of_key(
    client: &mut Client,
    key_set: &KeySet,
    file: &Path,
) -> Result<String, Failure> {
    let row = client.row(keys::by_kid(Space::Keys, &key_set.key_list().kid()), 0).await?;
    let Some(row) = row.read::<KeyRow>()? else {
        let what = format!("the key in {} is not registered", file.display());
        return Err(Failure::usage(what, "register the key with `cybermesh gov propose register-key`"));
    };
    Ok(row.tenant.to_string())
}
