//! Computes the identity of a batch item, and finds its event.
//!
//! The computation needs the decoder of every item kind, while evidence and redrives in turn refer to batches
//! and items. This module therefore sits above all of them.

use crate::consensus::{Evidence, Item, LogReport};
use crate::domain::Domain;
use crate::event::{Bundle, SignedEvent};
use crate::hash::tagged;
use crate::message::{SignedGovernance, SignedRedrive};
use crate::wire::{decode_canonical, encode_canonical};
use crate::{ItemId, Refusal};

impl Item {
    /// Decodes the item and returns its identity, a hash that covers the content but not the signatures.
    pub fn identity(&self) -> Result<ItemId, Refusal> {
        let Self::Event(bytes) = self else { return self.transaction_id() };
        bytes.bundle().map(Bundle::id).or_else(|refusal| self.transaction_id().map_err(|_| refusal))
    }

    /// Returns the identity of the transaction in a leaf. A bundle of several events is refused.
    pub fn transaction_id(&self) -> Result<ItemId, Refusal> {
        let bytes = self.bytes();
        Ok(match self {
            Self::Event(bytes) => SignedEvent::decode_in_leaf(&bytes.share())?.id(),
            Self::Governance(_) => SignedGovernance::decode(bytes)?.id(),
            Self::Redrive(_) => SignedRedrive::decode(bytes)?.id(),
            Self::Evidence(_) => decode_canonical::<Evidence>(bytes)?.identity(),
            Self::Report(_) => {
                let report: LogReport = decode_canonical(bytes)?;
                ItemId(tagged(Domain::LOG_REPORT_ID, &encode_canonical(&(&report.statement, report.author))))
            }
        })
    }

    /// Decodes the event of a transaction. For a redrive, the result is the retried event with its migration.
    ///
    /// The result is `None` for a bundle of several events (see [`Self::bundle`]), and for an event whose payload is left
    /// out (see [`SignedEvent::decode_in_leaf`]). A node could otherwise pass an event off as empty.
    #[must_use]
    pub fn event(&self) -> Option<SignedEvent> {
        match self {
            Self::Event(bytes) => SignedEvent::decode(bytes.as_slice()).ok(),
            Self::Redrive(bytes) => Some(SignedRedrive::decode(bytes.as_slice()).ok()?.into_event()),
            Self::Governance(_) | Self::Evidence(_) | Self::Report(_) => None,
        }
    }
}
