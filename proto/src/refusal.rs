//! The error type for invalid external input.

use std::borrow::Cow;

use crate::Code;

/// The rejection of external input, with a stable code and a human-readable note. A refusal never signals an
/// internal error.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{code}: {note}")]
pub struct Refusal {
    /// The stable code, as defined in `codes.toml`.
    pub code: Code,
    /// The details. The text is not stable, so programs must not match on it.
    pub note: Cow<'static, str>,
    /// The time after which the same input may succeed, if the refusing side knows that time.
    pub retry_after_ms: Option<u64>,
}

impl Refusal {
    /// A refusal with its note.
    pub fn new(code: Code, note: impl Into<Cow<'static, str>>) -> Self {
        Self { code, note: note.into(), retry_after_ms: None }
    }
}

/// Returns a refusal if the condition is false.
pub(crate) fn ensure(
    condition: bool,
    code: Code,
    note: impl FnOnce() -> Cow<'static, str>,
) -> Result<(), Refusal> {
    if condition { Ok(()) } else { Err(Refusal::new(code, note())) }
}
