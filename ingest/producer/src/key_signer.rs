//! Reads the registration of a producer's key from the chain.

use cybermesh_client::Cluster;
use cybermesh_keys::{KeySet, Signer as _};
use cybermesh_model::rows::KeyRow;
use cybermesh_proto::Kid;
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;

/// A producer's key and the cluster to query.
pub struct KeySigner {
    /// The signing keys.
    pub keys: KeySet,
    /// The nodes.
    pub cluster: Cluster,
    /// The names of the readers whose rows each [`StreamState`](crate::submitter::StreamState)
    /// carries.
    pub readers: Vec<String>,
}

impl KeySigner {
    /// Returns the ID of the key.
    pub fn kid(&self) -> Kid {
        self.keys.key_list().kid()
    }

    /// Refuses a key, tenant or network with which every event would become a dead letter. The
    /// function returns `false` if no node is reachable.
    pub fn check_registration(&self, network: &str, tenant: &str) -> Result<bool, Failure> {
        let kid = self.kid();
        let asked = block_on(self.cluster.read(async |mut client| {
            Ok((
                client.genesis().network.to_string(),
                client.key_row(kid).await?,
            ))
        }));
        let (chain_network, proven_row) = match asked {
            Ok(answer) => answer,
            Err(error) => {
                tracing::warn!(event = "gateway_unchecked", %error);
                return Ok(false);
            }
        };

        let row = match proven_row.read::<KeyRow>() {
            Ok(Some(row)) if row.at(proven_row.decision.height).is_some() => row,
            _ => {
                let what = format!("the key {kid} is not registered, or was revoked");
                return Err(Failure::usage(
                    what,
                    "register a key with `cybermesh key register`",
                ));
            }
        };

        check_setting("network", network, &chain_network)?;
        check_setting("tenant", tenant, row.tenant.as_str())?;
        Ok(true)
    }
}

/// Refuses a setting that differs from the key's registration.
fn check_setting(name: &str, configured: &str, registered: &str) -> Result<(), Failure> {
    if configured == registered {
        return Ok(());
    }
    let what = format!(
        "--config names the {name} {configured}, but the key is registered for {registered}"
    );
    Err(Failure::usage(
        what,
        format!("set {name} = \"{registered}\" in that file"),
    ))
}
