//! Reads the proven state of a stream: its used numbers, the rights of its key, and its tenant's
//! policies and readers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use cybermesh_client::{Client, Cluster};
use cybermesh_model::active_policies::ActivePolicies;
use cybermesh_model::condition::Facts;
use cybermesh_model::rows::{KeyRow, Policies, ProducerId, RowName, Space, Stream, Terms, keys};
use cybermesh_model::subject::Subject;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::event::BareEvent;
use cybermesh_proto::event_type::{is_evidence, is_exempt, is_unnumbered};
use cybermesh_proto::genesis::Role;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::reader::Reader;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Code, Digest, Kid, Refusal};
use cybermesh_service::{Exit, Failure};

use crate::{BundlePosition, BundleSize, KeySigner, RejectClauses, UnsignedEvent};

/// What the policies make of a finding.
#[derive(Clone, Copy, Debug)]
pub struct Assessment {
    /// The number of events in its smallest quota, or `u64::MAX`.
    pub quota: u64,
    /// Whether the policies only ignore it.
    pub is_ignored: bool,
    /// A hash that its repeats share. A critical finding has none, because it never counts as a
    /// repeat.
    pub likeness: Option<Digest>,
    /// Whether a host key signs it, whose small quota an outsider's flood can fill.
    pub is_of_host: bool,
}

/// The proven state of a stream and its key at a recent height.
pub struct StreamState {
    /// The time of the height's decision, in ms since 1970.
    pub decided_at_ms: u64,
    /// The used sequence numbers.
    pub stream: Stream,

    /// The key's terms.
    pub terms: Terms,
    /// The name of the key's owner.
    pub owner: String,
    /// The key's role.
    pub role: Role,
    /// The policies of the key's tenant.
    pub policies: ActivePolicies,
    /// The chain's limit for an event, which may be below the protocol's.
    pub(super) event_bytes_max: usize,
    /// The clauses that reject events of this key.
    pub reject_clauses: Arc<RejectClauses>,
    /// The readers that [`KeySigner::readers`] names. If the tenant lacks one of them, its other
    /// readers too.
    pub readers: Arc<BTreeMap<String, Reader>>,
    /// The size at which no bundle exceeds a whole quota of the tenant. A larger one could lock the
    /// producer out for many periods.
    pub(super) bundle_size: BundleSize,
}

/// Returns what the repeats of a finding share. A critical finding is never a repeat.
fn likeness(subject: &Subject, event: &Event) -> Option<Digest> {
    if BundlePosition::is_critical(event.severity_id) {
        return None;
    }
    let shared = (subject, &event.r#type, &event.title, event.severity_id);
    Some(sha256(&[&encode_canonical(&shared)]))
}

impl StreamState {
    /// Refuses an event that the nodes would refuse, or that a policy rejects. Call it before the
    /// event gets its number.
    pub fn check(&self, event: &UnsignedEvent) -> Result<(), Refusal> {
        self.check_admission(event)?;
        self.reject_clauses
            .check(BareEvent::decode(event.bytes.clone())?.event())
    }

    /// Returns the facts by which an overloaded source may drop a finding, or `None` for any other
    /// event.
    pub fn finding(&self, event: &UnsignedEvent) -> Option<Assessment> {
        let bare = BareEvent::decode(event.bytes.clone()).ok()?;
        let event = bare.event();
        let subject = Subject::parse(&event.entity_kind, &event.entity_value)?;
        if is_exempt(&event.r#type) || is_evidence(&event.r#type) {
            return None;
        }

        let facts = Facts::new(
            event,
            Some(&subject),
            &self.owner,
            &self.terms.groups,
            self.terms.standing_bp,
        );
        let quotas = self.policies.matching_quotas(&facts).into_iter().flatten();
        let rates = quotas.filter_map(|(.., quota)| quota.events);
        Some(Assessment {
            quota: rates.map(|rate| rate.amount).min().unwrap_or(u64::MAX),
            is_ignored: self.policies.only_ignores(&facts),
            likeness: likeness(&subject, event),
            is_of_host: self.role == Role::Host,
        })
    }

    /// Returns a short hash that changes whenever [`Self::check`] may refuse other events.
    pub fn fingerprint(&self) -> String {
        let inputs = format!(
            "{:?} {}",
            self.terms.types,
            self.reject_clauses.fingerprint()
        );
        sha256(&[inputs.as_bytes()])
            .to_string()
            .chars()
            .take(16)
            .collect()
    }

    /// Refuses an event that the nodes would refuse again and again, which would block its source.
    pub(super) fn check_admission(&self, event: &UnsignedEvent) -> Result<(), Refusal> {
        let length = event.bytes.len();
        let max = self.event_bytes_max;
        if length > max {
            let note = format!(
                "the event has {length} bytes; the limit of this chain is {max}, so set event_bytes = {max} in the gateway's file"
            );
            return Err(Refusal::new(Code::EventTooLarge, note));
        }

        // A record must not pass for a report, which would also leave its number unused.
        let is_allowed =
            self.terms.allows(&event.event_type) && !self.role.forbids(&event.event_type);
        if !is_allowed || is_unnumbered(&event.event_type) {
            let note = format!("the gateway's key may not sign {}", event.event_type);
            return Err(Refusal::new(Code::AuthzDenyType, note));
        }
        Ok(())
    }
}

/// Reads a recent state of the stream once, over new connections.
pub async fn recent_state(signer: &KeySigner, stream: u32) -> Result<StreamState, Failure> {
    StreamStateReader::new(signer, stream).read().await
}

/// Reads the state of one stream.
pub struct StreamStateReader {
    pub(super) cluster: Cluster,
    kid: Kid,
    stream: u32,
    readers: Vec<String>,
    /// The key's tenant, which never changes.
    tenant: OnceLock<String>,
}

impl StreamStateReader {
    /// Creates a reader, which connects when it is first used and keeps its connection.
    pub fn new(signer: &KeySigner, stream: u32) -> Self {
        let first = usize::from(signer.kid().0.as_bytes()[0]).wrapping_add(stream as usize);
        Self {
            cluster: signer.cluster.rotated(first),
            kid: signer.kid(),
            stream,
            readers: signer.readers.clone(),
            tenant: OnceLock::new(),
        }
    }

    /// Reads the state. The rows of the key, the stream, the policies and the wanted
    /// readers are proven at one recent height.
    pub async fn read(&self) -> Result<StreamState, Failure> {
        let tenant = self.tenant().await?;
        let registration_key = RowName::Key(self.kid).key();
        let stream_key = keys::stream(
            ProducerId {
                tenant,
                kid: self.kid,
            },
            self.stream,
        );
        let policy_keys = [ALL_TENANTS, tenant].map(|scope| keys::subtree(Space::Policies, scope));
        let reader_keys: Vec<_> = self
            .readers
            .iter()
            .map(|name| keys::reader(tenant, name))
            .collect();

        let mut wanted = BTreeSet::from([registration_key.clone(), stream_key.clone()]);
        wanted.extend(policy_keys.iter().cloned());
        wanted.extend(reader_keys.iter().cloned());
        let rows = self.cluster.recent_rows(&wanted).await?;

        // A revoked key keeps its row, but has no terms at this height.
        let key: KeyRow = rows
            .get(&registration_key)?
            .ok_or_else(|| self.unknown_key())?;
        let terms = key
            .at(rows.decision.height)
            .ok_or_else(|| self.unknown_key())?
            .clone();

        let policies = ActivePolicies::new(rows.present::<Policies>(&policy_keys)?);
        let mut bundle_size = BundleSize::MAX;
        for (_, _, quota) in policies.all_quotas() {
            let events = quota.events.map(|rate| rate.amount);
            let bytes = quota.bytes.map(|rate| rate.amount);
            bundle_size = bundle_size.at_most(events, bytes);
        }

        let mut readers: Vec<Reader> = rows.present(&reader_keys)?;
        if readers.len() < self.readers.len() {
            // The other readers serve only the message about a misspelt name, so a failure does not
            // matter.
            readers.extend(self.other_readers(tenant).await.unwrap_or_default());
        }

        Ok(StreamState {
            decided_at_ms: rows.decision.time_us.ms(),
            stream: rows.get(&stream_key)?.unwrap_or_default(),
            reject_clauses: Arc::new(RejectClauses::new(&policies, key.subject.as_str(), &terms)),
            terms,
            owner: key.subject.to_string(),
            role: key.role,
            policies,
            event_bytes_max: rows.event_bytes_max,
            readers: Arc::new(
                readers
                    .into_iter()
                    .map(|reader| (reader.name.clone(), reader))
                    .collect(),
            ),
            bundle_size,
        })
    }

    async fn tenant(&self) -> Result<&str, Failure> {
        if let Some(tenant) = self.tenant.get() {
            return Ok(tenant);
        }

        let key = RowName::Key(self.kid).key();
        let rows = self.cluster.recent_rows(&[key.clone()].into()).await?;
        let row: KeyRow = rows.get(&key)?.ok_or_else(|| self.unknown_key())?;
        Ok(self.tenant.get_or_init(|| row.tenant.to_string()))
    }

    async fn other_readers(&self, tenant: &str) -> Result<Vec<Reader>, Failure> {
        let read = |mut client: Client| async move { client.readers(tenant).await };
        let (_, mut readers) = self.cluster.read(read).await?;
        readers.retain(|reader| !self.readers.contains(&reader.name));
        Ok(readers)
    }

    fn unknown_key(&self) -> Failure {
        let note = format!("the key {} is not registered, or was revoked", self.kid);
        Failure {
            because: Some(Refusal::new(Code::AuthnDenyUnknownKey, note)),
            ..Failure::new(Exit::Access, "the key cannot sign")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scan() -> Event {
        Event {
            title: "scan".into(),
            severity_id: 3,
            created_at_ms: 1,
            ..Event::default()
        }
    }

    fn likeness_for(user: &str, event: Event) -> Option<Digest> {
        likeness(&Subject::parse("user", user).unwrap(), &event)
    }

    #[test]
    fn same_finding_at_a_later_time_is_a_repeat() {
        let first = likeness_for("eve", scan());
        assert!(first.is_some());
        assert_eq!(
            likeness_for(
                "eve",
                Event {
                    created_at_ms: 2,
                    ..scan()
                }
            ),
            first
        );
    }

    #[test]
    fn finding_with_another_subject_title_or_severity_is_no_repeat() {
        let first = likeness_for("eve", scan());
        assert_ne!(likeness_for("mallory", scan()), first);
        assert_ne!(
            likeness_for(
                "eve",
                Event {
                    title: "exploit".into(),
                    ..scan()
                }
            ),
            first
        );
        assert_ne!(
            likeness_for(
                "eve",
                Event {
                    severity_id: 4,
                    ..scan()
                }
            ),
            first
        );
    }

    #[test]
    fn critical_finding_is_never_a_repeat() {
        assert_eq!(
            likeness_for(
                "eve",
                Event {
                    severity_id: 5,
                    ..scan()
                }
            ),
            None
        );
        assert_eq!(
            likeness_for(
                "eve",
                Event {
                    severity_id: 6,
                    ..scan()
                }
            ),
            None
        );
    }
}
