//! Builds answers from proven rows. The node's readable fields are dropped, unless the answer marks
//! them as unproven.
//!
//! A node proves a height only for some seconds. A read of several calls therefore begins again at
//! a newer height when the node answers `api.pruned`.

use cybermesh_answers::evidence::{LINKS_MAX, applied, are_linked, is_finding};
use cybermesh_answers::{Error, ProvenRows, Question, State};
use cybermesh_api::pb;
use cybermesh_model::rows::{Space, keys};
use cybermesh_model::subject::Subject;
use cybermesh_proto::Digest;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::event_type::{FINDING_URN, VERDICTS};
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{Code, ItemId};
use cybermesh_service::Failure;
use cybermesh_verify::SubtreeList;
use cybermesh_verify::replies::check_row;
use futures::future::join_all;

use crate::error::Result;
use crate::rpc::ProvenItem;
use crate::{Client, ClientError};

/// A read begins at most 3 times, so that a node cannot keep a client busy for ever.
const BEGINNINGS_MAX: u32 = 3;
/// A search follows 10 empty pages, for the same reason.
const EMPTY_PAGES_MAX: usize = 10;
/// The client asks for 8 subtrees at once, so that a distant client reads many paths before the
/// node drops the height.
const REQUESTS_MAX: usize = 8;
/// One request proves up to 16 neighbours in a block. So many events fit into a reply, whatever
/// their size.
const NEIGHBOURS_MAX: u32 = 16;

/// How much of a list an answer contains.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lists {
    OnePage,
    Whole,
}

/// All rows of one subtree at one height.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProvenSubtree {
    /// The decision whose state root the rows rebuild.
    pub decision: Decision,
    /// The keys with their values, ascending by key.
    pub rows: Vec<(Vec<u8>, Vec<u8>)>,
}

/// [`NEIGHBOURS_MAX`] consecutive items of a block, which one call proves.
#[derive(PartialEq, Eq)]
struct BlockPage {
    height: u64,
    first_index: u32,
}

impl BlockPage {
    /// Returns the page on which an item claims to be.
    fn of(item: &pb::Item) -> Self {
        let page = item.index as u32 / NEIGHBOURS_MAX;
        Self {
            height: item.height,
            first_index: page * NEIGHBOURS_MAX,
        }
    }
}

impl Client {
    /// Asks a question about the state, and rebuilds the answer from its proof.
    pub async fn ask<Q: Question>(&mut self, question: Q) -> Result<Q::Answer, Failure> {
        self.at_one_height(async |client| client.ask_once(question.clone(), Lists::OnePage).await)
            .await
    }

    /// Works like [`Self::ask`], but returns a list whole, in one page.
    pub async fn ask_all<Q: Question>(&mut self, question: Q) -> Result<Q::Answer, Failure> {
        self.at_one_height(async |client| client.ask_once(question.clone(), Lists::Whole).await)
            .await
    }

    async fn ask_once<Q: Question>(
        &mut self,
        mut question: Q,
        lists: Lists,
    ) -> Result<Q::Answer, Failure> {
        *question.wants_proof() = true;
        let mut reported =
            self.reply_of(cybermesh_api::ask(self.channel(), question.clone()).await)?;

        // The client computes the answer itself from the proven rows, so a node gains nothing by
        // changing a readable field. A missing proof becomes an empty one, which `rebuild` refuses.
        let proof = Q::proof(&mut reported).take().unwrap_or_default();
        let mut answer = self
            .rebuild(&proof, question.height(), |state| {
                state.whole_lists = lists == Lists::Whole;
                question.answer(state)
            })
            .await?;

        Q::add_unverified(&mut answer, reported);
        Ok(answer)
    }

    /// Runs a function over the proven state of the newest certified height. The function runs
    /// again whenever it has read rows that the client had to fetch.
    pub async fn read<T>(
        &mut self,
        build: impl Fn(&mut State<'_>) -> Result<T, Error>,
    ) -> Result<T, Failure> {
        self.at_one_height(async |client| {
            // This first reply fixes the height. All further rows are proven against its decision.
            let tenants_id = keys::single(Space::Tenants);
            let tenants = client.subtree(&tenants_id, 0).await?;

            let mut rows =
                client.check(ProvenRows::new(tenants.decision, &pb::Proof::default()))?;
            rows.add_verified_list(&tenants_id, tenants.rows);
            client.build(rows, &build).await
        })
        .await
    }

    /// Returns a decided event or another item, with the names of its producer and its author.
    pub async fn event(&mut self, id: ItemId) -> Result<(pb::Item, ProvenItem), Failure> {
        let request = pb::GetEventRequest {
            id: id.to_string(),
            proof: true,
            ..Default::default()
        };
        let proof = self
            .reply_of(self.queries().get_event(request).await)?
            .proof
            .unwrap_or_default();
        let (proven, receipt) = self.check_receipt(proof.receipt.clone(), id)?;
        let item = self
            .rebuild(&proof, 0, |state| {
                state.event(&receipt.leaf, &receipt.decision, &[])
            })
            .await?;
        Ok((item, proven))
    }

    /// Returns an event with `why_no_rule`, which the client derives from the proven event and the
    /// proven policies.
    pub async fn explain_event(&mut self, id: ItemId) -> Result<pb::Item, Failure> {
        let request = pb::GetEventRequest {
            id: id.to_string(),
            proof: true,
            explain: true,
            ..Default::default()
        };
        let proof = self
            .reply_of(self.queries().get_event(request).await)?
            .proof
            .unwrap_or_default();
        let (_, receipt) = self.check_receipt(proof.receipt.clone(), id)?;
        self.rebuild(&proof, 0, |state| {
            let why_no_rule = state.why_no_rule(&receipt.leaf, &receipt.decision)?;
            Ok(pb::Item {
                why_no_rule,
                ..state.event(&receipt.leaf, &receipt.decision, &[])?
            })
        })
        .await
    }

    /// Adds the links that the node reports for a proven item. Each link is proven, but the node
    /// may leave some out.
    pub async fn add_links(&mut self, item: &mut pb::Item) -> Result<(), Failure> {
        let request = pb::GetEventRequest {
            id: item.id.clone(),
            links: true,
            ..Default::default()
        };
        let reported = self.reply_of(self.queries().get_event(request).await)?;

        // Each link costs a call, so the limit keeps a node from occupying the client with a long
        // list.
        for link in reported.links.iter().take(LINKS_MAX) {
            // Only the id is taken from the node. The rest of the link comes from the proven event.
            let id = Digest::from_hex(&link.id).ok_or_else(|| self.mismatch("a link has no id"))?;
            let (linked, _) = self.event(ItemId(id)).await?;

            // A node must not attach a real event that has nothing to do with this one.
            if !are_linked(item, &linked) {
                return Err(self
                    .mismatch("a linked event belongs to another finding")
                    .into());
            }
            item.links.push(pb::EventLink::to(&linked));
        }
        item.has_more_links = reported.has_more_links;
        Ok(())
    }

    /// Returns the newest verdict on a proven finding. The verdict is proven, but the node could
    /// leave a newer one out.
    pub async fn verdict_on(&mut self, finding: &pb::Item) -> Result<Option<pb::Item>, Failure> {
        let Some(event) = applied(finding).filter(|event| is_finding(event)) else {
            return Ok(None);
        };
        let accepted = [
            Code::EventApplied,
            Code::EventAppliedLate,
            Code::VerdictRecorded,
        ];
        let filter = pb::Filter {
            since: finding.time,
            tenant: event.tenant.clone(),
            resource: format!("{FINDING_URN}{}", event.id),
            // A verdict with another subject has no effect on the finding's rules.
            kind: event.entity_kind.clone(),
            subject: event.entity_value.clone(),
            types: VERDICTS.map(|(name, _)| name.into()).into(),
            outcomes: accepted.map(|code| code.name().into()).into(),
            ..Default::default()
        };

        let mut request = pb::ListEventsRequest {
            filter: Some(filter.clone()),
            page_size: 1,
            ..Default::default()
        };
        for _ in 0..EMPTY_PAGES_MAX {
            let page = self.list_events(request.clone()).await?;
            match (page.events.first(), page.next_page_token) {
                (Some(listed), _) => {
                    return self.proven_verdict(&listed.id, &filter).await.map(Some);
                }
                (None, Some(token)) => request.page_token = token,
                (None, None) => return Ok(None),
            }
        }
        Err(Failure::unhealthy(
            "the search for a verdict has reached its limit",
            "",
        ))
    }

    /// Proves a verdict that the node has listed, and refuses one about another event.
    async fn proven_verdict(&mut self, id: &str, filter: &pb::Filter) -> Result<pb::Item, Failure> {
        let id = Digest::from_hex(id).ok_or_else(|| self.mismatch("a verdict has no id"))?;
        let (item, proven) = self.event(ItemId(id)).await?;
        let is_wanted = item.event.as_ref().is_some_and(|verdict| {
            verdict.tenant == filter.tenant
                && Subject::parse(&verdict.entity_kind, &verdict.entity_value)
                    == Subject::parse(&filter.kind, &filter.subject)
                && verdict.resource() == filter.resource
                && filter.types.contains(&verdict.r#type)
                && filter
                    .outcomes
                    .contains(&proven.verified.outcome.to_string())
        });
        if !is_wanted {
            return Err(self
                .mismatch("the listed verdict is not about this event")
                .into());
        }
        Ok(item)
    }

    /// Returns a decision with a page of its items; height 0 means the newest certified one.
    pub async fn height(
        &mut self,
        height: u64,
        first: u32,
        items: u32,
    ) -> Result<pb::Height, Failure> {
        let (block, proof) = self.block_with_proof(height, first, items).await?;
        self.rebuild(&proof, 0, |state| block.answer(state)).await
    }

    /// Rebuilds each listed event from its proven block, and refuses a list that differs in any
    /// field.
    pub async fn verify_listed(&mut self, listed: &[pb::Item]) -> Result<(), Failure> {
        for neighbours in listed.chunk_by(|a, b| BlockPage::of(a) == BlockPage::of(b)) {
            let Some(page) = neighbours.first().map(BlockPage::of) else {
                continue;
            };
            let mut proven = self
                .height(page.height, page.first_index, NEIGHBOURS_MAX)
                .await?
                .items;

            // A search leaves out the validator that packed an item.
            for item in &mut proven {
                item.author = None;
            }

            // A node can neither invent an event, nor change one of its fields, nor list another
            // kind of item as an event.
            if !neighbours
                .iter()
                .all(|item| item.event.is_some() && proven.contains(item))
            {
                return Err(self
                    .mismatch("a listed event differs from the one in its block")
                    .into());
            }
        }
        Ok(())
    }

    /// Verifies the decision and the rows of a node's proof, and runs `build` over them.
    async fn rebuild<T>(
        &mut self,
        proof: &pb::Proof,
        height: u64,
        build: impl Fn(&mut State<'_>) -> Result<T, Error>,
    ) -> Result<T, Failure> {
        let decision = self.prove(proof.decision.as_ref(), height).await?;
        let rows = self.check(ProvenRows::new(decision, proof))?;
        if !proof.withheld.is_empty() {
            self.note_withheld();
        }
        self.build(rows, build).await
    }

    /// Runs `build` until every row that it reads is proven, so a node cannot change an answer by
    /// leaving a row out of its proof. The loop ends, because each round proves further rows of one
    /// state, or marks them as withheld.
    async fn build<T>(
        &mut self,
        mut rows: ProvenRows,
        build: impl Fn(&mut State<'_>) -> Result<T, Error>,
    ) -> Result<T, Failure> {
        loop {
            match rows.read(self.genesis(), &build) {
                Ok(Some(answer)) => return Ok(answer),
                Ok(None) => self.fetch_missing(&mut rows).await?,
                Err(error) => return Err(ClientError::refused(self.name(), error.into()).into()),
            }
        }
    }

    /// Fetches the lists and rows that the last run of `build` lacked. They are checked against the
    /// decision that the client already has, so a node cannot mix the rows of two heights.
    async fn fetch_missing(&self, rows: &mut ProvenRows) -> Result<()> {
        let missing = std::mem::take(&mut rows.missing);
        let height = rows.decision.height.get();

        let lists: Vec<_> = missing.lists.into_iter().collect();
        for ids in lists.chunks(REQUESTS_MAX) {
            let calls: Vec<_> = ids
                .iter()
                .map(|id| self.subtree_page(id, height, &[]))
                .collect();
            for (id, first_page) in ids.iter().zip(join_all(calls).await) {
                match first_page {
                    Ok(first_page) => {
                        let list = self.complete(id, first_page, &rows.decision).await?;
                        rows.add_verified_list(id, list);
                    }
                    Err(error) => withhold_if_denied(rows, id, error)?,
                }
            }
        }

        for key in missing.rows {
            let request = pb::RowRequest {
                key: key.clone(),
                height,
            };
            match self.reply_of(self.node.clone().row(request).await) {
                Ok(reply) => {
                    // The valid proof of another key would leave this row missing, round after
                    // round.
                    let row = self.check(check_row(&reply.proof, &key, &rows.decision))?;
                    self.check(rows.add_row(&row))?;
                }
                Err(error) => withhold_if_denied(rows, &key, error)?,
            }
        }
        Ok(())
    }

    async fn subtree_page(&self, id: &[u8], height: u64, from: &[u8]) -> Result<pb::SubtreeReply> {
        let request = pb::SubtreeRequest {
            subtree: id.to_vec(),
            height,
            from: from.to_vec(),
        };
        self.reply_of(self.node.clone().subtree(request).await)
    }

    /// Runs `read`, which chooses a height and makes several calls at it. Begins again if the node
    /// drops that height.
    pub async fn at_one_height<T>(
        &mut self,
        read: impl AsyncFn(&mut Self) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        for _ in 1..BEGINNINGS_MAX {
            match read(self).await {
                Err(failure) if failure.refusal_code() == Some(Code::ApiPruned) => {}
                result => return result,
            }
        }

        // The result of the last beginning stands, even if it is `api.pruned`.
        read(self).await
    }

    /// Reads all rows of a subtree at `height`; 0 means the newest certified height. A node refuses
    /// the subtree of an unknown tenant.
    pub async fn subtree(&mut self, id: &[u8], height: u64) -> Result<ProvenSubtree> {
        let first = self.subtree_page(id, height, &[]).await?;
        let decision = self.prove(first.decision.as_ref(), height).await?;
        let rows = self.complete(id, first, &decision).await?;
        Ok(ProvenSubtree { decision, rows })
    }

    /// Reads the pages that follow `first`, and checks all rows against a proven decision.
    async fn complete(
        &self,
        id: &[u8],
        first: pb::SubtreeReply,
        decision: &Decision,
    ) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        // The state root proves the subtree's entry, which fixes the number of its rows and their
        // root.
        let entry = self.check(decode_canonical(&first.entry))?;
        let mut list = self.check(SubtreeList::new(id, &entry, &decision.state_root))?;

        // The proven count decides whether a page follows, so a node cannot end the list early.
        let mut page = first.rows;
        loop {
            self.check(list.add(page.into_iter().map(|row| (row.key, row.value))))?;
            let Some(from) = list.wanted() else { break };
            page = self
                .subtree_page(id, decision.height.get(), from.as_bytes())
                .await?
                .rows;
        }

        // The rows must rebuild the entry's root, which exposes a dropped, added or altered row.
        self.check(list.finish())
    }
}

/// Marks a key as withheld if the node denies the client access to it, and passes any other error
/// on. A denial has no proof, so a withheld row never reads as absent: the answer fails, or names
/// the gap.
fn withhold_if_denied(rows: &mut ProvenRows, key: &[u8], error: ClientError) -> Result<()> {
    match &error {
        ClientError::Refused { refusal, .. } if error.is_denial() => {
            rows.withhold(key, refusal.clone());
            Ok(())
        }
        _ => Err(error),
    }
}
