//! The failures of expressions and transforms.

use serde_json::Value;
use thiserror::Error;

/// A mistake in an expression or a transform, or its failure on one record.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum MappingError {
    /// The text is refused before any record is read.
    #[error("invalid expression `{expression}`: {reason}")]
    Invalid {
        /// The text.
        expression: String,
        /// The mistake and its remedy.
        reason: String,
    },
    /// The expression fails on a record.
    #[error("the expression `{expression}` failed: {reason}")]
    Failed {
        /// The text.
        expression: String,
        /// The cause. It quotes nothing from the record.
        reason: String,
    },
    /// A transform is invalid or absent.
    #[error("cannot transform {event_type} from version {from}: {reason}")]
    Transform {
        /// The type of the event.
        event_type: String,
        /// The schema version.
        from: u32,
        /// The cause and its remedy.
        reason: String,
    },
}

/// The reason why a part of an expression has no value.
pub(crate) enum Fault {
    /// A key or an index is absent, or its value is `null`.
    Missing,
    Failed(String),
}

impl Fault {
    /// Refuses a value of the wrong type.
    pub(crate) fn expected(wanted: &str, found: &Value) -> Self {
        let found = match found {
            Value::Null => return Self::Missing,
            Value::Bool(_) => "a bool",
            Value::Number(_) => "a number",
            Value::String(_) => "a string",
            Value::Array(_) => "a list",
            Value::Object(_) => "a map",
        };
        Self::Failed(format!("expected {wanted}, but found {found}"))
    }
}

/// Turns a missing value into `None`.
pub(crate) fn present<T>(result: Result<T, Fault>) -> Result<Option<T>, Fault> {
    match result {
        Err(Fault::Missing) => Ok(None),
        result => result.map(Some),
    }
}
