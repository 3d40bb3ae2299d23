//! The calls of the service `Query`, which gRPC and HTTP share. The crate `cybermesh-answers`
//! builds the answers.

mod detectors;
mod event;
pub(crate) mod feed;
mod grpc;
mod links;
mod source;
pub(crate) mod watch;

use std::sync::Arc;

use cybermesh_answers::{Question, State, TARGET_LABEL, VerifiedBlock, optional, parse_scope, pb};
use cybermesh_engine::NodeState;
use cybermesh_model::rows::{Space, keys};
use cybermesh_net::PeerState;
use cybermesh_proto::access::{ALL_TENANTS, BRIDGE_ROLE, Label, Permission};
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Digest, Height, ItemId};
use cybermesh_state::{ItemPosition, StateError};
use tokio::sync::watch::Receiver;
use tonic::Status;

use crate::access::Rights;
use crate::agents::AgentFeed;
use crate::build_info::BUILD_INFO;
use crate::calls::{PeerList, peer_reply};
use crate::chain::{CertifiedView, decode_stored};
use crate::health::monitor::Monitor;
use crate::reads::visibility::Audience;
use crate::reads::{ClientView, Cost, ReadPool, rows};
use crate::search;
use feed::Feed;

/// An answer has 50 titles, because each takes the read of a batch.
const TITLES_MAX: usize = 50;

/// The purpose for which an answer reads the titles of its rules.
#[derive(Clone, Copy, PartialEq)]
enum Titles {
    /// The first rules get theirs, as far as the index isn't busy.
    ToShow,
    /// A missing title would hide a match, so a busy index fails the call.
    ForSearch,
}

/// The facts about the answering node that its engine does not know.
#[derive(Clone)]
pub struct AnsweringNode {
    /// The name of the node.
    pub name: String,
    /// The node's Ed25519 key, which also identifies a validator that joined after the genesis.
    pub key: Vec<u8>,
    /// The peers and their links.
    pub peers: PeerList,
    /// The node's checks and its history.
    pub monitor: Monitor,
}

impl AnsweringNode {
    /// Describes a node that has no network, and whose health is not sampled.
    #[must_use]
    pub fn alone(name: &str) -> Self {
        let monitor = Monitor::new(name, std::path::Path::new("."));
        Self {
            name: name.to_owned(),
            key: Vec::new(),
            peers: Arc::new(Vec::new),
            monitor,
        }
    }
}

/// The state of the calls of one server.
pub(crate) struct Queries {
    pub(crate) node: AnsweringNode,
    pub(crate) reads: Arc<ReadPool>,
    pub(crate) feed: Arc<Feed>,
    pub(crate) agents: Arc<AgentFeed>,
    /// A flag that becomes true when the server shuts down.
    pub(crate) shutdown: Receiver<bool>,
}

/// Names a searched subject for the audit log.
fn about(kind: &str, subject: &str) -> String {
    format!("{kind:.32} {}", rows::nameless(subject))
        .trim()
        .to_owned()
}

impl Queries {
    /// Answers a question about the state. The audit log gets the decision about the rows of
    /// `space` in a named tenant.
    async fn ask<Q: Question>(
        &self,
        rights: &Rights,
        space: Space,
        tenant: &str,
        question: &Q,
    ) -> Result<Q::Answer, Status> {
        let tenant = tenant.to_owned();
        let mut question = question.clone();
        let height = question.height();
        let wants_proof = *question.wants_proof();
        let build = move |view: &ClientView, state: &mut State<'_>| {
            if let Some(named) = parse_scope(&tenant)?.filter(|scope| *scope != ALL_TENANTS) {
                view.decide(&Audience::of_subtree(&keys::subtree(
                    space,
                    tenant_of(named),
                )))?;
            }
            question.answer(state)
        };
        let (mut answer, proof) = self.reads.state(rights, height, wants_proof, build).await?;
        *Q::proof(&mut answer) = proof;
        Ok(answer)
    }

    pub(crate) async fn get_subject(
        &self,
        rights: &Rights,
        request: pb::GetSubjectRequest,
    ) -> Result<pb::Subject, Status> {
        rights.set_object(about(&request.kind, &request.subject));
        let _answer = self.reads.begin_answer(rights).await?;
        let mut subject = self
            .ask(rights, Space::Rules, &request.tenant, &request)
            .await?;
        self.add_titles(
            rights,
            subject.rule.as_mut_slice(),
            &mut subject.pending_rules,
            Titles::ToShow,
        )
        .await?;
        Ok(subject)
    }

    pub(crate) async fn list_rules(
        &self,
        rights: &Rights,
        mut request: pb::ListRulesRequest,
    ) -> Result<pb::RuleList, Status> {
        // The state has no titles, so the node applies this filter to the finished page. The
        // question refuses any other use.
        let may_filter = request.newest && !request.proof;
        let wanted = if may_filter {
            std::mem::take(&mut request.title).to_lowercase()
        } else {
            String::new()
        };

        let _answer = self.reads.begin_answer(rights).await?;
        let mut list = self
            .ask(rights, Space::Rules, &request.tenant, &request)
            .await?;
        if !wanted.is_empty() {
            self.add_titles(rights, &mut list.rules, &mut [], Titles::ForSearch)
                .await?;
            list.rules
                .retain(|rule| rule.title().to_lowercase().contains(&wanted));
            list.total = None;
            list.lists.clear();
        } else if request.newest {
            self.add_titles(rights, &mut list.rules, &mut [], Titles::ToShow)
                .await?;
        }
        Ok(list)
    }

    /// Gives the first automatic rules the titles and targets of their events, as far as the node
    /// has these and the client may read them.
    async fn add_titles(
        &self,
        rights: &Rights,
        rules: &mut [pb::Rule],
        pending: &mut [pb::PendingRule],
        titles: Titles,
    ) -> Result<(), Status> {
        let rules_max = match titles {
            Titles::ToShow => TITLES_MAX,
            Titles::ForSearch => usize::MAX,
        };
        // Only an automatic rule has a cause.
        let mut automatic: Vec<_> = rules
            .iter_mut()
            .chain(
                pending
                    .iter_mut()
                    .filter_map(|pending| pending.rule.as_mut()),
            )
            .filter(|rule| rule.cause.is_some())
            .take(rules_max)
            .collect();
        if automatic.is_empty() {
            return Ok(());
        }

        // Each title takes the read of a batch, so more titles than usual count as a search.
        let events: Vec<_> = automatic.iter().map(|rule| first_event(rule)).collect();
        let cost = if events.len() > TITLES_MAX {
            Cost::Search
        } else {
            Cost::Rows
        };
        let read = move |view: &ClientView| {
            let mut attacks = Vec::new();
            for id in &events {
                attacks.push(
                    match id.map(|id| view.lookup().first_final(&id, Height::ZERO)) {
                        Some(Ok(Some(position))) => attack(view, position),
                        Some(Err(busy @ StateError::Busy { .. }))
                            if titles == Titles::ForSearch =>
                        {
                            return Err(busy.into());
                        }
                        _ => None,
                    },
                );
            }
            Ok(attacks)
        };
        let attacks: Vec<Option<Attack>> = self.reads.run(rights, cost, read).await?;

        for (rule, attack) in automatic.iter_mut().zip(attacks) {
            let Attack { title, target } = attack.unwrap_or_default();
            rule.title = title;
            rule.target = target;
        }
        Ok(())
    }

    pub(crate) async fn list_pending_rules(
        &self,
        rights: &Rights,
        request: pb::ListPendingRulesRequest,
    ) -> Result<pb::PendingRuleList, Status> {
        let _answer = self.reads.begin_answer(rights).await?;
        let mut list = self
            .ask(rights, Space::Pending, &request.tenant, &request)
            .await?;
        self.add_titles(rights, &mut [], &mut list.pending_rules, Titles::ToShow)
            .await?;
        Ok(list)
    }

    pub(crate) async fn list_policies(
        &self,
        rights: &Rights,
        request: pb::ListPoliciesRequest,
    ) -> Result<pb::PolicyList, Status> {
        self.ask(rights, Space::Policies, &request.tenant, &request)
            .await
    }

    pub(crate) async fn list_agents(
        &self,
        rights: &Rights,
        request: pb::ListAgentsRequest,
    ) -> Result<pb::AgentList, Status> {
        rights.set_object(about(&request.kind, &request.subject));
        self.ask(rights, Space::Agents, &request.tenant, &request)
            .await
    }

    pub(crate) async fn get_row(
        &self,
        rights: &Rights,
        request: pb::GetRowRequest,
    ) -> Result<pb::Row, Status> {
        let pb::GetRowRequest { height, proof, .. } = request;
        let build = move |view: &ClientView, state: &mut State<'_>| {
            let key = request.name(state)?.key();
            view.rights.set_object(rows::describe(&key));
            view.decide(&Audience::of_subtree(&key))?;
            request.answer(state)
        };
        let (row, proof) = self.reads.state(rights, height, proof, build).await?;
        Ok(pb::Row { proof, ..row })
    }

    pub(crate) async fn get_height(
        &self,
        rights: &Rights,
        request: pb::GetHeightRequest,
    ) -> Result<pb::Height, Status> {
        rights.set_object(format!("height {}", request.height));
        let wants_proof = request.proof;
        let cost = if request.page_size == Some(0) {
            Cost::Rows
        } else {
            Cost::Block
        };
        let read = move |view: &ClientView| {
            let proven = view.block(&request)?;
            let decision = decode_stored(
                proven
                    .decision
                    .as_ref()
                    .map_or(&[], |proven| &proven.decision),
            )?;
            Ok((VerifiedBlock::new(decision, &proven, 0)?, proven))
        };
        let _answer = self.reads.begin_answer(rights).await?;
        let (block, proven) = self.reads.run(rights, cost, read).await?;

        let (height, proof) = self
            .reads
            .state(rights, 0, wants_proof, move |_, state| block.answer(state))
            .await?;
        Ok(pb::Height {
            proof: proof.map(|proof| pb::Proof {
                block: Some(proven),
                ..proof
            }),
            ..height
        })
    }

    pub(crate) async fn get_status(
        &self,
        rights: &Rights,
        request: pb::GetStatusRequest,
    ) -> Result<pb::Status, Status> {
        // A halted or removed node reports its status without reading the stores. So does a node
        // that has no proof yet.
        let mut status = CertifiedView::now(&self.reads.engine).local_status();
        if request.proof
            && status.certified > 0
            && self.reads.engine.status.borrow().refusal().is_none()
        {
            status = self
                .reads
                .run(rights, Cost::Rows, |view| view.status())
                .await?;
        }

        let AnsweringNode {
            name,
            peers,
            monitor,
            ..
        } = &self.node;
        let of_engine = self.reads.engine.status.borrow().clone();
        if let NodeState::Waiting(reason) = monitor.readiness(of_engine.state.clone()) {
            status.set_state(pb::NodeState::Waiting);
            status.reason = reason;
        }

        let grants = rights.check().await.map(|checked| checked.grants);
        if let (Some(problem), Ok(grants)) = (&request.bridge_problem, &grants) {
            let as_bridge = grants
                .0
                .iter()
                .filter(|active| active.grant.role.as_str() == BRIDGE_ROLE);
            for active in as_bridge {
                monitor.on_bridge_report(&active.principal, problem);
            }
        }

        // The checks cover the events, quotas and agents of all tenants.
        if grants.is_ok_and(|grants| grants.allow(Permission::Node, Label::Mixed)) {
            let newest = monitor.newest();
            status.newest_finding_ms = newest.newest_finding_ms;
            status.newest_ban_ms = newest.newest_ban_ms;
            status.troubles = monitor.troubles(&of_engine, peers());
            status.capacity_seconds = of_engine.capacity.map(|capacity| capacity.time.as_secs());
            status.capacity_bytes = of_engine.capacity.map(|capacity| capacity.bytes);
            status.rate_seconds = of_engine
                .capacity
                .map(|capacity| capacity.measured.as_secs());
        } else {
            status.troubles_withheld = true;
        }
        Ok(pb::Status {
            node: name.clone(),
            ..status
        })
    }

    pub(crate) async fn list_validators(
        &self,
        rights: &Rights,
        request: pb::ListValidatorsRequest,
    ) -> Result<pb::ValidatorList, Status> {
        let AnsweringNode {
            name, key, peers, ..
        } = self.node.clone();
        let build = move |view: &ClientView, state: &mut State<'_>| {
            let mut list = request.answer(state)?;
            let (epoch, set) = state.next_validators()?;
            let own = set.iter().find(|member| member.ed25519.0.as_slice() == key);
            list.node = own
                .map_or(name.as_str(), |member| member.name.as_str())
                .to_owned();
            if !view.checked.grants.allow(Permission::Node, Label::Common) {
                return Ok(list);
            }

            let peers = peers();
            for (validator, member) in list.validators.iter_mut().zip(set.iter()) {
                // The engine may be an epoch ahead of this view, and a client cannot verify that
                // epoch yet.
                let signed = view.engine.heartbeats.of(member);
                let signed =
                    signed.filter(|signed| request.proof && signed.statement.epoch <= epoch);
                let heartbeat = signed.map(|signed| encode_canonical(&signed));
                let peer = peers.iter().find(|peer| peer.key == member.libp2p);
                let link = link(peer, validator.name == list.node);
                validator.link = Some(pb::ValidatorLink { heartbeat, ..link });
            }
            Ok(list)
        };
        let (list, proof) = self
            .reads
            .state(rights, request.height, request.proof, build)
            .await?;
        Ok(pb::ValidatorList { proof, ..list })
    }

    pub(crate) async fn list_events(
        &self,
        rights: &Rights,
        request: pb::ListEventsRequest,
    ) -> Result<pb::EventList, Status> {
        search::find(&self.reads, rights, request).await
    }

    pub(crate) async fn count_events(
        &self,
        rights: &Rights,
        request: pb::CountEventsRequest,
    ) -> Result<pb::Counts, Status> {
        search::count(&self.reads, rights, request, ClientView::query_of_events).await
    }

    pub(crate) async fn list_rule_changes(
        &self,
        rights: &Rights,
        request: pb::ListRuleChangesRequest,
    ) -> Result<pb::RuleChangeList, Status> {
        search::rules::history(&self.reads, rights, request).await
    }
}

/// The description that a rule takes from one of its events.
#[derive(Default)]
struct Attack {
    title: Option<String>,
    target: Option<String>,
}

/// Returns the first of the events on which a rule rests.
fn first_event(rule: &pb::Rule) -> Option<ItemId> {
    Digest::from_hex(rule.rests_on.first()?).map(ItemId)
}

/// Returns the title and the target of an event that the client may read.
fn attack(view: &ClientView, position: ItemPosition) -> Option<Attack> {
    let item = view.transaction(position).ok()?;
    if !view.sees(&Audience::of_transaction(&item)) {
        return None;
    }
    let signed = item.event()?;
    let target = signed
        .event()
        .labels
        .iter()
        .find(|label| label.name == TARGET_LABEL);
    Some(Attack {
        title: optional(&signed.event().title),
        target: target.map(|label| label.value.clone()),
    })
}

/// Describes this node's link to a validator.
fn link(peer: Option<&PeerState>, is_own: bool) -> pb::ValidatorLink {
    let open = peer.and_then(|peer| peer.link.as_ref());
    let (state, build_info) = match open {
        Some(link) => (pb::LinkState::Linked, link.build_info.as_ref()),
        None if is_own => (pb::LinkState::Own, Some(&*BUILD_INFO)),
        None => (pb::LinkState::Missing, None),
    };
    pb::ValidatorLink {
        state: state.into(),
        round_trip_us: open.and_then(|link| link.round_trip?.as_micros().try_into().ok()),
        error: peer.and_then(|peer| optional(&peer_reply(peer.clone()).last_error)),
        build: build_info.map(|info| info.build.clone()),
        supports: build_info.map(|info| info.supported.to_string()),
        heartbeat: None,
    }
}
