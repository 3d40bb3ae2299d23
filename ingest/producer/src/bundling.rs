//! Divides the events of a stream into bundles, and signs them. Every producer in `cybermesh` uses
//! these rules.
//!
//! A bundle has consecutive numbers, at most 256 events and at most 128 KiB. An event keeps its id
//! and its nonce in every bundle, so a producer may divide the same events differently after a
//! crash.

use cybermesh_keys::{KeySet, SignError, Signer as _};
use cybermesh_proto::event::{BundleDraft, event_id};
use cybermesh_proto::limits::{
    BUNDLE_BYTES_SAFE, BUNDLE_EVENTS_MAX, NONCE_BYTES, SIGNED_EVENT_OVERHEAD_MAX,
};
use cybermesh_proto::message::signature_list;

use crate::numbering::{BundlePosition, UnsignedEvent};

/// A bundle adds a nonce and 4 bytes of framing to each event.
const EVENT_OVERHEAD_BYTES: usize = NONCE_BYTES + 4;

/// The size at which a producer closes its bundles. The first event of a bundle always fits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BundleSize {
    events: usize,
    /// The bytes without the signatures.
    bytes: usize,
}

impl BundleSize {
    /// The largest size that every chain accepts.
    pub const MAX: Self = Self {
        events: BUNDLE_EVENTS_MAX,
        bytes: BUNDLE_BYTES_SAFE - SIGNED_EVENT_OVERHEAD_MAX,
    };

    /// Lowers the number of events and the bytes to the given values.
    #[must_use]
    pub fn at_most(self, events: Option<u64>, bytes: Option<u64>) -> Self {
        Self {
            events: lower(self.events, events),
            bytes: lower(self.bytes, bytes),
        }
    }

    /// Returns whether events with these bytes leave no room for another one.
    pub(crate) const fn is_filled_by(self, events: usize, bytes: usize) -> bool {
        events >= self.events
            || bytes.saturating_add(events.saturating_mul(EVENT_OVERHEAD_BYTES)) >= self.bytes
    }

    /// Returns how many of the first events share a bundle.
    pub fn first_bundle<'a>(self, events: impl IntoIterator<Item = &'a UnsignedEvent>) -> usize {
        let mut count = 0_usize;
        let mut bytes = 0_usize;
        let mut previous: Option<&UnsignedEvent> = None;
        for event in events {
            bytes = bytes
                .saturating_add(event.bytes.len())
                .saturating_add(EVENT_OVERHEAD_BYTES);
            let is_full = count >= self.events || bytes > self.bytes;

            // The first event always fits, so every event gets into some bundle.
            if let Some(previous) = previous
                && (is_full || !may_follow(previous, event))
            {
                break;
            }
            count = count.saturating_add(1);
            previous = Some(event);
        }
        count
    }

    /// Divides events into bundles, and returns each bundle signed and encoded, with its number of
    /// events.
    pub fn sign(
        self,
        keys: &KeySet,
        events: Vec<UnsignedEvent>,
    ) -> Result<Vec<(Vec<u8>, usize)>, SignError> {
        let mut bundles = Vec::new();
        let mut events = events.into_iter();
        while !events.as_slice().is_empty() {
            let count = self.first_bundle(events.as_slice());
            let bundle = sign_bundle(keys, events.by_ref().take(count).map(|event| event.bytes))?;
            bundles.push((bundle, count));
        }
        Ok(bundles)
    }
}

/// Returns the lower of a limit and an optional second limit.
fn lower(limit: usize, other: Option<u64>) -> usize {
    match other {
        Some(other) => limit.min(usize::try_from(other).unwrap_or(usize::MAX)),
        None => limit,
    }
}

/// Returns whether `event` may come right after `previous` in one bundle.
fn may_follow(previous: &UnsignedEvent, event: &UnsignedEvent) -> bool {
    previous.position == BundlePosition::Any
        && event.position != BundlePosition::Alone
        && previous.seq.checked_add(1) == Some(event.seq)
}

/// Returns the draft of a bundle of encoded events, whose nonces derive from the secret keys.
pub fn draft_bundle(keys: &KeySet, events: impl IntoIterator<Item = Vec<u8>>) -> BundleDraft {
    BundleDraft::new(events.into_iter().map(|event| {
        let nonce = keys.nonce(event_id(&event));
        (event, nonce)
    }))
}

/// Signs encoded events with all keys, and returns their encoded bundle. The function checks
/// nothing.
pub fn sign_bundle(
    keys: &KeySet,
    events: impl IntoIterator<Item = Vec<u8>>,
) -> Result<Vec<u8>, SignError> {
    let draft = draft_bundle(keys, events);
    let signatures = keys.sign(&draft.signing_bytes())?;
    Ok(draft.assemble(signature_list(keys.key_list().kid(), signatures)))
}

#[cfg(test)]
pub(crate) mod tests {
    use cybermesh_keys::{Fast, KeyRole};
    use cybermesh_proto::event::{Bundle, Demand, Signer};
    use cybermesh_proto::hash::sha256;
    use cybermesh_proto::keys::Algorithm;
    use cybermesh_proto::message::pb::event::v1::Event;

    use super::*;

    pub(crate) fn keys(seed: u8) -> KeySet {
        KeySet::from_seeds(KeyRole::Producer, Algorithm::MlDsa44, |_| [seed; 32]).unwrap()
    }

    /// Returns one event for each severity, numbered from 1.
    pub(crate) fn events(
        keys: &KeySet,
        severities: &[u32],
        payload_bytes: usize,
    ) -> Vec<UnsignedEvent> {
        let payload = vec![7; payload_bytes];
        let template = Event {
            r#type: "Scan.Detect.v1".into(),
            schema_version: 1,
            network: "n".into(),
            tenant: "acme".into(),
            entity_kind: "host".into(),
            entity_value: "a".into(),
            content_type: "text/plain".into(),
            content_sha256: sha256(&[&payload]).as_bytes().to_vec(),
            payload: payload.clone().into(),
            ..Event::default()
        };
        let kid = keys.key_list().kid();

        let mut events = Vec::new();
        for (&severity_id, seq) in severities.iter().zip(1..) {
            events.push(
                UnsignedEvent::new(
                    Event {
                        severity_id,
                        ..template.clone()
                    },
                    kid,
                    0,
                    seq,
                )
                .unwrap(),
            );
        }
        events
    }

    /// Signs the events, checks each bundle as a node does, and returns the sizes of the bundles.
    pub(crate) fn sizes(size: BundleSize, keys: &KeySet, events: Vec<UnsignedEvent>) -> Vec<usize> {
        let mut ids = events
            .iter()
            .map(|event| event.id)
            .collect::<Vec<_>>()
            .into_iter();
        let mut sizes = Vec::new();
        for (bytes, count) in size.sign(keys, events).unwrap() {
            assert!(bytes.len() <= BUNDLE_BYTES_SAFE);
            let bundle = Bundle::decode(bytes).unwrap();
            assert!(
                bundle
                    .events()
                    .iter()
                    .map(|event| event.id())
                    .eq(ids.by_ref().take(count))
            );
            bundle
                .verify(
                    Signer {
                        key_list: keys.key_list(),
                        demand: Demand::AllKeys,
                    },
                    &Fast,
                )
                .unwrap();
            sizes.push(count);
        }
        sizes
    }

    const ORDINARY: u32 = 1;
    const CRITICAL: u32 = 5;

    /// Returns the sizes of the bundles of events with these severities.
    fn bundles(size: BundleSize, severities: &[u32], payload_bytes: usize) -> Vec<usize> {
        let keys = keys(1);
        sizes(size, &keys, events(&keys, severities, payload_bytes))
    }

    #[test]
    fn bundle_closes_at_256_events() {
        assert_eq!(bundles(BundleSize::MAX, &[ORDINARY; 300], 0), [256, 44]);
    }

    #[test]
    fn bundle_closes_at_its_bytes() {
        assert_eq!(bundles(BundleSize::MAX, &[ORDINARY; 7], 30_000), [3, 3, 1]);
    }

    #[test]
    fn lower_limit_closes_a_bundle_earlier() {
        let two_events = BundleSize::MAX.at_most(Some(2), None);
        assert_eq!(bundles(two_events, &[ORDINARY; 3], 0), [2, 1]);
    }

    #[test]
    fn first_event_fits_whatever_the_limit() {
        let no_room = BundleSize::MAX.at_most(Some(0), Some(1));
        assert_eq!(bundles(no_room, &[ORDINARY; 2], 0), [1, 1]);
    }

    #[test]
    fn critical_events_share_the_bundle_of_their_neighbours() {
        let severities = [vec![ORDINARY; 20], vec![CRITICAL, ORDINARY, CRITICAL]].concat();
        assert_eq!(bundles(BundleSize::MAX, &severities, 0), [23]);
    }

    #[test]
    fn gap_in_the_numbers_closes_a_bundle() {
        let keys = keys(1);
        let mut with_gap = events(&keys, &[ORDINARY; 5], 0);
        with_gap.retain(|event| event.seq != 4);
        assert_eq!(sizes(BundleSize::MAX, &keys, with_gap), [3, 1]);
    }

    /// Returns the nonce of the last event, with which an unsigned bundle ends.
    fn last_nonce(keys: &KeySet, events: &[UnsignedEvent]) -> [u8; NONCE_BYTES] {
        let bytes =
            draft_bundle(keys, events.iter().map(|event| event.bytes.clone())).assemble(Vec::new());
        *bytes.last_chunk().unwrap()
    }

    #[test]
    fn nonce_depends_on_the_secret_and_the_event_but_not_on_the_bundle() {
        let signer = keys(1);
        let pair = events(&signer, &[ORDINARY; 2], 0);
        let nonce = last_nonce(&signer, &pair);

        assert_eq!(
            last_nonce(&signer, &pair[1..]),
            nonce,
            "the same event in a bundle of its own"
        );
        assert_ne!(last_nonce(&keys(2), &pair), nonce, "another secret");

        let with_payloads = events(&signer, &[ORDINARY; 2], 1);
        assert_ne!(
            last_nonce(&signer, &with_payloads),
            nonce,
            "another event with the same number"
        );
    }
}
