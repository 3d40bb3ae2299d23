//! The authority of a cluster's API: whoever shows a certificate of it is let in, or is taken for a node.
//!
//! ```text
//!   ca.key      its private key, mode 0600, sealed if there is a passphrase; it belongs offline
//!   ca.crt      its certificate, which everybody may have
//! ```
//!
//! What it issues is a folder of its own, in which [`TlsSettings::in_directory`] finds certificate, key and authority. Those of nodes and
//! those of clients do not pass for each other. All are PEM files with ECDSA keys, which browsers and other tools take.

use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cybermesh_keys::{decrypt_block, encrypt_block};
use cybermesh_proto::{Code, Refusal};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData as _,
};
use rustls::pki_types::ServerName;
use x509_parser::pem::parse_x509_pem;
use zeroize::Zeroizing;

use super::layout::{self, Readers};
use super::make::in_new_folder;
use super::plan::KeyProtection;
use crate::api::TlsSettings;
use crate::setup::SetupError;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// 10 years: after them everybody needs a new certificate.
const AUTHORITY_DAYS: u32 = 3650;
/// 2 years: some systems refuse more than 825 days.
const ISSUED_DAYS: u32 = 730;
/// 64 KiB: a key of any algorithm, and a chain of certificates.
const PEM_BYTES_MAX: usize = 64 * 1024;

/// An authority that can issue certificates.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
    certificate: String,
}

impl Authority {
    /// Makes a new one; its certificate goes beside its key.
    pub(super) fn make(key_file: &Path, network: &str, seal: &KeyProtection) -> Result<Self, SetupError> {
        let key = KeyPair::generate().map_err(failed)?;
        let mut params = certificate_params(AUTHORITY_DAYS, &format!("{network} authority"), Vec::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let certificate = params.self_signed(&key).map_err(failed)?.pem();
        let private = match seal {
            KeyProtection::Unencrypted => key.serialize_pem(),
            KeyProtection::Passphrase { text, .. } => {
                encrypt_block(key.serialized_der(), text).map_err(|error| SetupError::key(key_file, error))?
            }
        };
        layout::write_new(key_file, Zeroizing::new(private).as_bytes(), Readers::Owner)?;
        layout::write_new(&key_file.with_extension("crt"), certificate.as_bytes(), Readers::All)?;
        Ok(Self { issuer: Issuer::new(params, key), certificate })
    }

    /// Opens one by its key. The passphrase is asked for only if there is a seal.
    pub fn open<E: From<SetupError>>(
        key_file: &Path,
        passphrase: impl FnOnce() -> Result<String, E>,
    ) -> Result<Self, E> {
        layout::check_private(key_file)?;
        let text = Zeroizing::new(read_text(key_file)?);
        let key = if text.contains("ENCRYPTED") {
            let opened =
                decrypt_block(&text, &passphrase()?).map_err(|error| SetupError::key(key_file, error))?;
            KeyPair::try_from(opened.as_slice())
        } else {
            KeyPair::from_pem(&text)
        };
        let malformed = |_| {
            let refusal = Refusal::new(Code::KeyFileFormat, "it is no private key of an authority");
            SetupError::key(key_file, refusal.into())
        };
        Ok(Self::of(key.map_err(malformed)?, &key_file.with_extension("crt"))?)
    }

    fn of(key: KeyPair, certificate_file: &Path) -> Result<Self, SetupError> {
        let certificate = read_text(certificate_file)?;
        let (_, pem) = parse_x509_pem(certificate.as_bytes()).map_err(failed)?;
        let same_key = pem.parse_x509().map_err(failed)?.public_key().raw == key.subject_public_key_info();
        if !same_key {
            let what = format!("{} is the certificate of another key", certificate_file.display());
            return Err(SetupError::new(Code::ConfigHome, what, "both files of an authority go together"));
        }
        Ok(Self { issuer: Issuer::from_ca_cert_pem(&certificate, key).map_err(failed)?, certificate })
    }

    /// Makes a folder with a certificate: for a node that clients reach at these hosts; without hosts, for a client.
    pub fn issue(&self, folder: &Path, name: &str, hosts: &[String]) -> Result<(), SetupError> {
        let key = KeyPair::generate().map_err(failed)?;
        let mut params = certificate_params(ISSUED_DAYS, name, hosts.to_vec())?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        let (client, node) = (ExtendedKeyUsagePurpose::ClientAuth, ExtendedKeyUsagePurpose::ServerAuth);
        params.extended_key_usages = vec![if hosts.is_empty() { client } else { node }];
        let certificate = params.signed_by(&key, &self.issuer).map_err(failed)?.pem();
        let files = TlsSettings::in_directory(folder);
        in_new_folder(folder, || {
            layout::write_new(&files.key, Zeroizing::new(key.serialize_pem()).as_bytes(), Readers::Owner)?;
            layout::write_new(&files.certificate, certificate.as_bytes(), Readers::All)?;
            layout::write_new(&files.authority, self.certificate.as_bytes(), Readers::All)
        })
    }
}

/// A certificate from yesterday on, for clocks that are behind.
fn certificate_params(days: u32, name: &str, hosts: Vec<String>) -> Result<CertificateParams, SetupError> {
    if let Some(wrong) = hosts.iter().find(|host| ServerName::try_from(host.as_str()).is_err()) {
        let note = "a host is a name or an IP address, without a port";
        return Err(SetupError::new(Code::ConfigField, format!("{wrong} is no host"), note));
    }
    let mut params = CertificateParams::new(hosts).map_err(failed)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let today = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let start = rcgen::date_time_ymd(1970, 1, 1) + today.saturating_sub(DAY);
    params.not_before = start;
    params.not_after = start + DAY * days;
    Ok(params)
}

fn read_text(file: &Path) -> Result<String, SetupError> {
    let text = String::from_utf8(layout::read(file, PEM_BYTES_MAX)?);
    text.map_err(|_| {
        SetupError::new(Code::ConfigHome, format!("{} is no PEM", file.display()), "it is no text")
    })
}

fn failed(cause: impl std::fmt::Display) -> SetupError {
    SetupError::new(Code::ConfigHome, "no certificate can be made", cause.to_string())
}
