//! The steps in which a receipt is verified, numbered as in `docs/reference/wire.md`.

use cybermesh_proto::Code;

/// One step of the verification of a receipt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Step {
    /// The epoch memory belongs to the trusted chain.
    MemoryChain = 1,
    /// The receipt has the canonical encoding and a valid shape.
    Encoding,
    /// The genesis has the trusted hash.
    Genesis,
    /// The outcome is a known code.
    Outcome,
    /// The leaf is in the decision's block.
    Leaf,
    /// The decision names the chain, and is the top or in the top's history.
    History,
    /// The epoch changes agree with the memory.
    RememberedEnds,
    /// The epoch changes lead from the genesis to the newest committee.
    EpochChanges,
    /// Both decisions are within their epochs.
    Heights,
    /// The certificate certifies the top.
    Certificate,
    /// Both decisions agree with the epoch ends that they prove.
    ProvenEnds,
    /// The item can be decoded.
    Item,
    /// The producer's signatures are valid, if the caller gave the producer's keys.
    Producer,
    /// The known ends become the new memory.
    NewMemory,
}

/// The result of one step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StepState {
    /// The check succeeded.
    Passed,
    /// The check refused the receipt with this code.
    Failed(Code),
    /// An earlier step refused the receipt.
    NotReached,
}

/// The results of all steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Steps {
    /// The step that refused the receipt, and its code.
    pub failure: Option<(Step, Code)>,
}

impl Step {
    /// All steps, in order.
    pub const ALL: [Self; 14] = [
        Self::MemoryChain,
        Self::Encoding,
        Self::Genesis,
        Self::Outcome,
        Self::Leaf,
        Self::History,
        Self::RememberedEnds,
        Self::EpochChanges,
        Self::Heights,
        Self::Certificate,
        Self::ProvenEnds,
        Self::Item,
        Self::Producer,
        Self::NewMemory,
    ];

    /// Returns the number of the step, from 1.
    #[must_use]
    pub const fn number(self) -> u8 {
        self as u8
    }

    /// Returns the name of the step for people.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::MemoryChain => "chain of the epoch memory",
            Self::Encoding => "encoding",
            Self::Genesis => "genesis",
            Self::Outcome => "outcome",
            Self::Leaf => "leaf in the block",
            Self::History => "decision in the history",
            Self::RememberedEnds => "remembered epoch ends",
            Self::EpochChanges => "epoch changes",
            Self::Heights => "heights within their epochs",
            Self::Certificate => "certificate",
            Self::ProvenEnds => "proven epoch ends",
            Self::Item => "item",
            Self::Producer => "producer's signatures",
            Self::NewMemory => "new epoch memory",
        }
    }
}

impl Steps {
    /// Returns the result of a step.
    #[must_use]
    pub fn state(&self, step: Step) -> StepState {
        match self.failure {
            Some((failed, code)) if step == failed => StepState::Failed(code),
            Some((failed, _)) if step > failed => StepState::NotReached,
            _ => StepState::Passed,
        }
    }
}
