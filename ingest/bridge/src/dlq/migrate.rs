//! Computes the migrations of `dlq retry --migrate-to` with the `[[transform]]` tables of a file.

use std::path::Path;

use crate::dlq::redrive::{Candidate, RedriveResult};
use cybermesh_mapping::{MappingError, Transforms, Versioned};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::message::pb::control::v1::Migration;
use cybermesh_proto::message::pb::event::v1::Label;
use cybermesh_service::{Failure, files, toml_error};
use serde::Deserialize;
use serde_json::Value;

/// Maximum size of the file, as for the gateway's file.
const FILE_BYTES_MAX: usize = 1024 * 1024;

/// The reason why an event cannot be migrated.
#[derive(Debug, thiserror::Error)]
enum MigrationError {
    #[error("the payload is encrypted")]
    Encrypted,
    #[error(transparent)]
    Transform(#[from] MappingError),
}

/// The transforms of a file. The other keys are ignored, so that the gateway's file serves too.
#[derive(Deserialize)]
pub struct Migrator {
    transform: Transforms,
}

impl Migrator {
    /// Reads the transforms of a TOML file.
    pub fn read(file: &Path) -> Result<Self, Failure> {
        let text = String::from_utf8_lossy(&files::read(file, FILE_BYTES_MAX)?).into_owned();
        toml::from_str(&text).map_err(|error| {
            let what = format!(
                "{} has no valid transforms: {}",
                file.display(),
                toml_error(&text, &error)
            );
            Failure::usage(
                what,
                "docs/reference/expressions.md describes [[transform]]",
            )
        })
    }

    /// Gives each candidate its content in the version `to`, or the reason why it has none.
    pub fn apply(&self, candidates: &mut [Candidate], to: u32) {
        for Candidate {
            event,
            migration,
            outcome,
            ..
        } in candidates
        {
            match self.migration(event, to) {
                Ok(new) => *migration = new,
                Err(why) => {
                    *outcome = RedriveResult::Impossible(format!("cannot migrate the event: {why}"))
                }
            }
        }
    }

    /// Returns the content of an event in the version `to`, or `None` if the event has at least
    /// that version.
    fn migration(
        &self,
        signed: &SignedEvent,
        to: u32,
    ) -> Result<Option<Migration>, MigrationError> {
        let event = signed.event();
        if event.schema_version >= to {
            return Ok(None);
        }
        if event.encryption.is_some() {
            return Err(MigrationError::Encrypted);
        }

        let data: Value = serde_json::from_slice(&event.payload).unwrap_or_default();
        let labels = event
            .labels
            .iter()
            .map(|label| (label.name.clone(), label.value.clone()))
            .collect();
        let old = Versioned {
            version: event.schema_version,
            data: data.clone(),
            labels,
        };
        let new = self.transform.migrate(&event.r#type, old, to)?;

        let labels = new
            .labels
            .into_iter()
            .filter(|(_, value)| !value.is_empty());
        let labels = labels.map(|(name, value)| Label { name, value }).collect();
        // A transform of labels alone keeps the bytes, also those of a payload that is no JSON.
        let payload = if new.data == data {
            event.payload.to_vec()
        } else {
            new.data.to_string().into()
        };
        Ok(Some(Migration {
            schema_version: to,
            labels,
            payload,
        }))
    }
}
