//! Makes the credential of a principal, an API key or a client certificate, and the directory of
//! that client.

use std::path::{Path, PathBuf};

use clap::Args;
use cybermesh_client::Cluster;
use cybermesh_client::{Endpoints, OwnProducer};
use cybermesh_keys::{KeyRole, Signer as _};
use cybermesh_local::client_directory::{copy_file, write_client_directory};
use cybermesh_node_api::access::api_key;
use cybermesh_proto::Digest;
use cybermesh_proto::access::is_short_name;
use cybermesh_proto::genesis::STANDING_MAX;
use cybermesh_proto::genesis::TrustedGenesis;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{RegisterKey, Role};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_server::home::{
    AUTHORITY, Authority, CLIENT, CLIENT_TOKEN, KeyProtection, in_new_directory, new_keys,
};
use cybermesh_service::tls::TlsSettings;
use cybermesh_service::{Failure, files};

use crate::shared::motion::Signing;
use crate::shared::nodes::read_endpoints;
use crate::terminal::Answer;

#[derive(Args)]
pub(super) struct CredentialArgs {
    /// Client name, which becomes the principal key:NAME or cert:NAME.
    name: String,
    /// Issue a certificate with this CA key instead of an API key.
    ///
    /// In a cluster with TLS, the key is administrators/ca.key. The CA certificate must be in the
    /// same directory.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Issue a certificate, by default using administrators/ca.key in the cluster directory.
    #[arg(long, hide_short_help = true)]
    cert: bool,
    /// Issue an API key (the default).
    #[arg(long, conflicts_with_all = ["ca", "cert"], hide_short_help = true)]
    token: bool,
    /// Directory to create as the client's CYBERMESH_HOME.
    ///
    /// Defaults to NAME, and holds the node addresses, genesis, CA and credential. If NAME exists,
    /// `auth renew` uses NAME-2, and so on. Pass `-` to print the API key once instead.
    #[arg(long, value_name = "DIRECTORY")]
    out: Option<PathBuf>,
}

/// A credential that the command has just made. Its files exist before the change is submitted, so
/// that an interrupted command loses no key that the chain accepts.
pub(super) struct NewCredential {
    directory: Option<PathBuf>,
    /// The API key and its hash.
    key: Option<(String, Digest)>,
    needs_certificate: bool,
}

impl CredentialArgs {
    const fn is_api_key(&self) -> bool {
        self.token || (self.ca.is_none() && !self.cert)
    }

    const fn prefix(&self) -> &'static str {
        if self.is_api_key() { "key:" } else { "cert:" }
    }

    fn short_name(&self) -> &str {
        self.name.strip_prefix(self.prefix()).unwrap_or(&self.name)
    }

    /// Returns the client's directory, unless the command only shows a key.
    pub(super) fn directory(&self) -> Option<PathBuf> {
        Some(self.out.clone().unwrap_or_else(|| self.short_name().into()))
            .filter(|out| out != Path::new("-"))
    }

    /// Numbers the default directory if it exists, because it may hold the old credential.
    pub(super) fn avoid_existing_directory(&mut self) {
        let name = self.short_name().to_owned();
        if self.out.is_none() && Path::new(&name).exists() {
            let mut numbered =
                (2..u16::MAX).map(|number| PathBuf::from(format!("{name}-{number}")));
            self.out = numbered.find(|directory| !directory.exists());
        }
    }

    /// Returns the principal of the credential.
    pub(super) fn principal(&self) -> Result<String, Failure> {
        if is_short_name(self.short_name()) {
            return Ok(format!("{}{}", self.prefix(), self.short_name()));
        }
        let remedy = "write 1 to 64 letters, digits, `.`, `_` and `-`; a certificate needs --ca";
        Err(Failure::usage(
            format!("invalid name {}", self.name),
            remedy,
        ))
    }

    /// Makes the credential. A certificate begins after `revoked_ms`, the time of the principal's
    /// revocation.
    pub(super) fn make(
        &self,
        revoked_ms: u64,
        signing: &Signing,
        cluster: &Cluster,
        genesis: &TrustedGenesis,
    ) -> Result<NewCredential, Failure> {
        let mut random = [0; 32];
        getrandom::fill(&mut random)
            .map_err(|error| Failure::file(Path::new("random numbers"), &error.into()))?;
        let (token, hash) = api_key(self.short_name(), random);

        let (listed, authority) = signing.nodes.listed(cluster)?;
        let key = self.is_api_key().then(|| (token.clone(), hash));
        let needs_certificate = key.is_some() && authority.is_some();
        let new = NewCredential {
            directory: self.directory(),
            needs_certificate,
            key,
        };
        let directory = match &new.directory {
            Some(directory) => directory,
            None if self.is_api_key() => return Ok(new),
            None => {
                return Err(Failure::usage(
                    "a certificate needs a directory",
                    "name one with --out",
                ));
            }
        };

        in_new_directory(directory, || {
            let tls = directory.join(CLIENT);
            if self.is_api_key() {
                files::create_private(
                    &directory.join(CLIENT_TOKEN),
                    format!("{token}\n").as_bytes(),
                )?;
                if let Some(file) = authority {
                    copy_file(&file, &TlsSettings::in_directory(&tls).authority)?;
                }
            } else {
                let ca = &self
                    .ca
                    .clone()
                    .unwrap_or_else(|| cluster.directory.join(AUTHORITY));
                let remedy = "check --ca; `cybermesh cluster init --host` creates the CA, and `dev` has none";
                std::fs::metadata(ca)
                    .map_err(|error| Failure::file(ca, &error).with_remedy(remedy))?;
                let issuer = Authority::open(ca, || signing.passphrase.read(ca))?;
                issuer.issue_after(revoked_ms, &tls, self.short_name())?;
            }

            let nodes = if listed.is_empty() {
                cluster.nodes().to_vec()
            } else {
                listed
            };
            let endpoints = Endpoints {
                brokers: cluster.brokers.clone(),
                tls: tls.exists().then(|| CLIENT.into()),
                ..Endpoints::new(cluster.chain, nodes)
            };
            write_client_directory(directory, &endpoints, genesis)
        })?;
        Ok(new)
    }

    /// Adds a producer's key to the client's directory, and returns the change that registers the
    /// key.
    pub(super) fn add_producer(
        &self,
        directory: &Path,
        tenant: String,
        groups: Vec<String>,
    ) -> Result<Action, Failure> {
        let key = PathBuf::from(format!("producers/{}.key", self.short_name()));
        let (keys, _) = new_keys(
            &directory.join(&key),
            KeyRole::Producer,
            Algorithm::MlDsa44,
            &KeyProtection::Unencrypted,
        )?;
        let producer = Some(OwnProducer {
            tenant: tenant.clone(),
            key,
        });
        let endpoints = Endpoints {
            producer,
            ..read_endpoints(directory)?
        };
        endpoints
            .write(directory)
            .map_err(|error| Failure::file(directory, &error))?;

        Ok(Action::RegisterKey(RegisterKey {
            role: Role::Producer.into(),
            key_list: encode_canonical(keys.key_list()),
            tenant,
            subject: self.short_name().into(),
            types: vec!["*".into()],
            standing_bp: STANDING_MAX.into(),
            groups,
            ..RegisterKey::default()
        }))
    }
}

impl NewCredential {
    /// Returns the hash of an API key.
    pub(super) fn hash(&self) -> Option<Digest> {
        self.key.as_ref().map(|(_, hash)| *hash)
    }

    /// Adds the credential to the answer, or removes its files if the change has failed.
    pub(super) fn finish(self, change: Result<Answer, Failure>) -> Result<Answer, Failure> {
        let warning = "nodes with TLS take an API key alone only with access.token_replaces_certificate; otherwise use --ca";
        let change = change
            .map(|answer| answer.optional("warning", self.needs_certificate.then_some(warning)));
        let Some(directory) = self.directory else {
            let answer = change?.optional("API key", self.key.map(|(key, _)| key));
            return Ok(answer.field(
                "note",
                "store the key now, because the chain has only its hash",
            ));
        };

        if change.is_err()
            && let Err(error) = std::fs::remove_dir_all(&directory)
        {
            eprintln!("warning: cannot remove {}: {error}", directory.display());
        }
        Ok(change?
            .labelled_field("directory", "folder", directory.display().to_string())
            .field(
                "note",
                "the directory is secret; copy it to the client, and set CYBERMESH_HOME to it",
            ))
    }
}
