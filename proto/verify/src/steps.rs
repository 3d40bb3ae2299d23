//! The steps in which a receipt is verified, numbered as in `docs/reference/wire.md`.

use cybermesh_proto::{Code, numbered};

numbered! {
    /// One step of the verification of a receipt.
    Step {
        /// The epoch memory belongs to the trusted chain.
        MemoryChain = 1 "chain of the epoch memory",
        /// The receipt has the canonical encoding and a valid shape.
        Encoding = 2 "encoding",
        /// The genesis has the trusted hash.
        Genesis = 3 "genesis",
        /// The outcome is a known code.
        Outcome = 4 "outcome",
        /// The leaf is in the decision's block.
        Leaf = 5 "leaf in the block",
        /// The decision names the chain, and is the top or in the top's history.
        History = 6 "decision in the history",
        /// The epoch changes agree with the memory.
        RememberedEnds = 7 "remembered epoch ends",
        /// The epoch changes lead from the genesis to the newest committee.
        EpochChanges = 8 "epoch changes",
        /// Both decisions are within their epochs.
        Heights = 9 "heights within their epochs",
        /// The certificate certifies the top.
        Certificate = 10 "certificate",
        /// Both decisions agree with the epoch ends that they prove.
        ProvenEnds = 11 "proven epoch ends",
        /// The item can be decoded.
        Item = 12 "item",
        /// The producer's signatures are valid, if the caller gave the producer's keys.
        Producer = 13 "producer's signatures",
        /// The known ends become the new memory.
        NewMemory = 14 "new epoch memory",
    }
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
    /// Returns the number of the step, from 1.
    #[must_use]
    pub const fn number(self) -> u8 {
        self as u8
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
