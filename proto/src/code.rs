//! Stable codes for outcomes and refusals, generated from `codes.toml`. Each code has a number and a dotted
//! name.
//!
//! Outcomes, dead letters, audit leaves, API errors and metrics use the same names. A number is never reused.

use core::fmt;

/// The effect of a code on the transaction that receives it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Class {
    /// An outcome that consumes the event's sequence number, or finds the number already consumed.
    Final,
    /// The outcome of one copy, caused by the batch's author. Another copy of the event can still be decided.
    Author,
    /// A rejection at admission. The event never enters a block.
    NotInBlock,
    /// The refusal of a message, certificate, receipt, key or file.
    Refusal,
}

impl Class {
    /// Returns the name of the class in documents.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Final => "final",
            Self::Author => "author",
            Self::NotInBlock => "not-in-block",
            Self::Refusal => "refusal",
        }
    }
}

include!(concat!(env!("OUT_DIR"), "/codes.rs"));

impl Code {
    /// Returns whether the chain has accepted an event, at once or in a redrive.
    #[must_use]
    pub const fn is_applied(self) -> bool {
        matches!(
            self,
            Self::EventApplied | Self::EventAppliedLate | Self::VerdictRecorded | Self::RedriveApplied
        )
    }
}

impl fmt::Display for Code {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}
