//! Submits the bundles and motions of a bridge or a gateway, over lasting connections.
//!
//! These clients may not read receipts, so outcomes are checked against the rows of the stream
//! instead. A request goes on until it has an answer that f lying nodes cannot have made up. A node
//! can therefore delay a bundle by a second, or by up to 8 s right after a slow delivery, but can
//! neither drop it nor get it refused. The caller bounds the number of its requests, and cancels
//! one by dropping it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cybermesh_model::rows::{KeyRow, RowName, Space, keys};
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::event::Bundle;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::{Code, ItemId, Outcome, Refusal};
use cybermesh_service::Failure;

use super::Cluster;
use super::link::{BundleReport, Link, Rows};
use super::read::Begin;
use super::reading::Reply;
use super::votes::{Delivery, Number, StreamRows, Vote};
use crate::error::Result;
use crate::race::{Order, Race};
use crate::readers::check_recent;
use crate::traffic::Position;
use crate::{Client, ClientError};

/// A node gets 5 s for the outcome of a motion, before it is asked again.
const MOTION_WAIT: Duration = Duration::from_secs(5);

impl Cluster {
    /// Submits a bundle until its events have used their numbers, or the nodes agree that they do
    /// not take it. The result has one number for each event.
    pub async fn submit_bundle(&self, bundle: &Arc<Bundle>) -> Delivery<Vec<Number>> {
        self.submit_in(&self.shared.order, bundle).await
    }

    /// Works like [`Self::submit_bundle`], for a bundle that other clients read from the same Kafka
    /// partition. All of them begin at one node, whose pool knows the copies. Different nodes would
    /// each order and store their own copy.
    pub async fn submit_from_partition(
        &self,
        partition: u32,
        bundle: &Arc<Bundle>,
    ) -> Delivery<Vec<Number>> {
        let orders = &self.shared.partition_orders;
        let Some(index) = (partition as usize).checked_rem(orders.len()) else {
            return self.submit_bundle(bundle).await;
        };
        let now = tokio::time::Instant::now();
        orders[index]
            .run(now, async |order: &Order| {
                self.submit_in(order, bundle).await
            })
            .await
    }

    async fn submit_in(&self, order: &Order, bundle: &Arc<Bundle>) -> Delivery<Vec<Number>> {
        self.agree(order, |node, _| self.vote(node, bundle)).await.1
    }

    /// Submits an encoded motion until enough nodes report the same outcome or refusal.
    pub async fn submit_motion(&self, id: ItemId, bytes: &[u8]) -> Result<(), Refusal> {
        let attempt = |node, traffic| async move {
            vote_on_motion(self.connection(node, &traffic).await?, id, bytes).await
        };
        loop {
            match self.agree(&self.shared.order, attempt).await.1 {
                Delivery::Decided(()) => return Ok(()),
                Delivery::Refused(refusal) => return Err(refusal),
                Delivery::Busy => {}
            }
        }
    }

    /// Waits until f + 1 nodes have proven a row. The wait has no end if the client lists too few
    /// nodes.
    pub async fn reach_enough(&self) {
        let mut race = Race::new(&self.shared.order, |node, _| {
            self.rows_at(node, [keys::single(Space::Parameters)].into())
        });
        let mut reached = BTreeSet::new();
        loop {
            match race.next().await {
                (node, Ok(_)) => reached.extend([node]),
                (node, Err(error)) => self.skip_node(node, error.into()),
            }

            // The quorum shrinks to fit a short list of nodes, so the chain's own f is checked as
            // well.
            if reached.len() >= self.quorums().honest && reached.len() > self.known().faults {
                for node in race.silent() {
                    self.skip_silent(node);
                }
                return;
            }
        }
    }

    /// Reads at most 200 rows over the lasting connections. The call refuses a state of over a
    /// minute ago, which could hide used numbers and changed rights.
    pub async fn recent_rows(&self, keys: &BTreeSet<Vec<u8>>) -> Result<Arc<Rows>, Failure> {
        let attempt = |node, _| async move {
            let result = self
                .link(node)
                .rows(keys.clone())
                .await
                .map_err(Failure::from);
            let reply = Reply {
                position: result
                    .as_ref()
                    .ok()
                    .map(|rows| Position::of(&rows.decision)),
                faults: result.as_ref().map_or(0, |rows| rows.faults),
                ..self.reply_of(node, result.as_ref().err())
            };
            (result, reply)
        };
        let rows = self.read_by(Begin::OneNode, attempt).await?;
        check_recent(&rows.decision)?;
        Ok(rows)
    }

    /// Proves the numbers of a bundle, without submitting it.
    pub async fn numbers(&self, bundle: &Bundle) -> Result<Vec<Number>, Failure> {
        let stream = StreamRows::of(bundle);
        let rows = self.recent_rows(&stream.keys()).await?;
        Ok(stream.numbers(&rows, &BundleReport::default())?)
    }

    /// Returns the error for an answer that does not help.
    fn unusable(&self, node: usize, code: Code, note: String) -> ClientError {
        ClientError::refused(&self.nodes[node].name, Refusal::new(code, note))
    }

    /// Submits a bundle to one node, and checks its report against proven rows as far as possible.
    async fn vote(&self, node: usize, bundle: &Arc<Bundle>) -> Result<Vote<Vec<Number>>> {
        let mut report = self.link(node).load(Arc::clone(bundle)).await?;
        // The refusal `event.seq_used` is checked against the rows below, like a reported outcome.
        if let Some(refusal) = report
            .refusal
            .take_if(|refusal| refusal.code != Code::EventSeqUsed)
        {
            return self.vote_of_refusal(node, bundle, refusal).await;
        }

        let stream = StreamRows::of(bundle);
        let rows = self.rows_at(node, stream.keys()).await?;
        let numbers = stream.numbers(&rows, &report)?;

        // A node that calls a dropped bundle decided would make the producer lose its events. The
        // state must therefore show every number as used.
        if numbers.contains(&Number::Unused) {
            let note = "its state does not prove the outcomes that it has reported".into();
            return Err(self.unusable(node, Code::NodeOldProof, note));
        }
        Ok(Vote::of_used(bundle, numbers, &report))
    }

    /// Turns a node's refusal into its vote, or into an error if the refusal must not count.
    async fn vote_of_refusal(
        &self,
        node: usize,
        bundle: &Bundle,
        refusal: Refusal,
    ) -> Result<Vote<Vec<Number>>> {
        if is_pool_full(refusal.code) {
            return Ok(Vote::busy());
        }
        // Several honest nodes may be stopping at once. That must not get a valid bundle refused.
        if concerns_the_node(refusal.code) {
            return Err(self.unusable(node, refusal.code, refusal.note.into()));
        }
        // A node that calls the key unknown must prove it with a recent state.
        if refusal.code == Code::AuthnDenyUnknownKey && self.shows_valid_key(node, bundle).await? {
            return Err(self.unusable(node, refusal.code, "its own state has the key".into()));
        }
        Ok(Vote::refused(refusal))
    }

    /// Returns whether the node's state has the bundle's key as a valid producer key. A state that
    /// is known to be outdated is an error.
    async fn shows_valid_key(&self, node: usize, bundle: &Bundle) -> Result<bool> {
        let key = RowName::Key(bundle.seal().producer()).key();
        let floor = self.known().position;
        let rows = self.rows_at(node, [key.clone()].into()).await?;
        if Position::of(&rows.decision) < floor || check_recent(&rows.decision).is_err() {
            let note = format!("its state of height {} is outdated", rows.decision.height);
            return Err(self.unusable(node, Code::NodeOldProof, note));
        }

        let Some(row) = rows.get::<KeyRow>(&key)? else {
            return Ok(false);
        };
        Ok(row.role.signs_as() == Role::Producer && row.at(rows.decision.height).is_some())
    }

    /// Reads proven rows of any age from one node.
    async fn rows_at(&self, node: usize, keys: BTreeSet<Vec<u8>>) -> Result<Arc<Rows>> {
        let rows = self.link(node).rows(keys).await?;
        let position = Position::of(&rows.decision);
        let mut known = self.known();
        if position > known.position {
            known.position = position;
            known.faults = rows.faults;
        }
        Ok(rows)
    }

    /// Returns the link to a node, and opens a new one if the last has ended.
    fn link(&self, node: usize) -> Arc<Link> {
        let links = &mut self.known().links;
        links.retain(|_, link| !link.has_ended());
        let link = links.entry(node).or_insert_with(|| {
            // The task must not own the cluster, which owns the task.
            let (channels, endpoint, chain) =
                (self.channels.clone(), self.nodes[node].clone(), self.chain);
            let connect = async move { Client::connect(&channels, &endpoint, chain).await };
            Arc::new(Link::open(
                &self.nodes[node].name,
                connect,
                self.proof_interval,
            ))
        });
        Arc::clone(link)
    }
}

/// Submits a motion to one node, and returns what that node says has become of it.
async fn vote_on_motion(client: Client, id: ItemId, bytes: &[u8]) -> Result<Vote<()>> {
    // A motion that is decided already needs no further block. An outcome that is not final
    // belongs to a copy with other signatures, so this copy is still submitted.
    if let Some(outcome) = reported_outcome(&client, id, Duration::ZERO).await?
        && outcome.is_final()
    {
        return Ok(vote_of_outcome(id, outcome));
    }

    let Some(item) = ItemKind::Governance.item(bytes.to_vec()) else {
        return Err(ClientError::unsent(Refusal::new(
            Code::GovernanceTooLarge,
            "the motion",
        )));
    };
    match client.submit(&item).await {
        Ok(_) => {}
        // Only a refusal of the motion itself is a vote. After any other, the race goes on.
        Err(ClientError::Refused { refusal, .. })
            if !concerns_the_node(refusal.code) && !is_pool_full(refusal.code) =>
        {
            return Ok(Vote::refused(refusal));
        }
        Err(error) => return Err(error),
    }

    match reported_outcome(&client, id, MOTION_WAIT).await? {
        Some(outcome) => Ok(vote_of_outcome(id, outcome)),
        None => Err(client.no_outcome(id)),
    }
}

/// Returns the unproven outcome of an item, or `None` if the node has none within `wait`.
async fn reported_outcome(client: &Client, id: ItemId, wait: Duration) -> Result<Option<Outcome>> {
    match client.outcomes([id].into_iter(), wait).await.remove(&id) {
        Some(Ok(outcome)) => Ok(Some(outcome)),
        // A node that has pruned gives this refusal for each id that it does not know.
        Some(Err(error)) if error.refusal_code() == Some(Code::ApiPruned) => Ok(None),
        Some(Err(error)) => Err(error),
        None => Ok(None),
    }
}

fn vote_of_outcome(id: ItemId, outcome: Outcome) -> Vote<()> {
    // A node reports `governance.repeated` only if it lacks the first outcome, which may have been
    // a rejection.
    if outcome == Code::GovernanceApplied {
        Vote::reported(())
    } else {
        Vote::refused(outcome.refusal(&format!("the motion {id}")))
    }
}

/// Returns whether the node's pool, or the producer's share of it, is full.
const fn is_pool_full(code: Code) -> bool {
    matches!(code, Code::MempoolFull | Code::MempoolShare)
}

/// Returns whether a refusal says nothing about the bundle.
fn concerns_the_node(code: Code) -> bool {
    let family = code.name().split('.').next();
    matches!(code, Code::AuthzDenyPermission | Code::WireVersion)
        || matches!(
            family,
            Some("node" | "api" | "batch" | "epoch" | "protocol")
        )
}
