//! The genesis of a chain. The genesis hash is the only root of trust.

mod content;
mod registry;
mod rules;
mod trusted;

pub use content::{AdministratorSet, Bus, Genesis, Limits, Protected, TopicPartitions};
pub use registry::{Reach, RegisteredKey, Role, STANDING_MAX};
pub use trusted::TrustedGenesis;
