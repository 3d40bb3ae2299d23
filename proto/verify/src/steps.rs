//! The steps in which a receipt is verified.

use cybermesh_proto::{Code, numbered};

numbered! {
    /// One step of the verification of a receipt.
    Step {
        /// The epoch memory belongs to the trusted chain.
        MemoryChain = 1 "chain of the epoch memory",
        /// The receipt has the canonical encoding and a valid shape.
        Encoding = 2 "encoding",
        /// The head of the genesis has the trusted hash.
        Genesis = 3 "genesis",
        /// The leaf is in the decision's block.
        Leaf = 4 "leaf in the block",
        /// The decision names the chain, and is the top or in the top's history.
        History = 5 "decision in the history",
        /// The epoch changes agree with the memory.
        RememberedEnds = 6 "remembered epoch ends",
        /// The epoch changes lead from the genesis to the newest committee.
        EpochChanges = 7 "epoch changes",
        /// Both decisions are within their epochs.
        Heights = 8 "heights within their epochs",
        /// The certificate certifies the top.
        Certificate = 9 "certificate",
        /// Both decisions agree with the epoch ends that they prove.
        ProvenEnds = 10 "proven epoch ends",
        /// The producer's signatures are valid, if the caller gave the producer's keys.
        Producer = 11 "producer's signatures",
        /// The known ends become the new memory.
        NewMemory = 12 "new epoch memory",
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
