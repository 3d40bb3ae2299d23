//! Opening a home: everything that can be wrong with it, before anything is touched.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cybermesh_keys::{Fast, KeyRole, KeySet, Signer as _};
use cybermesh_proto::consensus::{Validator, check_quorum};
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::limits::GENESIS_BYTES_MAX;
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{Code, Digest};

use super::layout::{self, CONFIG, GENESIS};
use super::open_keys;
use crate::config::Config;
use crate::setup::SetupError;

/// 4 KiB is no passphrase any more.
const PASSPHRASE_BYTES_MAX: usize = 4096;
/// While it is set, the library of the links writes the secrets of every connection into the file that it names.
const KEY_LOG: &str = "SSLKEYLOGFILE";

/// A home whose settings, genesis and keys fit together.
pub struct Home {
    /// Where it is.
    pub folder: PathBuf,
    /// Its settings.
    pub config: Config,
    /// The genesis of its chain.
    pub genesis: Arc<TrustedGenesis>,
    /// The node's keys.
    pub keys: Arc<KeySet>,
}

impl Home {
    /// Opens a home with these flags. Changes nothing.
    pub fn open(folder: &Path, flags: &[(String, String)]) -> Result<Self, SetupError> {
        if std::env::var_os(KEY_LOG).is_some() {
            let note = "it makes the secrets of all connections readable; unset it";
            return Err(SetupError::new(Code::ConfigUnsafe, format!("{KEY_LOG} is set"), note));
        }
        if !folder.join(CONFIG).exists() && !folder.join(GENESIS).exists() {
            let what = format!("{} is no home of a node", folder.display());
            return Err(SetupError::new(Code::ConfigHome, what, "it has neither settings nor a genesis"));
        }
        let config = Config::load(&folder.join(CONFIG), flags)?;
        let genesis = open_genesis(folder, &config)?;
        let keys = open_node_keys(folder, &config)?;
        let home =
            Self { folder: folder.to_owned(), config, genesis: Arc::new(genesis), keys: Arc::new(keys) };
        home.check_member()?;
        home.peers()?;
        home.brokers()?;
        home.certificate()?;
        home.check_listeners()?;
        Ok(home)
    }

    /// The keys and addresses of the peers that the settings name.
    pub fn peers(&self) -> Result<Vec<(Fixed<32>, String)>, SetupError> {
        let peer =
            |(name, address): (&String, &String)| Ok((peer_key(&self.genesis, name)?, address.clone()));
        self.config.network.peers.0.iter().map(peer).collect()
    }

    /// The node's entry in the set of the genesis; none for one that joined later, or has not yet.
    #[must_use]
    pub fn member(&self) -> Option<&Validator> {
        let key = self.keys.bundle().key(Algorithm::Ed25519)?;
        self.genesis.genesis().validators.iter().find(|one| one.ed25519.0.as_slice() == key)
    }

    /// The times of agreement, as the core takes them.
    #[must_use]
    pub fn core_settings(&self) -> cybermesh_consensus::Config {
        self.config.core.consensus_config(self.genesis.genesis().limits.anchor_lag)
    }

    /// Half a validator would be refused by every peer, one at a time and hours later.
    fn check_member(&self) -> Result<(), SetupError> {
        let Some(member) = self.member() else {
            return Ok(());
        };
        let file = self.folder.join(&self.config.keys.file);
        let own = self.keys.validator(member.name.as_str()).map_err(|error| SetupError::key(&file, error))?;
        if own == *member {
            return Ok(());
        }
        let what = format!("{} has other keys than the genesis", file.display());
        let note = format!("one key is that of {}, another is not", member.name);
        Err(SetupError::new(Code::ConfigHome, what, note))
    }
}

/// Returns the network key that a name in `network.peers` stands for.
pub(super) fn peer_key(genesis: &TrustedGenesis, name: &str) -> Result<Fixed<32>, SetupError> {
    if let Some(member) = genesis.genesis().validators.iter().find(|one| one.name.as_str() == name) {
        return Ok(member.libp2p);
    }
    let note = "a peer is a validator of the genesis, or the 64 hex digits of its network key";
    let unknown = || SetupError::new(Code::ConfigField, format!("network.peers names {name}"), note);
    Digest::from_hex(name).map(|key| Fixed(*key.as_bytes())).ok_or_else(unknown)
}

fn open_genesis(folder: &Path, config: &Config) -> Result<TrustedGenesis, SetupError> {
    let untrusted = || {
        let note = "set it to the hash that `cybermesh init` printed";
        SetupError::new(Code::ConfigHome, "chain.genesis is missing", note)
    };
    let trusted = config.chain.genesis.ok_or_else(untrusted)?;
    let path = folder.join(GENESIS);
    let bytes = layout::read(&path, GENESIS_BYTES_MAX)?;
    let refused = |refusal| SetupError {
        what: format!("{} is not the genesis that this node trusts", path.display()),
        refusal,
    };
    let genesis = TrustedGenesis::open(&bytes, trusted, &Fast).map_err(refused)?;
    if let Some(quorum) = config.chain.quorum {
        let configured = usize::try_from(quorum.get()).unwrap_or(usize::MAX);
        check_quorum(genesis.genesis().validators.n(), configured)
            .map_err(|refusal| SetupError { what: "chain.quorum is unsafe".into(), refusal })?;
    }
    Ok(genesis)
}

/// The secret in a file.
pub(super) fn first_line(path: &Path) -> Result<String, SetupError> {
    let text = String::from_utf8(layout::read(path, PASSPHRASE_BYTES_MAX)?).unwrap_or_default();
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

fn open_node_keys(folder: &Path, config: &Config) -> Result<KeySet, SetupError> {
    let file = folder.join(&config.keys.file);
    let keys = open_keys(&file, || {
        let Some(passphrase) = &config.keys.passphrase_file else {
            let what = format!("{} is sealed", file.display());
            return Err(SetupError::new(
                Code::ConfigHome,
                what,
                "name the file of its passphrase: keys.passphrase_file",
            ));
        };
        first_line(&folder.join(passphrase)).map_err(|error| {
            let note = format!(
                "{}; copy the passphrase file to this machine, and name it as keys.passphrase_file in config.toml",
                error.refusal.note
            );
            SetupError::new(Code::ConfigHome, format!("the passphrase file {}", error.what), note)
        })
    })?;
    if keys.role() == KeyRole::Validator {
        return Ok(keys);
    }
    let what = format!("{} holds {} keys", file.display(), keys.role().as_str());
    Err(SetupError::new(Code::ConfigHome, what, "a node needs those of a validator"))
}
