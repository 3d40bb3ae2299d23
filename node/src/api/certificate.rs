//! What a certificate says of itself: whom it is for, and until when.

use std::net::IpAddr;

use rustls::pki_types::CertificateDer;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

/// A certificate as a person looks at it. Nothing of it is verified.
pub(crate) struct Certificate {
    /// Host names and addresses.
    pub(crate) names: Vec<String>,
    /// When it ends, in ms since 1970.
    pub(crate) expires_ms: u64,
}

impl Certificate {
    /// Reads the first of a chain, which is its holder's own.
    pub(super) fn read(chain: &[CertificateDer<'_>]) -> Result<Self, String> {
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
