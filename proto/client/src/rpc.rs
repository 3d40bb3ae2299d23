//! Sends requests to one node, and verifies the replies with [`cybermesh_verify::replies`].

use std::collections::BTreeMap;
use std::time::Duration;

use cybermesh_answers::VerifiedBlock;
use cybermesh_api::pb::node_client::NodeClient;
use cybermesh_api::pb::query_client::QueryClient;
use cybermesh_api::{ANSWER_BYTES_MAX, pb};
use cybermesh_keys::Fast;
use cybermesh_model::rows::keys::Bounds;
use cybermesh_proto::audit::AuditLeaf;
use cybermesh_proto::consensus::{Decision, EpochChange, Item, ItemKind};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::genesis::{Genesis, TrustedGenesis};
use cybermesh_proto::receipt::Receipt;
use cybermesh_proto::state_proof::StateProof;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{ChainId, Code, Digest, Epoch, ItemId, Outcome, Refusal};
use cybermesh_verify::replies::{self, CheckedReceipt, ClaimedDecision};
use cybermesh_verify::{EpochMemory, LightClient, PureRust, Trust, VerifiedReceipt};
use futures::{StreamExt as _, stream};
use tokio::time::Instant;

use super::{Channels, ClientError, Endpoint, NodeChannel};
use crate::error::{Result, reply_of};
use crate::traffic::{Position, Traffic};

/// A client makes at most 64 calls at once, half of what a node allows for a connection.
pub const CALLS_MAX: usize = 64;

/// A connection to one node, with the epochs that the client has verified so far.
#[derive(Clone)]
pub struct Client {
    name: String,
    channel: NodeChannel,
    pub(super) node: NodeClient<NodeChannel>,
    light_client: LightClient,
}

/// The proven value of one state key at one height.
pub struct ProvenRow {
    /// The decision whose state root the proof leads to.
    pub decision: Decision,
    /// The proof: key, value, path.
    pub proof: StateProof,
}

/// An item whose outcome is proven.
pub struct ProvenItem {
    /// The requested id, which is that of `item` or of `redriven`.
    pub id: ItemId,
    /// The verified content of the receipt.
    pub verified: VerifiedReceipt,
    /// The signed event, or any other item as it was received.
    pub item: Item,
    /// The requested event, if `item` is the redrive that applied this event.
    pub redriven: Option<SignedEvent>,
    /// The encoded receipt, for later offline verification.
    pub receipt: Vec<u8>,
}

/// The values of proven rows, by their keys.
pub type Values = BTreeMap<Vec<u8>, Vec<u8>>;

impl Client {
    /// Connects to a node, fetches its genesis, and verifies the genesis against `chain`.
    pub async fn connect(channels: &Channels, node: &Endpoint, chain: ChainId) -> Result<Self> {
        Self::connect_observed(channels, node, chain, &Traffic::default()).await
    }

    pub(crate) async fn connect_observed(
        channels: &Channels,
        node: &Endpoint,
        chain: ChainId,
        traffic: &Traffic,
    ) -> Result<Self> {
        let channel = NodeChannel {
            traffic: traffic.clone(),
            ..channels.open(node).await?
        };
        let mut client =
            NodeClient::new(channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let name = node.name.clone();
        let genesis = reply_of(&name, client.genesis(pb::GenesisRequest {}).await)?.genesis;

        // Every later check rests on the genesis. It must hash to the chain id, or a node could
        // present a chain whose validators it controls.
        let genesis = TrustedGenesis::read(&genesis, chain).map_err(|refusal| {
            let refusal = match decode_canonical::<Genesis>(&genesis) {
                Ok(other) if other.head().chain() != chain => {
                    let note = format!("it serves the chain {}, not {chain}", other.head().chain());
                    Refusal::new(Code::ChainOther, note)
                }
                _ => refusal,
            };
            ClientError::invalid_reply(&name, refusal)
        })?;

        Ok(Self {
            name,
            channel,
            node: client,
            light_client: LightClient::new(genesis),
        })
    }

    /// Lets the connection record its observations for another attempt.
    pub(crate) fn observed_by(mut self, traffic: &Traffic) -> Self {
        self.channel.traffic = traffic.clone();
        self.node = NodeClient::new(self.channel()).max_decoding_message_size(ANSWER_BYTES_MAX);
        self
    }

    /// Takes over the epochs that a clone of this connection has verified.
    pub(crate) fn catch_up(&mut self) {
        let epochs = self.channel.traffic.lock().epochs.take();
        if let Some(epochs) = epochs.filter(|epochs| epochs.epoch() > self.light_client.epoch()) {
            self.light_client = epochs;
        }
    }

    /// Dates the running query by a decision that the caller has verified itself, and that the node
    /// has presented as its newest.
    pub fn date_by(&self, decision: &Decision) {
        self.channel.traffic.note_position(Position::of(decision));
    }

    /// Returns the connection, for the calls of another service.
    #[must_use]
    pub fn channel(&self) -> NodeChannel {
        self.channel.clone()
    }

    /// Refuses from now on what contradicts the epoch ends of an earlier connection.
    pub fn remember(&mut self, memory: &EpochMemory) -> Result<()> {
        let remembered = self.light_client.remember(memory);
        self.check(remembered)
    }

    /// The node's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the genesis and the epochs verified so far.
    #[must_use]
    pub const fn light_client(&self) -> &LightClient {
        &self.light_client
    }

    /// Returns the verified genesis.
    pub fn genesis(&self) -> &Genesis {
        self.light_client.genesis().genesis()
    }

    /// Returns the raw gRPC client, which verifies nothing.
    pub const fn raw(&mut self) -> &mut NodeClient<NodeChannel> {
        &mut self.node
    }

    /// Returns the raw client of the service `Query`, which verifies nothing.
    #[must_use]
    pub fn queries(&self) -> QueryClient<NodeChannel> {
        QueryClient::new(self.channel()).max_decoding_message_size(ANSWER_BYTES_MAX)
    }

    /// Returns the node's unproven status and its newest certified decision, which is verified.
    pub async fn status(&mut self) -> Result<(pb::Status, Option<Decision>)> {
        let status = self.reply_of(
            self.queries()
                .get_status(pb::GetStatusRequest {
                    proof: true,
                    bridge_problem: None,
                })
                .await,
        )?;
        let newest = match &status.proof {
            Some(proof) => Some(self.prove(proof.decision.as_ref(), 0).await?),
            // A new chain is still in the state of its genesis.
            None => {
                let time_ms = self.genesis().time_us.ms();
                self.channel.traffic.note_position(Position {
                    time_ms,
                    ..Position::default()
                });
                None
            }
        };
        // The chain id and the proven height replace what the node claims about them.
        Ok((
            status.verified(self.light_client.genesis().chain(), newest.as_ref()),
            newest,
        ))
    }

    /// Returns the node's newest certified decision.
    pub async fn newest_decision(&mut self) -> Result<Decision> {
        let (_, newest) = self.status().await?;
        newest
            .ok_or_else(|| ClientError::unreachable(&self.name, "it has no certified decision yet"))
    }

    /// Returns the node's unproven report about this client's principal and rights.
    pub async fn identity(&mut self) -> Result<pb::IdentityReply> {
        let answer = self.node.identity(pb::IdentityRequest {}).await;
        self.reply_of(answer)
    }

    /// Returns the node's unproven report about its peers.
    pub async fn peers(&mut self) -> Result<Vec<pb::Peer>> {
        let answer = self.node.peers(pb::PeersRequest {}).await;
        Ok(self.reply_of(answer)?.peers)
    }

    /// Reads a state key at a recent `height`; 0 means the newest certified height.
    pub async fn row(&mut self, key: Vec<u8>, height: u64) -> Result<ProvenRow> {
        let answer = self
            .node
            .row(pb::RowRequest {
                key: key.clone(),
                height,
            })
            .await;
        let reply = self.reply_of(answer)?;
        let decision = self.prove(reply.decision.as_ref(), height).await?;

        // The proof must be about this key and lead to the state root of the decision. A node can
        // then neither forge the value, nor deny the row, nor answer with another one.
        let proof = self.check(replies::check_row(&reply.proof, &key, &decision))?;
        Ok(ProvenRow { decision, proof })
    }

    /// Reads at most 200 keys at the newest certified height. Each key that the answer leaves out
    /// is proven absent.
    pub async fn values(&mut self, keys: Vec<Vec<u8>>) -> Result<(Decision, Values)> {
        let answer = self
            .node
            .rows(pb::RowsRequest {
                keys: keys.clone(),
                ..Default::default()
            })
            .await;
        let reply = self.reply_of(answer)?;
        let decision = self.prove(reply.decision.as_ref(), 0).await?;

        // Without this check, a node could make the last rows look absent by leaving out their
        // proofs.
        if reply.proofs.len() != keys.len() {
            return Err(self.mismatch("the reply lacks the proof of a key"));
        }

        let mut values = BTreeMap::new();
        for (key, proof) in keys.into_iter().zip(&reply.proofs) {
            // Each proof must be about its own key, so a node cannot answer with other rows.
            let row = self.check(replies::check_row(proof, &key, &decision))?;
            if let Some((key, value)) = key_and_value(row) {
                values.insert(key, value);
            }
        }
        Ok((decision, values))
    }

    /// Fails unless the node lets this client submit, and follow heights.
    pub async fn may_submit_and_follow(&mut self) -> Result<()> {
        let answer = self.node.heights(pb::HeightsRequest::default()).await;
        self.reply_of(answer)?;

        // An empty stream tests the right to submit without submitting anything.
        let answer = self.node.load(stream::empty::<pb::LoadRequest>()).await;
        self.reply_of(answer)?;
        Ok(())
    }

    /// Returns the verified changes that end the first `count` epochs.
    pub async fn epoch_changes(mut self, count: u64) -> Result<Vec<EpochChange>> {
        self.light_client = LightClient::new(self.light_client.genesis().clone());
        let mut changes = Vec::new();
        while self.light_client.epoch().get() < count {
            for bytes in self.follow().await? {
                changes.push(self.check(decode_canonical::<EpochChange>(&bytes))?);
            }
        }

        // The last reply may have gone beyond the wanted epochs.
        changes.retain(|change| change.decision.epoch.get() < count);
        Ok(changes)
    }

    /// Reads one page of a half-open key range, and returns the start of the next page. Each row is
    /// proven, but completeness is not.
    pub async fn rows(
        &mut self,
        range: Bounds,
        height: u64,
    ) -> Result<(Decision, Vec<StateProof>, Option<Vec<u8>>)> {
        let (from, below) = range.clone();
        let request = pb::RowsRequest {
            from,
            below,
            height,
            ..Default::default()
        };
        let answer = self.node.rows(request).await;
        let reply = self.reply_of(answer)?;
        let decision = self.prove(reply.decision.as_ref(), height).await?;

        // A node can neither forge a row, nor add one from outside the range, nor send the client
        // back to rows that it has already read.
        let rows = self.check(replies::check_rows(
            &reply.proofs,
            &reply.next,
            &range,
            &decision,
        ))?;
        let next = if reply.next.is_empty() {
            None
        } else {
            Some(reply.next)
        };
        Ok((decision, rows, next))
    }

    /// Reads all pages of a key range at one height. Each row is proven, but completeness is not.
    pub async fn all_rows(
        &mut self,
        (from, below): Bounds,
        height: u64,
    ) -> Result<(Decision, Values)> {
        let (decision, mut rows, mut next) = self.rows((from, below.clone()), height).await?;

        // Later pages must have the height of the first, so that a node cannot mix two states.
        while let Some(from) = next {
            let (_, page, after) = self
                .rows((from, below.clone()), decision.height.get())
                .await?;
            // Each page but the last must add a proven row, or a node could send empty pages for
            // ever.
            if page.is_empty() && after.is_some() {
                return Err(self.mismatch("a page of rows is empty but is not the last page"));
            }
            rows.extend(page);
            next = after;
        }
        Ok((
            decision,
            rows.into_iter().filter_map(key_and_value).collect(),
        ))
    }

    /// Reads a block and a range of its items; height 0 means the newest certified block.
    pub async fn block(&mut self, height: u64, first: u32, items: u32) -> Result<VerifiedBlock> {
        Ok(self.block_with_proof(height, first, items).await?.0)
    }

    pub(super) async fn block_with_proof(
        &mut self,
        height: u64,
        first: u32,
        items: u32,
    ) -> Result<(VerifiedBlock, pb::Proof)> {
        let mut proof = self.unverified_height(height, first.into(), items).await?;
        let block = proof.block.take().unwrap_or_default();
        let decision = self.prove(block.decision.as_ref(), height).await?;

        // The block and its items must match the hashes in the decision, so a node can alter none.
        let block = self.check(VerifiedBlock::new(decision, &block, first))?;
        Ok((block, proof))
    }

    /// Returns a page of a block as the node sends it.
    pub async fn unverified_height(
        &self,
        height: u64,
        first: u64,
        items: u32,
    ) -> Result<pb::Proof> {
        let page_token = first.to_string();
        let request = pb::GetHeightRequest {
            height,
            page_size: Some(items),
            page_token,
            proof: true,
        };
        Ok(self
            .reply_of(self.queries().get_height(request).await)?
            .proof
            .unwrap_or_default())
    }

    /// Reads audit leaves from `from_index`, with the inclusion path of the last leaf. The list is
    /// empty past the end of the log. A `limit` of 0 selects the node's limit.
    pub async fn audit_leaves(
        &mut self,
        from_index: u64,
        limit: u32,
    ) -> Result<(Decision, Vec<AuditLeaf>, Vec<Digest>)> {
        let answer = self
            .node
            .audit_leaves(pb::AuditLeavesRequest {
                from_index,
                limit,
                height: 0,
            })
            .await;
        let reply = self.reply_of(answer)?;
        let decision = self.prove(reply.decision.as_ref(), 0).await?;

        // The path proves the last leaf, and each leaf has the hash of the one before. A node can
        // therefore neither drop, swap nor alter a leaf, nor end the log before the decision does.
        let (leaves, path) = self.check(replies::check_audit_leaves(
            &reply.leaves,
            &reply.path,
            from_index,
            &decision,
        ))?;
        Ok((decision, leaves, path.to_vec()))
    }

    /// Returns a page of the events that match a filter. The page is unproven; [`Self::past_item`]
    /// proves an event.
    pub async fn list_events(&self, request: pb::ListEventsRequest) -> Result<pb::EventList> {
        self.reply_of(self.queries().list_events(request).await)
    }

    /// Returns the node's unproven counts of the events that match a filter.
    pub async fn count_events(&self, request: pb::CountEventsRequest) -> Result<pb::Counts> {
        self.reply_of(self.queries().count_events(request).await)
    }

    /// Returns an unproven page of the changes of rules and pending rules.
    pub async fn list_rule_changes(
        &self,
        request: pb::ListRuleChangesRequest,
    ) -> Result<pb::RuleChangeList> {
        self.reply_of(self.queries().list_rule_changes(request).await)
    }

    /// Returns the outcome and receipt of an item. For a redriven event, the outcome belongs to the
    /// redrive. The function returns `None` if the node has no certified outcome within `wait_ms`,
    /// or has pruned it.
    pub async fn item(&mut self, id: ItemId, wait_ms: u32) -> Result<Option<ProvenItem>> {
        match self.receipt(id, wait_ms).await {
            Err(ClientError::Refused { refusal, .. }) if refusal.code == Code::ApiPruned => {
                Ok(None)
            }
            result => result,
        }
    }

    /// Works like [`Self::item`] without waiting, but fails with `api.pruned` if the outcome may be
    /// pruned.
    pub async fn past_item(&mut self, id: ItemId) -> Result<Option<ProvenItem>> {
        self.receipt(id, 0).await
    }

    /// Returns the error for an item whose outcome the node lacks.
    pub fn no_outcome(&self, id: ItemId) -> ClientError {
        let note = format!("{} has no certified outcome for {id}", self.name);
        ClientError::refused(&self.name, Refusal::new(Code::ApiNotFound, note))
    }

    /// Returns the unproven outcomes of many items, and omits an item that has no outcome after
    /// `wait`.
    pub async fn outcomes(
        &self,
        ids: impl Iterator<Item = ItemId>,
        wait: Duration,
    ) -> BTreeMap<ItemId, Result<Outcome>> {
        let started = Instant::now();
        let calls = stream::iter(ids).map(|id| async move {
            // All calls share one deadline, so a call that starts late waits less.
            let remaining = wait.saturating_sub(started.elapsed());
            (id, self.reported_outcome(id, remaining).await)
        });
        let mut replies = calls.buffer_unordered(CALLS_MAX);

        let mut outcomes = BTreeMap::new();
        while let Some((id, reply)) = replies.next().await {
            let reply = match reply {
                Ok(Some(outcome)) => Ok(outcome),
                Ok(None) => continue,
                Err(error) => Err(error),
            };
            outcomes.insert(id, reply);
        }
        outcomes
    }

    /// Returns the unproven outcome of one item. A number too large for an outcome counts as none.
    async fn reported_outcome(&self, id: ItemId, wait: Duration) -> Result<Option<Outcome>> {
        let wait_ms = wait.as_millis().try_into().unwrap_or(u32::MAX);
        let request = pb::ItemRequest {
            wait_ms,
            receipt: false,
            ..receipt_request(id)
        };
        let reply = self.reply_of(self.node.clone().item(request).await)?;
        let Some(decided) = reply.decided else {
            return Ok(None);
        };
        Ok(u16::try_from(decided.outcome).ok().map(Outcome))
    }

    async fn receipt(&mut self, id: ItemId, wait_ms: u32) -> Result<Option<ProvenItem>> {
        let answer = self
            .node
            .item(pb::ItemRequest {
                wait_ms,
                ..receipt_request(id)
            })
            .await;
        let Some(decided) = self.reply_of(answer)?.decided else {
            return Ok(None);
        };

        // Only the receipt counts. The outcome that the node reports beside it has no proof.
        let (proven, _) = self.check_receipt(decided.receipt, id)?;
        Ok(Some(proven))
    }

    /// Verifies a receipt from the genesis on. A node can neither forge the outcome, nor answer
    /// with the receipt of another item, nor leave out the payload of an event.
    pub fn check_receipt(&self, bytes: Vec<u8>, id: ItemId) -> Result<(ProvenItem, Receipt)> {
        // A receipt brings its own epoch changes, so retired validators could leave out the one
        // that ended their epoch.
        let memory = self.light_client.memory();
        let trust = Trust {
            chain: memory.chain,
            memory: Some(&memory),
            producer: None,
        };
        let CheckedReceipt {
            verified,
            receipt,
            redriven,
        } = self.check(replies::check_item(&bytes, id, trust, &PureRust))?;
        Ok((
            ProvenItem {
                id,
                verified,
                item: receipt.leaf.item.clone(),
                redriven,
                receipt: bytes,
            },
            receipt,
        ))
    }

    /// Submits an item, and returns its id, or for a bundle the id of its first event. Admission is
    /// not proven; [`Self::item`] proves the outcome.
    pub async fn submit(&self, item: &Item) -> Result<ItemId> {
        use pb::submit_request::Item as Sent;
        let id = first_id(item).map_err(ClientError::unsent)?;
        let bytes = item.bytes().to_vec();
        let sent = match item.kind() {
            ItemKind::Event => Sent::Bundle(bytes),
            ItemKind::Governance => Sent::Governance(bytes),
            ItemKind::Redrive => Sent::Redrive(bytes),
            ItemKind::Evidence | ItemKind::Report => {
                let note = "only validators submit evidence and reports";
                return Err(ClientError::unsent(Refusal::new(Code::ApiArgument, note)));
            }
        };

        let answer = self
            .node
            .clone()
            .submit(pb::SubmitRequest { item: Some(sent) })
            .await;
        let reply = self.reply_of(answer)?;

        // The client has computed the id itself, so a node cannot make it wait for another item.
        let confirms_id = reply
            .ids
            .first()
            .is_some_and(|first| first == id.0.as_bytes());
        if !confirms_id {
            return Err(self.mismatch("the reply has the id of another item"));
        }
        Ok(id)
    }

    /// Verifies the decision in a reply, after fetching and verifying any missing epoch changes. A
    /// `height` of 0 accepts every height.
    pub async fn prove(&mut self, proven: Option<&pb::Proven>, height: u64) -> Result<Decision> {
        // A node must not escape the checks by sending no proof at all.
        let Some(pb::Proven {
            decision,
            certificate,
            newer,
            path,
        }) = proven
        else {
            let refusal = Refusal::new(Code::WireMalformed, "the reply contains no decision");
            return Err(ClientError::invalid_reply(&self.name, refusal));
        };
        let claimed = self.check(ClaimedDecision::decode(decision, certificate, newer, path))?;

        // Each round enters a proven epoch or fails, so a made-up epoch cannot keep the loop
        // running.
        while self.light_client.epoch() < claimed.epoch() {
            self.follow().await?;
        }

        // This refuses a decision that no quorum has signed, one from validators that the client
        // knows to be retired, and a valid decision of another height than the requested one.
        let checked = claimed.check(&mut self.light_client, height, &Fast);
        let decision = self.check(checked)?;

        // An old decision has valid proofs too, so the cluster checks the age of each result.
        if height == 0 {
            self.date_by(&decision);
        }
        Ok(decision)
    }

    /// Enters the next epoch if the proven `decision` ends its epoch, so that the client knows the
    /// new committee.
    pub async fn follow_past(&mut self, decision: &Decision) -> Result<()> {
        if decision.ends_epoch() && self.light_client.epoch() == decision.epoch {
            self.follow().await?;
        }
        Ok(())
    }

    /// Enters at least one further epoch, and returns the encoded changes.
    async fn follow(&mut self) -> Result<Vec<Vec<u8>>> {
        let epoch_changes = self
            .unverified_epoch_changes(self.light_client.epoch())
            .await?;

        // The validators of each epoch must have certified its change, so a node cannot bring in
        // validators of its own. An empty list is refused, too.
        let followed = replies::follow_epochs(&mut self.light_client, &epoch_changes, &PureRust);
        self.check(followed)?;
        self.channel.traffic.lock().epochs = Some(self.light_client.clone());
        Ok(epoch_changes)
    }

    pub(crate) async fn unverified_epoch_changes(&mut self, from: Epoch) -> Result<Vec<Vec<u8>>> {
        let answer = self
            .node
            .epoch_changes(pb::EpochChangesRequest {
                from_epoch: from.get(),
            })
            .await;
        Ok(self.reply_of(answer)?.epoch_changes)
    }

    /// Takes the message out of the answer to a raw call.
    pub fn reply_of<T>(&self, answer: Result<tonic::Response<T>, tonic::Status>) -> Result<T> {
        let reply = reply_of(&self.name, answer);
        if reply.as_ref().is_err_and(ClientError::is_denial) {
            self.note_withheld();
        }
        reply
    }

    /// Notes that the node has withheld something. The query may go on without it, but then needs a
    /// second node.
    pub(crate) fn note_withheld(&self) {
        self.channel.traffic.lock().was_denied = true;
    }

    /// Blames this node for a failed check of its reply.
    pub fn check<T>(&self, result: Result<T, Refusal>) -> Result<T> {
        result.map_err(|refusal| ClientError::invalid_reply(&self.name, refusal))
    }

    /// Returns the error for a reply that contradicts its request or a proof.
    pub fn mismatch(&self, what: &'static str) -> ClientError {
        ClientError::invalid_reply(&self.name, replies::mismatch(what))
    }
}

fn receipt_request(id: ItemId) -> pb::ItemRequest {
    pb::ItemRequest {
        id: id.0.as_bytes().to_vec(),
        receipt: true,
        ..pb::ItemRequest::default()
    }
}

/// Returns the id of an item, or of a bundle's first event. A malformed item has none.
pub(crate) fn first_id(item: &Item) -> Result<ItemId, Refusal> {
    match item {
        Item::Event(bytes) => bytes.bundle().map(|bundle| bundle.first().id()),
        _ => item.identity(),
    }
}

/// Returns the key and the value of a proven row, or `None` if the row is proven absent.
fn key_and_value(row: StateProof) -> Option<(Vec<u8>, Vec<u8>)> {
    Some((row.key.as_slice().to_vec(), row.value?.as_slice().to_vec()))
}
