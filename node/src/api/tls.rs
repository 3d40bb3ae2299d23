//! TLS of the API: both sides show a certificate, and the key exchange is hybrid wherever the client can.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cybermesh_proto::{Code, Refusal};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

/// By which files a side proves who it is, and whom it trusts. All are PEM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TlsSettings {
    /// Its own certificate, and those between it and its authority.
    pub certificate: PathBuf,
    /// The key of that certificate.
    pub key: PathBuf,
    /// The authority that the other side's certificate must go back to.
    pub authority: PathBuf,
}

/// What both sides read from their files.
pub(crate) struct Identity {
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) key: PrivateKeyDer<'static>,
    pub(crate) authority: RootCertStore,
    pub(crate) provider: Arc<CryptoProvider>,
}

/// HTTP/2: gRPC knows no other.
pub(crate) const PROTOCOL: &[u8] = b"h2";

impl TlsSettings {
    /// The three files as `cybermesh` makes them, in one folder: named as Kubernetes names them in a secret.
    #[must_use]
    pub fn in_directory(folder: &Path) -> Self {
        let file = |name| folder.join(name);
        Self { certificate: file("tls.crt"), key: file("tls.key"), authority: file("ca.crt") }
    }

    /// What a node would show, if it can serve by these files.
    pub(crate) fn check(&self) -> Result<Certificate, Refusal> {
        self.server(&[])?;
        Certificate::read(&self.read()?.chain).map_err(|cause| invalid_file(&self.certificate, &cause))
    }

    /// Reads all three files.
    pub(crate) fn read(&self) -> Result<Identity, Refusal> {
        let certificates = |path: &Path| {
            let list = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
            list.map_err(|cause| unreadable(path, &cause))
        };
        let key = PrivateKeyDer::from_pem_file(&self.key).map_err(|cause| unreadable(&self.key, &cause))?;
        let mut authority = RootCertStore::empty();
        for certificate in certificates(&self.authority)? {
            authority.add(certificate).map_err(|cause| invalid_file(&self.authority, &cause))?;
        }
        let provider = Arc::new(aws_lc_rs::default_provider());
        Ok(Identity { chain: certificates(&self.certificate)?, key, authority, provider })
    }

    /// What the node presents, and whom it lets in.
    pub(super) fn server(&self, protocols: &[&[u8]]) -> Result<ServerConfig, Refusal> {
        let Identity { chain, key, authority, provider } = self.read()?;
        let clients = WebPkiClientVerifier::builder_with_provider(authority.into(), Arc::clone(&provider));
        let clients = clients.build().map_err(|cause| invalid_file(&self.authority, &cause))?;
        let config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|cause| invalid_file(&self.certificate, &cause))?;
        let config = config.with_client_cert_verifier(clients).with_single_cert(chain, key);
        let mut config = config.map_err(|cause| invalid_file(&self.certificate, &cause))?;
        config.alpn_protocols = protocols.iter().map(|one| one.to_vec()).collect();
        // Who resumes a session shows no certificate again, and would be let in when it has long ended.
        (config.send_tls13_tickets, config.session_storage) = (0, Arc::new(NoServerSessionStorage {}));
        Ok(config)
    }
}

fn unreadable(path: &Path, cause: &pem::Error) -> Refusal {
    Refusal::new(Code::ConfigField, format!("{}: no PEM to use: {cause}", path.display()))
}

pub(crate) fn invalid_file(path: &Path, cause: &dyn std::fmt::Display) -> Refusal {
    Refusal::new(Code::ConfigField, format!("{}: {cause}", path.display()))
}

/// A certificate as a person looks at it. Nothing of it is verified.
pub(crate) struct Certificate {
    /// Host names and addresses.
    pub(crate) names: Vec<String>,
    /// When it ends, in ms since 1970.
    pub(crate) expires_ms: u64,
}

impl Certificate {
    /// Reads the first of a chain, which is its holder's own.
    fn read(chain: &[CertificateDer<'_>]) -> Result<Self, String> {
        let der = chain.first().ok_or("it holds no certificate")?;
        let (_, certificate) = parse_x509_certificate(der).map_err(|cause| cause.to_string())?;
        let names = certificate.subject_alternative_name().map_err(|cause| cause.to_string())?;
        let names = names.iter().flat_map(|names| &names.value.general_names).filter_map(host).collect();
        let end_s = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or_default();
        Ok(Self { names, expires_ms: end_s.saturating_mul(1000) })
    }
}

fn host(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => {
            let four = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            four.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok().map(|ip| ip.to_string())
        }
        _ => None,
    }
}
