//! The configuration of a node: every key has a type, a default and one meaning.
//!
//! **Layers**, each stronger than the next: flags (`--set network.listen=…`), variables of the environment
//! (`CYBERMESH_NETWORK__LISTEN`), `config.toml`, defaults. [`Config::origin`] says which one gave a value.
//!
//! **Refuses**: a key that is not known, with the nearest one that is; a value that is not of its form; anything that
//! is no whole TOML. A refusal names the key and never repeats the value.
//!
//! **Secrets** are not in the configuration: a key that ends in `_file` names the file that holds one.
//!
//! `docs/configuration.md` shows every key; a test holds it to [`Config::example`].

mod layers;
mod nearest;
mod renamed;
mod schema;
mod settings;
mod value;

pub use settings::{Admin, Api, Audit, Chain, Config, Core, KEYS, Kafka, Keys, Log, Network, Storage};
pub use value::{Bounded, Form, Hex32, Host, Key, Levels, LogFormat, Origin, Pairs, Peers, Setting};

pub(crate) use layers::file_text;
pub(crate) use nearest::nearest;
