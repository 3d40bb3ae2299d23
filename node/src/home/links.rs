//! How a node reaches its peers, and who may reach it.

use cybermesh_net::{Member, PeerAddress, Settings};
use cybermesh_proto::Code;
use cybermesh_proto::wire::Fixed;

use super::Home;
use crate::setup::SetupError;

impl Home {
    /// The validators of the genesis.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        self.genesis.genesis().validators.iter().map(Member::from).collect()
    }

    /// What the network starts with.
    pub fn links(&self) -> Result<Settings, SetupError> {
        let network = &self.config.network;
        let seed = self.keys.network_seed().ok_or_else(|| {
            let note = "make them with `cybermesh init`";
            SetupError::new(Code::ConfigHome, "the keys have no network key", note)
        })?;
        Ok(Settings {
            chain: self.genesis.chain(),
            listen: vec![network.listen],
            network_key: seed,
            signer: self.keys.clone(),
            known: self.peers()?.into_iter().map(|(key, address)| PeerAddress { key, address }).collect(),
            observers: network.observers.iter().map(|key| Fixed(key.0)).collect(),
            require_post_quantum: network.require_post_quantum,
        })
    }
}
