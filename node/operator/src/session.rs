//! Numbers, signs and delivers the events of an operator.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_client::{
    Backoff, Client, Cluster, ProvenItem, next_seq, tenant_of_key, unknown_outcome,
};
use cybermesh_keys::{KeySet, Signer as _};
use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{KeyRow, Marks, ProducerId, SourceRow, Space, Stream, keys};
use cybermesh_producer::sign_bundle;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::event::Bundle;
use cybermesh_proto::event_type::RULE_LIFT;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::limits::BUNDLE_EVENTS_MAX;
use cybermesh_proto::message::pb::event::v1::{Event, SourceReport};
use cybermesh_proto::message::source_event;
use cybermesh_proto::protocol::Protocol;
use cybermesh_proto::scope::source_of;
use cybermesh_proto::{Code, ItemId, Kid, Outcome};
use cybermesh_service::{Exit, Failure};
use futures::StreamExt as _;
use prost::Message as _;

/// Commands have a stream of their own, so that they use up no numbers of a detector with the same
/// key.
pub const OPERATOR_STREAM: u32 = cybermesh_model::rows::FIRST_RESERVED_STREAM;
/// Maximum number of sequence numbers tried for one event. Up to 8 commands can therefore use one
/// key concurrently.
const ATTEMPTS_MAX: u32 = 8;
/// During an outage, a command skips up to 16 million numbers at random. Even a large list import
/// that is still waiting then hardly ever has its number.
const GAP_MAX: u32 = 1 << 24;
/// The nodes get 10 s to certify a block that one of them has executed.
const LAG_MS: u32 = 10_000;
/// 4 bundles in flight keep the nodes busy. With more, a slow cluster would get each bundle through
/// several nodes.
const BUNDLES_IN_FLIGHT: usize = 4;
/// A hint delays an operator's request by at most 5 s, however many rules the chain has.
const HINT_TIMEOUT: Duration = Duration::from_secs(5);

/// How far a session relies on a single node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Urgency {
    /// A state of up to 15 s ago will do.
    Normal,
    /// The command ends harm, as a lift or the kill switch does, so its reads ask all nodes.
    Urgent,
}

/// An operator's key and its cluster. A session serves one task, because it reads the parameters
/// once. Its reads include the effects of its earlier commands.
pub struct Session {
    /// The nodes.
    pub cluster: Cluster,
    /// The tenant of the key.
    pub tenant: String,
    /// The scope of the commands. It is the tenant at first.
    pub scope: String,
    /// The parameters of the chain.
    pub parameters: Parameters,
    /// [`Self::decide_all`] calls this function with the numbers of the decided commands and of
    /// all.
    pub on_progress: fn(usize, usize),
    /// The height at which the session has read the parameters.
    pub height: u64,
    /// The time of that height.
    pub time_ms: u64,
    /// The number of the next command. A caller may raise it.
    pub seq: u64,
    /// Whether the node has refused to show pending rules or an offer. Such a refusal has no proof.
    pub was_denied: bool,
    pub(super) kid: Kid,
    keys: Arc<KeySet>,
    network: String,
    within: Duration,
    urgency: Urgency,
}

/// How the delivery of one signed command has ended.
struct Delivered {
    result: Result<ProvenItem, Failure>,
    /// Whether another event provably has its number, so that it can never take effect.
    has_lost_number: bool,
}

impl Session {
    /// Opens a session with the registered keys from `file`. Each command waits `within_s` seconds
    /// for its outcome.
    pub async fn open(
        cluster: Cluster,
        keys: Arc<KeySet>,
        file: &Path,
        within_s: u64,
        urgency: Urgency,
    ) -> Result<Self, Failure> {
        let kid = keys.key_list().kid();
        let query = async |mut client: Client| {
            let tenant = tenant_of_key(&mut client, &keys, file).await?;
            let producer = ProducerId {
                tenant: &tenant,
                kid,
            };
            let seq = next_seq(&mut client, producer, OPERATOR_STREAM).await?;
            let row = client.row(keys::single(Space::Parameters), 0).await?;
            Ok((client.genesis().network.to_string(), tenant, seq, row))
        };
        let (network, tenant, seq, row) = read(&cluster, urgency, query).await?;

        Ok(Self {
            cluster,
            scope: tenant.clone(),
            tenant,
            parameters: row.read::<Parameters>()?.unwrap_or_default(),
            on_progress: |_, _| {},
            height: row.decision.height.get(),
            time_ms: row.decision.time_us.ms(),
            seq,
            was_denied: false,
            kid,
            keys,
            network,
            within: Duration::from_secs(within_s),
            urgency,
        })
    }

    /// Runs a query on which a command depends.
    pub async fn read<T, F>(&self, query: impl Fn(Client) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        read(&self.cluster, self.urgency, query).await
    }

    /// Returns the date for a new command.
    pub fn now_ms(&self) -> u64 {
        self.cluster.now_ms()
    }

    /// Dates, numbers and signs commands.
    fn sign(&mut self, events: &[Event]) -> Result<Bundle, Failure> {
        let mut encoded = Vec::new();
        let mut seq = self.seq;
        for event in events {
            let complete = Event {
                schema_version: 1,
                network: self.network.clone(),
                tenant: self.tenant.clone(),
                producer: self.kid.0.as_bytes().to_vec(),
                stream: OPERATOR_STREAM,
                seq,
                created_at_ms: self.now_ms(),
                content_sha256: sha256(&[&event.payload]).as_bytes().to_vec(),
                ..event.clone()
            };
            encoded.push(complete.encode_to_vec());
            seq = seq.saturating_add(1);
        }

        let signed = sign_bundle(&self.keys, encoded)?;
        self.seq = seq;
        Bundle::decode(signed).map_err(|refusal| {
            Failure::failed_check("the command is invalid and was not sent", refusal)
        })
    }

    /// Retires a source. The key's own sources come first, and an operator can retire any other of
    /// the tenant.
    pub async fn retire(&mut self, source: &str) -> Result<ProvenItem, Failure> {
        // A mistyped source is caught here. The nodes' refusal could also mean that they are
        // behind, so the client would repeat the report until its time is over.
        let owner = self.other_owner(source).await?;
        let chain = self.cluster.chain.0.as_bytes().to_vec();
        let last = SourceReport {
            chain,
            retired: true,
            owner: owner.unwrap_or_default(),
            ..SourceReport::default()
        };
        let event = source_event(
            &self.network,
            &self.tenant,
            self.kid,
            source,
            self.now_ms(),
            &last,
        );
        let bytes = sign_bundle(&self.keys, [event.encode_to_vec()])?;
        self.submit(bytes).await
    }

    /// Returns the owner of a source, unless that is the owner of this key.
    async fn other_owner(&self, source: &str) -> Result<Option<String>, Failure> {
        let registration = keys::by_kid(Space::Keys, &self.kid);
        let Some(key) = self.cluster.get::<KeyRow>(registration).await? else {
            return Ok(None);
        };
        // A gateway's own credential may lack the right to list sources.
        let listed = self
            .cluster
            .state(|state| state.rows::<SourceRow>(&self.tenant));
        let Ok(rows) = listed.await else {
            return Ok(None);
        };

        let listed = rows.iter().filter(|row| row.state().is_some());
        let owners: Vec<_> = listed
            .filter_map(|row| source_of(row.watch.path.as_str()))
            .filter(|(_, name)| *name == source)
            .map(|(owner, _)| owner)
            .collect();
        let may_lift = key
            .terms
            .last()
            .is_some_and(|terms| terms.allows(RULE_LIFT));
        match owners.first() {
            _ if owners.contains(&key.subject.as_str()) => Ok(None),
            Some(owner) if may_lift => Ok(Some((*owner).to_owned())),
            Some(owner) => Err(Failure::usage(
                format!("the source {source} belongs to {owner}"),
                "pass that owner's key with --key, or an operator's",
            )),
            None => Err(
                Failure::not_found(format!("{} has no source {source}", self.tenant))
                    .with_remedy("`cybermesh gateway list` names all sources"),
            ),
        }
    }

    /// Sends an event until it has an outcome.
    pub async fn decide(&mut self, event: Event) -> Result<ProvenItem, Failure> {
        // A stopped chain doesn't show the numbers of the commands that wait in its mempools. With
        // the next number, this command would lose to one of them after its sender has given up.
        if self.cluster.may_have_stopped() {
            let gap = getrandom::u32().unwrap_or_default() % GAP_MAX;
            self.seq = self.seq.saturating_add(u64::from(gap) + 1);
        }

        let mut attempts = 1;
        loop {
            let bundle = self.sign(std::slice::from_ref(&event))?;
            let delivered = self.deliver(&bundle).await;

            // The command is signed again only if another event provably has its number.
            if !delivered.has_lost_number || attempts == ATTEMPTS_MAX {
                return delivered.result;
            }

            attempts += 1;
            self.skip_used_numbers().await?;
        }
    }

    /// Works like [`Self::decide`], but resends the same bytes until their outcome is proven and
    /// final. `None` means that the command has provably expired, and that its outcome is unknown.
    /// After an error, the command has had no effect.
    ///
    /// `release` gets the id and the number of each signed event, and its error keeps that event
    /// from being sent. `report` gets the cause of each delay.
    pub async fn settle(
        &mut self,
        event: &Event,
        release: impl Fn(ItemId, u64) -> Result<(), Failure>,
        report: impl Fn(&Failure),
    ) -> Result<Option<ProvenItem>, Failure> {
        let lifetime_ms = self
            .parameters
            .max_age_ms
            .min(Protocol::RELEASED.command_age_ms_max);
        let undecided = Failure::unhealthy("the command has no final outcome yet", "wait for it");
        let mut backoff = Backoff::default();

        for _ in 0..ATTEMPTS_MAX {
            let bundle = self.sign(std::slice::from_ref(event))?;
            let id = bundle.first().id();
            let expires_ms = self.now_ms().saturating_add(lifetime_ms);
            release(id, bundle.first().event().seq)?;

            loop {
                let Delivered {
                    result,
                    has_lost_number,
                } = self.deliver(&bundle).await;
                if result.as_ref().is_ok_and(is_settled) {
                    return result.map(Some);
                }
                // These bytes can never take effect, so it is safe to sign the command again.
                if has_lost_number {
                    break;
                }
                report(result.as_ref().err().unwrap_or(&undecided));
                backoff.wait().await;

                // The time is proven before the outcome is asked for. Past the expiry, no later
                // block can apply the command. Only the chain's time counts for that, and not this
                // machine's.
                let newest = hint(self.cluster.newest_decision()).await;
                let found = hint(self.receipt(id, 0)).await;
                let has_expired = newest.is_some_and(|newest| newest.time_us.ms() > expires_ms);
                if found.is_some() || has_expired {
                    return Ok(found);
                }
            }
            hint(self.skip_used_numbers()).await;
        }
        Err(Failure::unhealthy(
            "other commands of this key have taken each number",
            "try again",
        ))
    }

    async fn submit(&self, bytes: Vec<u8>) -> Result<ProvenItem, Failure> {
        let sent = self.cluster.submit(ItemKind::Event, bytes, self.within);
        Ok(sent.await?.proven)
    }

    /// Submits a command, and finds out who has its number if the nodes call that used. A node that
    /// lied about the number would get a second signed command, which it could release later.
    async fn deliver(&self, bundle: &Bundle) -> Delivered {
        let mut result = self.submit(bundle.received().to_vec()).await;
        let code = match &result {
            Ok(proven) => proven.verified.outcome.code(),
            Err(failure) => failure.refusal_code(),
        };
        // A receipt proves this code, whereas a refusal only claims it.
        let mut has_lost_number = code == Some(Code::EventSeqTaken) && result.is_ok();

        // The command itself may have used the number, so the marks must decide.
        if !has_lost_number && matches!(code, Some(Code::EventSeqUsed | Code::EventSeqTaken)) {
            let id = bundle.first().id();
            let unknown = || unknown_outcome(id, "nodes call its number used, but prove nothing");
            match self.mark(bundle.first().event().seq).await {
                Ok(Some(mark)) if mark != Marks::of(id) => has_lost_number = true,
                Ok(Some(_)) => result = self.receipt(id, LAG_MS).await.map_err(|_| unknown()),
                Ok(None) | Err(_) => result = Err(unknown()),
            }
        }
        Delivered {
            result,
            has_lost_number,
        }
    }

    /// Reads the receipt that tells what has become of a command.
    async fn receipt(&self, id: ItemId, wait_ms: u32) -> Result<ProvenItem, Failure> {
        let query = async |mut client: Client| match client.item(id, wait_ms).await? {
            Some(proven) if is_settled(&proven) => Ok(proven),
            _ => Err(client.no_outcome(id).into()),
        };
        self.cluster.read(query).await
    }

    async fn skip_used_numbers(&mut self) -> Result<(), Failure> {
        let producer = ProducerId {
            tenant: &self.tenant,
            kid: self.kid,
        };
        let query =
            async |mut client: Client| next_seq(&mut client, producer, OPERATOR_STREAM).await;
        self.seq = self.seq.max(self.read(query).await?);
        Ok(())
    }

    /// Waits for the mark of the event that has used a number.
    async fn mark(&self, seq: u64) -> Result<Option<u32>, Failure> {
        let producer = ProducerId {
            tenant: &self.tenant,
            kid: self.kid,
        };
        let (group, offset) = Marks::place(seq);
        let query = async |mut client: Client| {
            let stream = keys::stream(producer, OPERATOR_STREAM);
            let marks = match client.get::<Stream>(stream).await? {
                // The marks of the newest group are kept in the stream's own row.
                Some(stream) if Marks::place(stream.top).0 == group => stream.newest,
                _ => {
                    let key = keys::marks(producer, OPERATOR_STREAM, group);
                    client.get::<Marks>(key).await?.unwrap_or_default()
                }
            };
            Ok(marks.users.get(offset).copied().filter(|mark| *mark != 0))
        };

        let until = Instant::now() + Duration::from_millis(LAG_MS.into());
        let mut backoff = Backoff::default();
        loop {
            let mark = self.cluster.read_newest(query).await?;
            if mark.is_some() || Instant::now() >= until {
                return Ok(mark);
            }
            backoff.wait().await;
        }
    }

    /// Sends many commands in any order, and returns their ids when all are
    /// decided. The function signs no command twice, so it omits a bundle that the nodes refuse
    /// for its used numbers.
    pub async fn decide_all(&mut self, events: &[Event]) -> Result<Vec<ItemId>, Failure> {
        self.skip_used_numbers().await?;
        let cluster = &self.cluster.clone();
        let Self {
            within,
            on_progress,
            ..
        } = *self;

        // A bundle is dated when its turn comes, because commands expire.
        let deliveries = events.chunks(BUNDLE_EVENTS_MAX).map(|commands| {
            let signed = self.sign(commands);
            async move {
                let bundle = signed?;
                cluster
                    .submit(ItemKind::Event, bundle.received().to_vec(), within)
                    .await?;
                Ok::<_, Failure>(bundle)
            }
        });

        let mut deliveries = futures::stream::iter(deliveries).buffer_unordered(BUNDLES_IN_FLIGHT);
        let mut decided: Vec<ItemId> = Vec::new();
        while let Some(delivery) = deliveries.next().await {
            let bundle = match delivery {
                Err(failure) if failure.refusal_code() == Some(Code::EventSeqUsed) => continue,
                // Other bundles are decided or still on their way.
                Err(failure) if events.len() > BUNDLE_EVENTS_MAX => {
                    let what = format!(
                        "only a part may have taken effect: {} of {} commands are decided, and then {}",
                        decided.len(),
                        events.len(),
                        failure.what
                    );
                    return Err(Failure {
                        exit: Exit::OutcomeUnknown,
                        what,
                        ..failure
                    });
                }
                Err(failure) => return Err(failure),
                Ok(delivered) => delivered,
            };
            decided.extend(bundle.events().iter().map(|event| event.id()));
            on_progress(decided.len(), events.len());
        }
        Ok(decided)
    }

    /// Reads the proven outcomes of decided commands.
    pub async fn outcomes(&self, ids: &[ItemId]) -> Result<Vec<Outcome>, Failure> {
        let query = async |mut client: Client| {
            let mut outcomes = Vec::new();
            for id in ids {
                let proven = client.item(*id, LAG_MS).await?;
                outcomes.push(
                    proven
                        .ok_or_else(|| client.no_outcome(*id))?
                        .verified
                        .outcome,
                );
            }
            Ok(outcomes)
        };
        self.cluster.read(query).await.map_err(|failure| Failure {
            exit: Exit::OutcomeUnknown,
            what: format!(
                "the commands are decided, but their outcomes are unknown: {}",
                failure.what
            ),
            ..failure
        })
    }
}

/// Returns whether the outcome is final and tells what has become of the command. The outcomes
/// about a used number do not: `event.seq_used` may belong to the copy of an applied event.
fn is_settled(proven: &ProvenItem) -> bool {
    let outcome = proven.verified.outcome;
    outcome.is_final() && outcome != Code::EventSeqUsed && outcome != Code::EventSeqTaken
}

async fn read<T, F>(
    cluster: &Cluster,
    urgency: Urgency,
    query: impl Fn(Client) -> F,
) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    match urgency {
        Urgency::Normal => cluster.read(query).await,
        Urgency::Urgent => cluster.read_newest(query).await,
    }
}

/// Runs a query whose result is only a hint. A slow or failed query gives `None`, and does not stop
/// the command.
pub async fn hint<T, E>(query: impl Future<Output = Result<T, E>>) -> Option<T> {
    tokio::time::timeout(HINT_TIMEOUT, query).await.ok()?.ok()
}
