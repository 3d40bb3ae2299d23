//! Turns the errors of other systems into text for logs and dead letters.

use std::error::Error;

/// Formats an error with its causes, because a client's own text often names only the failed step.
pub(crate) fn with_causes(error: &dyn Error) -> String {
    match error.source() {
        Some(cause) => format!("{error}: {}", with_causes(cause)),
        None => error.to_string(),
    }
}
