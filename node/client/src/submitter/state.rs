//! Reads the proven state of a stream: its used numbers, the rights of its key, and its tenant's policies and readers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cybermesh_keys::{KeySet, SignError};
use cybermesh_model::in_force::InForce;
use cybermesh_model::rows::{KeyRow, Policies, ProducerId, Row, RowName, Space, Stream, Terms, decode, keys};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::event::BareEvent;
use cybermesh_proto::reader::Reader;
use cybermesh_proto::{Code, Kid, Refusal};
use tokio::time::timeout;

use crate::readers::check_recent;
use crate::{BundleSize, Client, DenyClauses, KeySigner, Place, UnsignedEvent};

/// One node gets 15 s to decide and prove a batch.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);

/// The result of a request to one node. After an error, the submitter asks the next node.
pub(super) type Attempt<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The proven state of a stream and its key at a recent height.
pub struct StreamState {
    pub(super) height: u64,
    /// The time of that height's decision, in ms since 1970.
    pub decided_at_ms: u64,
    /// The used sequence numbers.
    pub stream: Stream,
    /// The tenant of the key, which is the scope of the stream's rows.
    pub(super) tenant: String,
    pub(super) terms: Terms,
    /// The chain's limit for an event, which may be below the protocol's.
    pub(super) event_bytes_max: usize,
    /// The clauses that deny events of this key.
    pub deny_clauses: Arc<DenyClauses>,
    /// The readers that [`KeySigner::readers`] names. If the tenant lacks one of them, its other readers too.
    pub readers: Arc<BTreeMap<String, Reader>>,
    /// The size at which no bundle exceeds a whole quota of the tenant. A larger one could lock the producer out for
    /// many periods.
    pub(super) bundle_size: BundleSize,
}

impl StreamState {
    /// Refuses an event that the nodes would refuse, or that a policy denies. Call it before the event gets its number.
    pub fn check(&self, event: &UnsignedEvent) -> Result<(), Refusal> {
        self.check_admission(event)?;
        self.deny_clauses.check(BareEvent::decode(event.bytes.clone())?.event())
    }

    /// Signs events in bundles for Kafka. No refusal comes back from there, so an event that the nodes would refuse
    /// travels alone, and its dead letter contains no other event. A bundle has one type, because the key may lose a type
    /// while the bundle waits.
    pub fn sign_for_bus(
        &self,
        keys: &KeySet,
        mut events: Vec<UnsignedEvent>,
    ) -> Result<Vec<Vec<u8>>, SignError> {
        let mut rest = events.iter_mut().peekable();
        while let Some(event) = rest.next() {
            if self.check_admission(event).is_err() {
                event.place = Place::Alone;
            } else if event.place == Place::Any
                && rest.peek().is_some_and(|next| next.event_type != event.event_type)
            {
                event.place = Place::Last;
            }
        }
        Ok(self.bundle_size.sign(keys, events)?.into_iter().map(|(bundle, _)| bundle).collect())
    }

    /// Refuses an event that the nodes would refuse again and again, which would block its source.
    pub(super) fn check_admission(&self, event: &UnsignedEvent) -> Result<(), Refusal> {
        let (length, max) = (event.bytes.len(), self.event_bytes_max);
        if length > max {
            let note = format!(
                "the event has {length} bytes; the limit of this chain is {max}, so set event_bytes = {max} in the gateway's file"
            );
            return Err(Refusal::new(Code::EventTooLarge, note));
        }
        if !self.terms.allows(&event.event_type) {
            let note = format!("the gateway's key may not sign {}", event.event_type);
            return Err(Refusal::new(Code::AuthzDenyType, note));
        }
        Ok(())
    }
}

pub(super) async fn within_timeout<T>(attempt: impl Future<Output = Attempt<T>>) -> Attempt<T> {
    timeout(ATTEMPT_TIMEOUT, attempt).await.map_err(|_| "the node did not finish in time")?
}

pub(super) async fn read_row<R: Row>(
    client: &mut Client,
    key: Vec<u8>,
    height: u64,
) -> Attempt<(Decision, Option<R>)> {
    let proven = client.row(key.clone(), height).await?;
    let row = proven.proof.value.map(|value| decode::<R>(&key, value.as_slice())).transpose();
    Ok((proven.decision, row.map_err(|error| error.to_string())?))
}

/// Asks each node once, until one shows a recent state of the stream.
pub async fn first_recent_state(signer: &KeySigner, stream: u32) -> Result<StreamState, String> {
    let cluster = &signer.cluster;
    let mut last_error = "no node is configured".to_owned();
    for node in &cluster.nodes {
        let state = within_timeout(async {
            let mut client = Client::connect(&cluster.channels, node, cluster.chain).await?;
            read_state(&mut client, signer.kid(), stream, &signer.readers).await
        });
        match state.await {
            Ok(state) => return Ok(state),
            Err(error) => last_error = format!("{}: {error}", node.name),
        }
    }
    Err(format!("no node shows a recent state of stream {stream}; {last_error}"))
}

pub(super) async fn read_state(
    client: &mut Client,
    kid: Kid,
    stream: u32,
    reader_names: &[String],
) -> Attempt<StreamState> {
    let (decision, key) = read_row::<KeyRow>(client, RowName::Key(kid).key(), 0).await?;
    let decided_at_ms = decision.time_us.get() / 1000;
    check_recent(&decision).map_err(|failure| format!("{}; {}", failure.what, failure.next_step()))?;
    let unknown = || format!("the key {kid} is not registered, or was revoked");
    let key = key.ok_or_else(unknown)?;
    let terms = key.at(decision.height).ok_or_else(unknown)?.clone();
    let tenant = key.tenant.to_string();
    let producer = ProducerId { tenant: &tenant, kid };
    let height = decision.height.get();
    let (_, stream) = read_row::<Stream>(client, keys::stream(producer, stream), height).await?;
    let mut policies = Vec::new();
    for scope in [ALL_TENANTS, &tenant] {
        policies.extend(read_row::<Policies>(client, keys::subtree(Space::Policies, scope), height).await?.1);
    }
    let mut readers = BTreeMap::new();
    for name in reader_names {
        let (_, reader) = read_row::<Reader>(client, keys::reader(&tenant, name), height).await?;
        readers.extend(reader.map(|reader| (name.clone(), reader)));
    }
    // The other readers serve only the message about a misspelt name, so a failure does not matter.
    if reader_names.iter().any(|name| !readers.contains_key(name))
        && let Ok(list) = client.subtree(&keys::subtree(Space::Readers, &tenant), height).await
    {
        let all = list.rows.iter().filter_map(|(key, value)| decode::<Reader>(key, value).ok());
        let others = all.filter(|reader| !reader_names.contains(&reader.name));
        readers.extend(others.map(|reader| (reader.name.clone(), reader)));
    }
    let policies = InForce::new(policies);
    let deny_clauses = Arc::new(DenyClauses::new(&policies, key.subject.as_str(), &terms));
    let bundle_size = policies.all_quotas().fold(BundleSize::MAX, |size, (.., quota)| {
        size.at_most(quota.events.map(|rate| rate.amount), quota.bytes.map(|rate| rate.amount))
    });
    let limit = client.light_client().genesis().genesis().limits.event_bytes;
    let event_bytes_max = usize::try_from(limit).unwrap_or(usize::MAX);
    Ok(StreamState {
        height,
        decided_at_ms,
        stream: stream.unwrap_or_default(),
        tenant,
        terms,
        event_bytes_max,
        deny_clauses,
        readers: Arc::new(readers),
        bundle_size,
    })
}
