//! How urgent an item is.

use cybermesh_proto::agree::ItemKind;

/// The lanes of the pool. Events and redrives share their batches by weight; duties have batches of their own, so that they
/// can be ordered when events may not.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Lane {
    /// Governance, evidence and reports.
    System,
    /// Severity 5 (critical) and 6 (fatal).
    Critical,
    /// Severity 4, and redrives.
    High,
    /// Severity 3, unknown and other.
    Normal,
    /// Severity 1 and 2.
    Low,
}

impl Lane {
    /// All of them.
    pub const ALL: [Self; 5] = [Self::System, Self::Critical, Self::High, Self::Normal, Self::Low];

    /// The word used in metrics and documents.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::System => "duty",
            Self::Critical => "critical",
            Self::High => "high",
            Self::Normal => "normal",
            Self::Low => "low",
        }
    }

    /// The lane of an item, by its kind and, for an event, by its OCSF severity.
    pub(crate) const fn of(kind: ItemKind, severity: u32) -> Self {
        match (kind, severity) {
            (ItemKind::Governance | ItemKind::Evidence | ItemKind::Report, _) => Self::System,
            (ItemKind::Redrive, _) | (ItemKind::Event, 4) => Self::High,
            (ItemKind::Event, 5 | 6) => Self::Critical,
            (ItemKind::Event, 1 | 2) => Self::Low,
            (ItemKind::Event, _) => Self::Normal,
        }
    }

    /// Its part of a batch while all lanes wait: 8 to 4 to 2 to 1. The lowest gets a fifteenth, so that nothing starves.
    pub(crate) const fn weight(self) -> u32 {
        match self {
            Self::System | Self::Critical => 8,
            Self::High => 4,
            Self::Normal => 2,
            Self::Low => 1,
        }
    }

    /// How many eighths of the pool this lane and the less urgent ones may fill together: what is urgent finds room.
    pub(crate) const fn eighths(self) -> u64 {
        match self {
            Self::System | Self::Critical => 8,
            Self::High => 7,
            Self::Normal => 6,
            Self::Low => 4,
        }
    }
}
