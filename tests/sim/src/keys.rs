//! Signatures that cost next to nothing, and the seam for [real ones](crate::keys::real).
//!
//! A signature is `mark(secret ‖ salt ‖ message) ‖ salt`, 32 bytes each.
//!
//! **Promises**: whoever does not hold a [`Signer`] makes no signature that holds, because the only code that a lying
//! node runs is given its own signer and nothing else. Every signature covers all bytes of its message.
//!
//! **Is no cryptography**: the public key is the secret, so that the check can make the signature again.

pub mod real;

use std::fmt;
use std::rc::Rc;

use cybermesh_fixtures::fake;
use cybermesh_fixtures::rng::Rng;
use cybermesh_proto::agree::Validator;
use cybermesh_proto::keys::{Algorithm, MlDsa, Scheme, SignatureCheck, ValidatorSignature, Zip215Item};
use sha2::{Digest as _, Sha256};

use self::real::RealKeys;
use crate::fingerprint::fingerprint;

/// Signs with the key of one validator.
pub trait Signer {
    /// The signature over these bytes. Another salt gives other signature bytes, as hedged signatures have them.
    fn sign(&self, message: &[u8], salt: u64) -> ValidatorSignature;
}

/// One key of a producer or an administrator: its algorithm, its public side, and what signs with it.
pub struct KeyPair {
    /// The algorithm.
    pub algorithm: Algorithm,
    /// The public key.
    pub public: Vec<u8>,
    /// What signs with it.
    pub sign: Sign,
}

/// Gives the signature over a message.
pub type Sign = Box<dyn Fn(&[u8]) -> Vec<u8>>;

/// How everybody gets keys, signs and is checked.
pub trait SignScheme: fmt::Debug {
    /// What the genesis says of it.
    fn scheme(&self) -> Scheme;

    /// A validator of this name with its signer.
    fn validator(&self, name: &str) -> (Validator, Rc<dyn Signer>);

    /// A key of somebody who is no validator: Ed25519 or ML-DSA-65.
    fn pair(&self, name: &str, algorithm: Algorithm) -> KeyPair;

    /// The check of its signatures.
    fn check(&self) -> &dyn SignatureCheck;
}

/// Which keys a run has.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Keys {
    /// Those of the keyed hash.
    #[default]
    Hashed,
    /// Ed25519 and ML-DSA-65.
    Real,
}

impl Keys {
    /// The scheme of these keys.
    #[must_use]
    pub fn scheme(self) -> Rc<dyn SignScheme> {
        match self {
            Self::Hashed => Rc::new(KeyedHash),
            Self::Real => Rc::new(RealKeys),
        }
    }
}

/// The scheme of a keyed hash.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyedHash;

struct KeyedSigner([u8; 32]);

impl Signer for KeyedSigner {
    fn sign(&self, message: &[u8], salt: u64) -> ValidatorSignature {
        let mut bytes = vec![0; 64];
        bytes[32..40].copy_from_slice(&salt.to_le_bytes());
        let hash = keyed(&self.0, &bytes[32..], message);
        bytes[..32].copy_from_slice(&hash);
        ValidatorSignature::new(bytes).expect("64 bytes fit")
    }
}

impl SignScheme for KeyedHash {
    fn scheme(&self) -> Scheme {
        Scheme::Ed25519
    }

    fn validator(&self, name: &str) -> (Validator, Rc<dyn Signer>) {
        let entry = fake::validator(name);
        let secret = entry.ed25519.0;
        (entry, Rc::new(KeyedSigner(secret)))
    }

    fn pair(&self, name: &str, algorithm: Algorithm) -> KeyPair {
        let secret: [u8; 32] = Sha256::digest(format!("simulated {name}, {}", algorithm.name())).into();
        let mut public = secret.to_vec();
        // Longer keys are filled with bytes that pass for one.
        let mut filler = vec![0; algorithm.key_bytes() - secret.len()];
        Rng::chacha(u64::from_le_bytes(secret[..8].try_into().expect("8 bytes"))).fill(&mut filler);
        public.extend(filler);
        let sign = move |message: &[u8]| {
            let mut signature = keyed(&secret, &[0; 32], message).to_vec();
            signature.resize(algorithm.signature_bytes(), 0);
            signature
        };
        KeyPair { algorithm, public, sign: Box::new(sign) }
    }

    fn check(&self) -> &dyn SignatureCheck {
        self
    }
}

impl SignatureCheck for KeyedHash {
    fn ed25519_zip215(&self, item: Zip215Item<'_>) -> bool {
        self.ed25519_strict(item.key, item.message, item.signature)
    }

    fn ed25519_strict(&self, key: &[u8; 32], message: &[u8], signature: &[u8; 64]) -> bool {
        let (hash, salt) = signature.split_at(32);
        hash == keyed(key, salt, message)
    }

    fn ml_dsa(&self, _: MlDsa, key: &[u8], message: &[u8], signature: &[u8]) -> bool {
        let (Some(secret), Some((hash, rest))) = (key.first_chunk(), signature.split_first_chunk::<32>())
        else {
            return false;
        };
        *hash == keyed(secret, &[0; 32], message) && rest.iter().all(|byte| *byte == 0)
    }

    fn ed25519_key_is_valid(&self, _: &[u8; 32]) -> bool {
        true
    }
}

fn keyed(secret: &[u8; 32], salt: &[u8], message: &[u8]) -> [u8; 32] {
    let number = [secret, salt, message].into_iter().fold(0, fingerprint);
    let mut hash = [0; 32];
    hash[..8].copy_from_slice(&number.to_le_bytes());
    hash
}
