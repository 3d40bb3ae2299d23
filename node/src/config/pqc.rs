//! The values of the section `[pqc]`, and the TLS key exchange groups that they select.

use cybermesh_proto::keys::Scheme;
use rustls::crypto::SupportedKxGroup;
use rustls::crypto::aws_lc_rs::kx_group::{SECP256R1, SECP384R1, SECP384R1MLKEM1024, X25519, X25519MLKEM768};
use serde_json::{Value, json};

use super::value::Setting;

const CLASSICAL: [&dyn SupportedKxGroup; 3] = [SECP384R1, X25519, SECP256R1];

/// Whether the API offers a post-quantum key exchange.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PqcMode {
    /// The API offers only classical groups.
    Off,
    /// The API offers the hybrid group and the classical groups.
    #[default]
    On,
    /// The API offers only the hybrid group.
    Require,
}

/// The post-quantum half of the hybrid key exchange.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Kem {
    /// ML-KEM-768 with X25519.
    #[default]
    MlKem768,
    /// ML-KEM-1024 with P-384.
    MlKem1024,
}

/// The key exchange of a TLS server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeyExchange {
    /// Whether the hybrid group is offered or required.
    pub mode: PqcMode,
    /// The hybrid group.
    pub kem: Kem,
}

impl KeyExchange {
    /// Returns the groups that a server accepts.
    pub(crate) fn server_groups(self) -> Vec<&'static dyn SupportedKxGroup> {
        let hybrid = match self.kem {
            Kem::MlKem768 => X25519MLKEM768,
            Kem::MlKem1024 => SECP384R1MLKEM1024,
        };
        let hybrid = (self.mode != PqcMode::Off).then_some(hybrid);
        hybrid.into_iter().chain(CLASSICAL.into_iter().filter(|_| self.mode != PqcMode::Require)).collect()
    }

    /// Returns the groups that our clients offer. A server takes the first that it accepts, so the hybrid groups lead.
    pub(crate) fn client_groups() -> Vec<&'static dyn SupportedKxGroup> {
        [X25519MLKEM768, SECP384R1MLKEM1024].into_iter().chain(CLASSICAL).collect()
    }
}

impl Setting for PqcMode {
    fn form() -> String {
        "true, false or require".into()
    }

    fn parse(text: &str) -> Option<Self> {
        match text {
            "false" => Some(Self::Off),
            "true" => Some(Self::On),
            "require" => Some(Self::Require),
            _ => None,
        }
    }

    fn toml(text: &str) -> String {
        if text == "require" { String::toml(text) } else { bool::toml(text) }
    }

    fn schema() -> Value {
        json!({ "enum": [true, false, "require"] })
    }
}

impl Setting for Kem {
    fn form() -> String {
        "ML-KEM-768 or ML-KEM-1024".into()
    }

    fn parse(text: &str) -> Option<Self> {
        match text {
            "ML-KEM-768" => Some(Self::MlKem768),
            "ML-KEM-1024" => Some(Self::MlKem1024),
            _ => None,
        }
    }
}

/// Returns the value of `pqc.signature_algorithm` that describes a genesis.
pub(crate) const fn signature_algorithm(scheme: Scheme) -> &'static str {
    match scheme {
        Scheme::Ed25519 => "Ed25519",
        Scheme::Hybrid => "ML-DSA-65",
    }
}
