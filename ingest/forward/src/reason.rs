//! Turns the errors of other systems into text for logs and dead letters.

use std::error::Error;
use std::fmt::Display;

/// The limit on a text from another system, in characters.
const REASON_CHARS_MAX: usize = 500;

/// Returns the start of a text, without control characters.
pub(crate) fn shortened(text: &impl Display) -> String {
    text.to_string().chars().filter(|character| !character.is_control()).take(REASON_CHARS_MAX).collect()
}

/// Formats an error with its causes, because a client's own text often names only the failed step.
pub(crate) fn with_causes(error: &dyn Error) -> String {
    match error.source() {
        Some(cause) => format!("{error}: {}", with_causes(cause)),
        None => error.to_string(),
    }
}
