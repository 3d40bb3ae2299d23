//! The one step between the mapping and an event with a number. It encrypts the payloads of a
//! source with `encrypt_for`.
//!
//! ```text
//!   Fields of a batch ─▶ Encryptor (the reader's keys, the persons' secrets) ─▶ BatchKeys ─▶ UnsignedEvent
//! ```
//!
//! **Guarantees**: such a source gives no event in clear text, and waits while a key or the store
//! is missing. A person's secret is durable before an event under it exists, and stays in memory
//! only for its batch. The same record, number and keys give the same bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use cybermesh_client::{Backoff, unknown_reader};
use cybermesh_keys::{PersonSecret, Randomness, encrypt_payload};
use cybermesh_producer::submitter::{StreamState, Submitter};
use cybermesh_producer::{KeySigner, UnsignedEvent};
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::reader::Reader;
use cybermesh_proto::{Code, Kid, Refusal};
use cybermesh_service::Failure;
use cybermesh_service::process::blocking;
use cybermesh_service::time::now_ms;
use cybermesh_stores::persons::PersonStore;
use prometheus::Registry;

use crate::fields::Fields;

/// The pseudonyms of the persons that a full store lacks change once a day, and an event's time
/// moves its key by a day at most.
const DAY_MS: u64 = 24 * 3600 * 1000;
/// An arrival selects a key for 7 days, for which Kafka keeps a record by default. A record that is
/// read again within that time gives the same bytes.
const ARRIVAL_AGE_MS_MAX: u64 = 7 * DAY_MS;

/// The secret of a person, and whether the store keeps it.
type Secret = (PersonSecret, bool);

/// The keys for the events of one batch. The default serves only a source without `encrypt_for`.
#[derive(Default)]
pub struct BatchKeys {
    reader: Option<(Reader, Arc<KeySigner>)>,
    /// A time for which the reader has a key.
    now_ms: u64,
    persons: BTreeMap<String, Secret>,
}

impl BatchKeys {
    /// Returns the reader with its present keys, or `None` if the source does not encrypt.
    pub(crate) fn present_reader(&self) -> Option<Reader> {
        self.reader
            .as_ref()
            .map(|(reader, _)| near(reader, self.now_ms))
    }

    /// Returns a text that changes with the reader's keys.
    pub(crate) fn fingerprint(&self) -> String {
        self.reader
            .as_ref()
            .map(|(reader, _)| format!("r{}", reader.revision))
            .unwrap_or_default()
    }

    /// Numbers, encrypts and validates an event. `check` sees the event as the nodes will.
    pub fn number(
        &self,
        fields: Fields,
        producer: Kid,
        stream: u32,
        seq: u64,
        check: impl FnOnce(&UnsignedEvent) -> Result<(), Refusal>,
    ) -> Result<UnsignedEvent, Refusal> {
        let missing = || Refusal::new(Code::ReaderNoKey, "the batch has no key for this event");
        let person = fields
            .name()
            .map(|name| self.persons.get(name).ok_or_else(missing))
            .transpose()?;
        let pseudonym = person.map(|(secret, _)| secret.pseudonym());
        let Fields {
            is_secret,
            read_at_ms,
            ..
        } = fields;
        let mut event = fields.into_event(pseudonym.as_deref())?;

        if is_secret {
            let (reader, signer) = self.reader.as_ref().ok_or_else(missing)?;
            event = Event {
                producer: producer.0.as_bytes().to_vec(),
                stream,
                seq,
                ..event
            };
            let stored = person
                .filter(|(_, is_stored)| *is_stored)
                .map(|(secret, _)| secret);
            if person.is_some() && stored.is_none() {
                event.payload.clear();
                event.content_type.clear();
            }

            // A writer chooses the time of a Kafka record or Redis entry. It must neither get its
            // record refused, nor select a distant key.
            let plausible =
                self.now_ms.saturating_sub(ARRIVAL_AGE_MS_MAX)..=self.now_ms.saturating_add(DAY_MS);
            let has_key = plausible.contains(&read_at_ms) && reader.period_at(read_at_ms).is_some();
            let time_ms = if has_key { read_at_ms } else { self.now_ms };
            let near = near(reader, time_ms);
            encrypt_payload(
                &mut event,
                &near,
                time_ms,
                stored,
                Randomness::DerivedFrom(&signer.keys),
            )?;
        }

        let numbered = UnsignedEvent::new(event, producer, stream, seq);
        numbered
            .and_then(|event| check(&event).map(|()| event))
            .map_err(|refusal| match pseudonym {
                Some(pseudonym) => Refusal::new(
                    refusal.code,
                    format!("{} (person {pseudonym})", refusal.note),
                ),
                None => refusal,
            })
    }
}

/// Keeps the periods within a day of a time, so that an event's own time selects no key that is
/// destroyed, or that no sink has yet.
fn near(reader: &Reader, time_ms: u64) -> Reader {
    let periods = reader.periods.iter().filter(|period| {
        period.from_ms.saturating_sub(time_ms) <= DAY_MS
            && time_ms.saturating_sub(period.until_ms) < DAY_MS
    });
    Reader {
        name: reader.name.clone(),
        periods: periods.cloned().collect(),
        ..*reader
    }
}

/// Returns the distinct names of the persons in these events.
pub(crate) fn names<'a>(events: impl Iterator<Item = &'a Fields>) -> Vec<String> {
    events
        .filter_map(Fields::name)
        .collect::<BTreeSet<_>>()
        .into_iter()
        .map(str::to_owned)
        .collect()
}

cybermesh_metrics::metrics! {
    struct Metrics("cybermesh_gateway_") {
        waiting: IntGaugeVec = "waiting" by ["source", "needs"], "1 while a source waits for what it needs.";
        unstored: IntCounterVec = "unstored_total" by ["source"], "Names that the full store has not taken.";
    }
}

/// The store and the metrics, which all sources share.
pub(crate) struct Shared {
    tenant: String,
    store: Option<PersonStore>,
    /// The day, and its key for the pseudonyms of the persons that a full store lacks. The key is
    /// never written.
    daily: Mutex<Option<(u64, PersonSecret)>>,
    metrics: Metrics,
}

impl Shared {
    pub(crate) fn new(tenant: &str, store: Option<PersonStore>, registry: &Registry) -> Self {
        Self {
            tenant: tenant.to_owned(),
            store,
            daily: Mutex::default(),
            metrics: Metrics::new(registry),
        }
    }

    fn daily_key(&self, day: u64) -> Result<PersonSecret, Failure> {
        let mut daily = self.daily.lock().unwrap_or_else(PoisonError::into_inner);
        match &*daily {
            Some((of_day, key)) if *of_day == day => Ok(key.clone()),
            _ => Ok(daily.insert((day, PersonSecret::generate()?)).1.clone()),
        }
    }
}

/// Fetches the keys for the batches of one source.
#[derive(Clone)]
pub(crate) struct Encryptor {
    pub(crate) source: String,
    /// The value of `encrypt_for`.
    pub(crate) reader: Option<String>,
    pub(crate) signer: Arc<KeySigner>,
    pub(crate) shared: Arc<Shared>,
}

impl Encryptor {
    /// Returns the keys of a batch with these persons, from recently proven readers. The function
    /// blocks.
    pub(crate) fn keys(
        &self,
        readers: &BTreeMap<String, Reader>,
        names: &[String],
    ) -> Result<BatchKeys, Failure> {
        let Some(name) = &self.reader else {
            return Ok(BatchKeys::default());
        };
        let now_ms = now_ms();
        let reader = self.report("reader_key", usable(readers, name, now_ms))?;
        let mut keys = BatchKeys {
            reader: Some((reader, Arc::clone(&self.signer))),
            now_ms,
            ..BatchKeys::default()
        };

        if let Some(store) = self.shared.store.as_ref().filter(|_| !names.is_empty()) {
            let secrets = self.report("person_store", store.secrets(&self.shared.tenant, names))?;
            for (name, secret) in names.iter().zip(secrets) {
                let secret = match secret {
                    Some(secret) => (secret, true),
                    None => (self.unstored(name, now_ms)?, false),
                };
                keys.persons.insert(name.clone(), secret);
            }
        }
        Ok(keys)
    }

    /// Waits without end for the keys of a batch, and meanwhile replaces `state` with newer ones
    /// from the nodes.
    pub(crate) async fn wait(
        &self,
        state: &mut StreamState,
        names: Vec<String>,
        nodes: &Submitter,
    ) -> BatchKeys {
        if self.reader.is_none() {
            return BatchKeys::default();
        }

        let mut backoff = Backoff::default();
        loop {
            let encryptor = self.clone();
            let readers = Arc::clone(&state.readers);
            let names = names.clone();
            if let Ok(Ok(keys)) = blocking(move || encryptor.keys(&readers, &names)).await {
                return keys;
            }
            backoff.wait().await;
            *state = nodes.state().await;
        }
    }

    /// Returns a secret that no store keeps. Invented names must not stall detection, nor hide each
    /// other.
    fn unstored(&self, name: &str, now_ms: u64) -> Result<PersonSecret, Failure> {
        let source = self.source.as_str();
        let count = self
            .shared
            .metrics
            .unstored
            .with_label_values(&[&self.source]);
        if count.get() == 0 {
            let note = "the store of persons is full, so events of new names have no payload; raise persons_max";
            tracing::warn!(event = "gateway_store_full", source, note);
        }
        count.inc();
        Ok(self.shared.daily_key(now_ms / DAY_MS)?.derive(name))
    }

    /// Shows a wait in the metric, and logs its beginning and its end.
    fn report<T>(&self, needs: &str, result: Result<T, Failure>) -> Result<T, Failure> {
        let source = self.source.as_str();
        let waiting = self
            .shared
            .metrics
            .waiting
            .with_label_values(&[source, needs]);
        match (&result, waiting.get()) {
            (Err(error), 0) => {
                tracing::warn!(event = "gateway_not_ready", source, needs, %error, remedy = error.next_step());
            }
            (Ok(_), 1) => tracing::info!(event = "gateway_ready", source, needs),
            _ => {}
        }
        waiting.set(result.is_err().into());
        result
    }
}

/// Tries the reader's present key, because validators check only its length.
fn usable(readers: &BTreeMap<String, Reader>, name: &str, now_ms: u64) -> Result<Reader, Failure> {
    let refused = |refusal| Failure::failed_check("the payloads cannot be encrypted", refusal);
    let unknown = || Refusal::new(Code::ReaderNoKey, unknown_reader(name, readers.values()));
    let reader = readers.get(name).ok_or_else(unknown).map_err(refused)?;
    let mut trial = Event {
        created_at_ms: now_ms,
        ..Event::default()
    };
    encrypt_payload(&mut trial, reader, now_ms, None, Randomness::System).map_err(refused)?;
    Ok(reader.clone())
}

#[cfg(test)]
mod tests;
