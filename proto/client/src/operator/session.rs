//! Numbers, signs and delivers the events of an operator.

use std::path::Path;
use std::time::{Duration, Instant};

use cybermesh_keys::{KeySet, Signer as _};
use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{KeyRow, Marks, ProducerId, Space, Stream, keys};
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::event::Bundle;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::limits::BUNDLE_EVENTS_MAX;
use cybermesh_proto::message::pb::event::v1::{Event, SourceReport};
use cybermesh_proto::message::source_event;
use cybermesh_proto::{Code, ItemId, Kid, Outcome};
use cybermesh_service::Failure;
use cybermesh_service::time::now_ms;
use futures::StreamExt as _;
use prost::Message as _;

use crate::{Backoff, Client, Cluster, ProvenItem, next_seq, sign_bundle, tenant_of_key};

/// Commands have a stream of their own, so that they use up no numbers of a detector with the same key.
pub const OPERATOR_STREAM: u32 = u32::MAX - 1;
/// Maximum number of sequence numbers tried for one event. Up to 8 commands can therefore use one key
/// concurrently.
const ATTEMPTS_MAX: u32 = 8;
/// A node gets 10 s to certify an outcome that another node has proven.
const LAG_MS: u32 = 10_000;
/// 4 bundles in flight keep the nodes busy. With more, a slow cluster would get each bundle through several nodes.
const BUNDLES_IN_FLIGHT: usize = 4;

/// An operator's key and a connection to its cluster. A session serves one task, because it reads the parameters once.
pub struct Session {
    /// The node that answers the session's questions.
    pub client: Client,
    /// The tenant of the key.
    pub tenant: String,
    /// The scope of the commands. It is the tenant at first.
    pub scope: String,
    /// The parameters of the chain.
    pub parameters: Parameters,
    /// [`Self::decide_all`] calls this function with the numbers of the decided commands and of all.
    pub on_progress: fn(usize, usize),
    pub(super) kid: Kid,
    cluster: Cluster,
    keys: KeySet,
    seq: u64,
    within_s: u64,
    /// The proven time of the chain. After clocks were set back, a command with this machine's time would have expired.
    chain_ms: u64,
}

impl Session {
    /// Connects with the registered keys from `file`. Each command waits `within_s` seconds for its outcome.
    pub async fn open(cluster: Cluster, keys: KeySet, file: &Path, within_s: u64) -> Result<Self, Failure> {
        let mut client = cluster.client().await?;
        let kid = keys.key_list().kid();
        let tenant = tenant_of_key(&mut client, &keys, file).await?;
        let seq = next_seq(&mut client, ProducerId { tenant: &tenant, kid }, OPERATOR_STREAM).await?;

        let row = client.row(keys::single(Space::Parameters), 0).await?;
        Ok(Self {
            client,
            scope: tenant.clone(),
            tenant,
            parameters: row.read::<Parameters>()?.unwrap_or_default(),
            on_progress: |_, _| {},
            kid,
            cluster,
            keys,
            seq,
            within_s,
            chain_ms: row.decision.time_us.ms(),
        })
    }

    /// Returns the date for a new command.
    pub fn now_ms(&self) -> u64 {
        now_ms().max(self.chain_ms)
    }

    /// Dates, numbers and signs commands.
    fn sign(&mut self, events: &[Event]) -> Result<Bundle, Failure> {
        let complete = |(event, offset): (&Event, u64)| Event {
            schema_version: 1,
            network: self.client.genesis().network.to_string(),
            tenant: self.tenant.clone(),
            producer: self.kid.0.as_bytes().to_vec(),
            stream: OPERATOR_STREAM,
            seq: self.seq.saturating_add(offset),
            created_at_ms: self.now_ms(),
            content_sha256: sha256(&[&event.payload]).as_bytes().to_vec(),
            ..event.clone()
        };
        let encoded = events.iter().zip(0..).map(complete).map(|event| event.encode_to_vec());
        let bundle = Bundle::decode(sign_bundle(&self.keys, encoded)?);

        self.seq = self.seq.saturating_add(events.len() as u64);
        bundle.map_err(|refusal| Failure::refused("the command is invalid and was not sent", refusal))
    }

    /// Sends the last report of a source of the key's owner.
    pub async fn retire(&mut self, source: &str) -> Result<ProvenItem, Failure> {
        // A node may only be behind, so the client would repeat a refused report until its time is over.
        if let Some(KeyRow { tenant, subject: owner, .. }) = self.client.key_row(self.kid).await?.read()?
            && let Ok(row) = self.client.row(keys::source(tenant.as_str(), owner.as_str(), source), 0).await
            && row.proof.value.is_none()
        {
            let remedy = "pass the gateway's key with --key; `cybermesh gateway list` names the producer of each source";
            return Err(Failure::not_found(format!("{owner} has no source {source}")).with_remedy(remedy));
        }

        let chain = self.cluster.chain.0.as_bytes().to_vec();
        let last = SourceReport { chain, retired: true, ..SourceReport::default() };
        let network = self.client.genesis().network.as_str();
        let event = source_event(network, &self.tenant, self.kid, source, now_ms(), &last);
        let bytes = sign_bundle(&self.keys, [event.encode_to_vec()])?;
        Ok(self.cluster.deliver(ItemKind::Event, bytes, self.within_s).await?.proven)
    }

    /// Sends an event until it has an outcome.
    pub async fn decide(&mut self, event: Event) -> Result<ProvenItem, Failure> {
        let mut attempts = 1;
        loop {
            let seq = self.seq;
            let bundle = self.sign(std::slice::from_ref(&event))?;
            let sent = self.cluster.deliver(ItemKind::Event, bundle.received().to_vec(), self.within_s).await;

            // A node that lied about the number would get a second signed command, which it could release later.
            let code =
                sent.as_ref().map_or_else(Failure::refusal_code, |sent| sent.proven.verified.outcome.code());
            let is_taken = match code {
                Some(Code::EventSeqTaken) => sent.is_ok(),
                Some(Code::EventSeqUsed) => self.is_taken(seq, bundle.first().id()).await?,
                _ => false,
            };
            if !is_taken || attempts == ATTEMPTS_MAX {
                return Ok(sent?.proven);
            }

            attempts += 1;
            self.skip_used_numbers().await?;
        }
    }

    async fn skip_used_numbers(&mut self) -> Result<(), Failure> {
        let producer = ProducerId { tenant: &self.tenant, kid: self.kid };
        self.seq = self.seq.max(next_seq(&mut self.client, producer, OPERATOR_STREAM).await?);
        Ok(())
    }

    /// Returns whether proven rows show that another event has used this number.
    async fn is_taken(&mut self, seq: u64, own: ItemId) -> Result<bool, Failure> {
        let producer = ProducerId { tenant: &self.tenant, kid: self.kid };
        let (group, offset) = Marks::place(seq);
        let of_group = keys::marks(producer, OPERATOR_STREAM, group);
        let until = Instant::now() + Duration::from_millis(LAG_MS.into());
        let mut backoff = Backoff::default();

        while Instant::now() < until {
            let marks = match self.client.get::<Stream>(keys::stream(producer, OPERATOR_STREAM)).await? {
                Some(stream) if Marks::place(stream.top).0 == group => stream.newest,
                _ => self.client.get::<Marks>(of_group.clone()).await?.unwrap_or_default(),
            };
            match marks.users.get(offset) {
                None | Some(0) => backoff.wait().await,
                Some(mark) => return Ok(*mark != Marks::of(own)),
            }
        }
        Ok(false)
    }

    /// Sends many commands in any order, and returns their ids when the session's node has all outcomes. The function signs
    /// no command twice, so it omits a bundle that the nodes refuse for its used numbers.
    pub async fn decide_all(&mut self, events: &[Event]) -> Result<Vec<ItemId>, Failure> {
        self.skip_used_numbers().await?;
        let cluster = &self.cluster.clone();
        let Self { within_s, on_progress, .. } = *self;

        // A bundle is dated when its turn comes, because commands expire.
        let deliveries = events.chunks(BUNDLE_EVENTS_MAX).map(|bundle| {
            let signed = self.sign(bundle);
            async move {
                let bundle = signed?;
                let sent = cluster.deliver(ItemKind::Event, bundle.received().to_vec(), within_s).await?;
                Ok::<_, Failure>((bundle, sent.proven.verified))
            }
        });

        let mut deliveries = futures::stream::iter(deliveries).buffer_unordered(BUNDLES_IN_FLIGHT);
        let mut decided: Vec<ItemId> = Vec::new();
        let mut newest = None;
        while let Some(delivery) = deliveries.next().await {
            let (bundle, receipt) = match delivery {
                Err(failure) if failure.refusal_code() == Some(Code::EventSeqUsed) => continue,
                delivery => delivery?,
            };
            decided.extend(bundle.events().iter().map(|event| event.id()));
            newest = newest.max(Some((receipt.height, receipt.item)));
            on_progress(decided.len(), events.len());
        }
        drop(deliveries);

        if let Some((_, Some(id))) = newest {
            self.outcome_at_own_node(id).await?;
        }
        Ok(decided)
    }

    /// Waits for the proven outcome of a decided command.
    pub async fn outcome_at_own_node(&mut self, id: ItemId) -> Result<Outcome, Failure> {
        Ok(self.client.item(id, LAG_MS).await?.ok_or_else(lags)?.verified.outcome)
    }
}

pub(super) fn lags() -> Failure {
    Failure::not_found("the node has not reached the request's height")
}
