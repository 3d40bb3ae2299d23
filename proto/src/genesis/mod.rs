//! The genesis of a chain. The genesis hash is the only root of trust.

mod content;
mod head;
mod registry;
mod rules;
mod topics;
mod trusted;

pub use content::{AdministratorSet, Genesis, Limits, Protected};
pub use head::GenesisHead;
pub use registry::{Groups, Reach, RegisteredKey, Role, STANDING_MAX};
pub use topics::{COMMITS, EPOCHS, TOPICS, TopicPartitions};
pub use trusted::TrustedGenesis;
