//! Making one home: keys, settings, the genesis, an empty safety record. Nothing that is there is overwritten.

use std::fs;
use std::path::{Path, PathBuf};

use cybermesh_keys::{Fast, KeyRole, KeySet, PublicKeys, write_key_file};
use cybermesh_proto::consensus::Validator;
use cybermesh_proto::genesis::{Bus, TrustedGenesis};
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::{ChainId, Code};

use super::layout::{self, CONFIG, GENESIS, KEY, Readers, TLS};
use super::open::peer_key;
use super::plan::{KeyProtection, NodePlan};
use super::{open_keys, stores};
use crate::api::TlsSettings;
use crate::config::{Config, file_text};
use crate::setup::SetupError;

/// A home for a node that joins a chain that is there.
#[derive(Clone, Debug)]
pub struct JoinPlan {
    /// The bytes of the chain's genesis.
    pub genesis: Vec<u8>,
    /// The hash that these bytes must have.
    pub chain: ChainId,
    /// Name and addresses.
    pub node: NodePlan,
    /// Where the others are: name and address of each.
    pub peers: Vec<(String, String)>,
    /// Further settings of its `config.toml`.
    pub settings: Vec<(String, String)>,
}

/// Makes the home of a node that joins, with keys of its own, and returns their public half and its file: that is what
/// administrators add to the validators.
pub fn make_joining(
    folder: &Path,
    plan: &JoinPlan,
    protection: &KeyProtection,
) -> Result<(Validator, PathBuf), SetupError> {
    let refused = |refusal| SetupError { what: "the genesis is not the one to join".into(), refusal };
    let genesis = TrustedGenesis::open(&plan.genesis, plan.chain, &Fast).map_err(refused)?;
    if genesis.genesis().bus == Bus::Kafka && plan.settings.iter().all(|(name, _)| name != "kafka.brokers") {
        let note = "this chain has Apache Kafka as its bus: give --broker host:port";
        return Err(SetupError::new(Code::ConfigField, "--broker is missing", note));
    }
    for (name, _) in plan.peers.iter().filter(|(name, _)| *name != plan.node.name) {
        peer_key(&genesis, name)?;
    }
    in_new_folder(folder, || {
        let (keys, public) = new_keys(&folder.join(KEY), KeyRole::Validator, Algorithm::MlDsa44, protection)?;
        let validator = keys.validator(&plan.node.name).map_err(|error| SetupError::key(&public, error))?;
        let home = HomePlan {
            genesis: &plan.genesis,
            chain: plan.chain,
            node: &plan.node,
            peers: &plan.peers,
            settings: &plan.settings,
        };
        write_home(folder, &home, protection)?;
        Ok((validator, public))
    })
}

/// What a home needs beside its keys.
pub(super) struct HomePlan<'a> {
    pub(super) genesis: &'a [u8],
    pub(super) chain: ChainId,
    pub(super) node: &'a NodePlan,
    pub(super) peers: &'a [(String, String)],
    pub(super) settings: &'a [(String, String)],
}

/// Puts settings, genesis and the beginning of `data/` beside the keys of a node.
pub(super) fn write_home(
    folder: &Path,
    plan: &HomePlan<'_>,
    protection: &KeyProtection,
) -> Result<(), SetupError> {
    let peers = plan.peers.iter().filter(|(name, _)| *name != plan.node.name);
    let peers: Vec<_> = peers.map(|(name, address)| format!("{name}={address}")).collect();
    let mut settings: Vec<(String, String)> = [
        ("chain.genesis", plan.chain.to_string()),
        ("network.listen", plan.node.p2p.to_string()),
        ("network.peers", peers.join(",")),
        ("api.listen", plan.node.grpc.to_string()),
        ("http.listen", plan.node.http.to_string()),
        ("admin.listen", plan.node.admin.to_string()),
    ]
    .map(|(name, text)| (name.to_owned(), text))
    .into();
    if let KeyProtection::Passphrase { file: Some(file), .. } = protection {
        let file = std::path::absolute(file).map_err(|error| SetupError::file(file, &error))?;
        settings.push(("keys.passphrase_file".into(), file.display().to_string()));
    }
    if plan.node.serves_others() {
        let files = TlsSettings::in_directory(Path::new(TLS));
        let names = ["api.tls_certificate", "api.tls_key", "api.client_ca"];
        let files = [files.certificate, files.key, files.authority].map(|file| file.display().to_string());
        settings.extend(names.map(str::to_owned).into_iter().zip(files));
    }
    settings.extend_from_slice(plan.settings);
    let text = file_text(&settings)?;
    // A value that a start would refuse is refused now.
    Config::layered(&text, [], &[])?;
    layout::write_new(&folder.join(CONFIG), text.as_bytes(), Readers::All)?;
    layout::write_new(&folder.join(GENESIS), plan.genesis, Readers::All)?;
    stores::init_data(folder, plan.chain)
}

/// Makes new keys: the private file, and the public one beside it, whose name is given back.
pub fn new_keys(
    file: &Path,
    role: KeyRole,
    level: Algorithm,
    protection: &KeyProtection,
) -> Result<(KeySet, PathBuf), SetupError> {
    let failed = |error| SetupError::key(file, error);
    if let Some(folder) = file.parent() {
        layout::make_folder(folder)?;
    }
    let keys = match protection {
        KeyProtection::Unencrypted => open_keys::make(file, role, level)?,
        KeyProtection::Passphrase { text, .. } => {
            let keys = KeySet::generate(role, level).map_err(failed)?;
            write_key_file(file, &keys, text).map_err(failed)?;
            keys
        }
    };
    let public = PublicKeys::of(&keys).map_err(failed)?;
    let text = serde_json::to_string_pretty(&public).unwrap_or_default() + "\n";
    // `det-1.key` → `det-1.key.pub`: one rule, whatever the name.
    let mut path = file.as_os_str().to_owned();
    path.push(".pub");
    let path = PathBuf::from(path);
    layout::write_new(&path, text.as_bytes(), Readers::All)?;
    Ok((keys, path))
}

/// Lets something be made in a folder that is missing or empty; what fails leaves it as it was.
pub(super) fn in_new_folder<T>(
    folder: &Path,
    make: impl FnOnce() -> Result<T, SetupError>,
) -> Result<T, SetupError> {
    let failed = |error| SetupError::file(folder, &error);
    let was_there = folder.exists();
    layout::make_folder(folder)?;
    if fs::read_dir(folder).map_err(failed)?.next().is_some() {
        let exists = std::io::Error::new(std::io::ErrorKind::AlreadyExists, "the folder is not empty");
        return Err(SetupError::file(folder, &exists));
    }
    let result = make();
    if result.is_err() {
        // It was empty: everything in it was made a moment ago.
        fs::remove_dir_all(folder).map_err(failed)?;
        if was_there {
            layout::make_folder(folder)?;
        }
    }
    result
}
