//! Signers, key files and fast signature verification.
//!
//! **Promises.** A private key leaves this crate only inside an encrypted file of mode 0600. The two
//! exceptions are a validator's network key, which libp2p needs ([`KeySet::network_seed`]), and foreign keys
//! that this crate only encrypts ([`decrypt_block`]). Seeds are zeroized on drop. [`Fast`] accepts exactly
//! the signatures that the pure-Rust verifier accepts, singly and in batches.
//!
//! **Refusals.** The crate refuses a key file that other users can access, a wrong passphrase, keys that do
//! not match the file's header, and scrypt parameters that are out of range.
//!
//! The crate uses aws-lc for ML-DSA, and the dalek libraries for Ed25519.

mod block;
mod fast;
mod hashing;
mod key_file;
mod key_set;
mod public_file;
mod seed;
mod signer;

pub use block::{decrypt_block, encrypt_block};
pub use fast::Fast;
pub use hashing::install_fast_hasher;
pub use key_file::{key_text, open_key_file, open_key_text, write_key_file};
pub use key_set::{KeyRole, KeySet, Use};
pub use public_file::{PublicKey, PublicKeys, public_from_json, read_public_file};
pub use seed::{KeyError, Seed};
pub use signer::{SignError, Signer, sign_statement, validator_signature};
