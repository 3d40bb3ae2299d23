//! The two things that a source asks of the nodes: the conditions for its next batch, and the
//! results of its events.

use std::rc::Rc;
use std::sync::Arc;

use cybermesh_producer::UnsignedEvent;
use cybermesh_producer::submitter::{Assessment, SubmitResult, Submitter};
use cybermesh_proto::{Kid, Refusal};
use cybermesh_service::Failure;
use futures::future::{BoxFuture, LocalBoxFuture};

use crate::encryption::{BatchKeys, Encryptor};

type Check = Box<dyn Fn(&UnsignedEvent) -> Result<(), Refusal>>;
type ReadFinding = Box<dyn Fn(&UnsignedEvent) -> Option<Assessment>>;

/// The proven facts by which a batch gets its numbers. The default serves a batch without events.
pub struct Conditions {
    /// The highest number that the chain has seen in the stream.
    pub highest_seq: u64,
    /// The keys of the reader and of the persons.
    pub keys: BatchKeys,
    /// Refuses an event that the nodes would refuse.
    pub check: Check,
    /// Returns what the policies make of an event, if it is a finding.
    pub finding: ReadFinding,
    /// Whether a quota has just refused events of the stream.
    pub is_over_quota: bool,
    /// A word that changes with `check` and with the reader's keys.
    pub fingerprint: String,
}

impl Default for Conditions {
    fn default() -> Self {
        Self {
            highest_seq: 0,
            keys: BatchKeys::default(),
            check: Box::new(|_| Ok(())),
            finding: Box::new(|_| None),
            is_over_quota: false,
            fingerprint: String::new(),
        }
    }
}

/// One stream on the chain. Each call waits without end for the nodes.
pub trait ChainStream: Send {
    /// Returns the ID of the signing key.
    fn producer(&self) -> Kid;

    /// Returns the highest used number, or 0 for a new stream.
    fn highest_seq(&self) -> LocalBoxFuture<'_, u64>;

    /// Returns the conditions for a batch with these persons. The call also waits for missing keys.
    fn conditions(&self, names: Vec<String>) -> LocalBoxFuture<'_, Conditions>;

    /// Signs and sends events until each has a proven result.
    fn settle(
        &self,
        events: Vec<UnsignedEvent>,
    ) -> BoxFuture<'static, Result<Vec<SubmitResult>, Failure>>;
}

/// The chain as the configured nodes prove it.
pub(crate) struct Nodes {
    submitter: Submitter,
    encryptor: Encryptor,
}

impl Nodes {
    pub(crate) fn of_stream(encryptor: Encryptor, stream: u32) -> Box<dyn ChainStream> {
        let submitter = Submitter::new(Arc::clone(&encryptor.signer), &encryptor.source, stream);
        Box::new(Self {
            submitter,
            encryptor,
        })
    }
}

impl ChainStream for Nodes {
    fn producer(&self) -> Kid {
        self.submitter.kid()
    }

    fn highest_seq(&self) -> LocalBoxFuture<'_, u64> {
        Box::pin(async move { self.submitter.state().await.stream.top })
    }

    fn conditions(&self, names: Vec<String>) -> LocalBoxFuture<'_, Conditions> {
        let Self {
            submitter,
            encryptor,
        } = self;
        Box::pin(async move {
            let mut state = submitter.state().await;
            let keys = encryptor.wait(&mut state, names, submitter).await;
            let state = Rc::new(state);
            let shared = Rc::clone(&state);
            Conditions {
                highest_seq: state.stream.top,
                fingerprint: state.fingerprint() + &keys.fingerprint(),
                keys,
                check: Box::new(move |event| state.check(event)),
                finding: Box::new(move |event| shared.finding(event)),
                is_over_quota: submitter.is_over_quota(),
            }
        })
    }

    fn settle(
        &self,
        events: Vec<UnsignedEvent>,
    ) -> BoxFuture<'static, Result<Vec<SubmitResult>, Failure>> {
        let submitter = self.submitter.clone();
        Box::pin(async move { submitter.settle(&events).await })
    }
}
