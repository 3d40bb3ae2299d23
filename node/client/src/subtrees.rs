//! Reads complete lists: all rows of a subtree, all rules of a scope, and all agents and tickets of a tenant.
//!
//! A node proves a height only for some seconds. A read of several calls therefore begins again at a newer height
//! when the node answers `api.pruned`.

use cybermesh_api::pb::node_client::NodeClient;
use cybermesh_api::{pb, status};
use cybermesh_executor::rows::{AgentRow, Proposal, Row, RuleRow, ScopeRow, Space, Tenant, TicketRow, keys};
use cybermesh_executor::subject::Subject;
use cybermesh_executor::winner::matches;
use cybermesh_proto::Code;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::scope::{binds, tenant_of};
use cybermesh_proto::wire::decode_canonical;
use cybermesh_service::{Exit, Failure};
use cybermesh_verify::SubtreeList;
use futures::future::join_all;
use tonic::{Response, Status};

use crate::{Backoff, Client, ClientError, NodeChannel, read_row};

/// A read begins at most 3 times, so that a node cannot keep a client busy for ever.
const BEGINNINGS_MAX: u32 = 3;
/// The client asks for 8 subtrees at once, so that a distant client reads many paths before the node drops the height.
const REQUESTS_MAX: usize = 8;
/// A request is sent at most 8 times, within about 4 s, because the node soon drops the height.
const RATE_ATTEMPTS_MAX: u32 = 8;

/// All rows of one subtree at one height.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProvenSubtree {
    /// The decision whose state root the rows rebuild.
    pub decision: Decision,
    /// The keys with their values, ascending by key.
    pub rows: Vec<(Vec<u8>, Vec<u8>)>,
}

/// All rules of the scope `*`, and of some tenants and their paths, at one height.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProvenRules {
    /// The decision at which the list is complete.
    pub decision: Decision,
    /// The tenants whose rules the list contains.
    pub tenants: Vec<String>,
    /// The path to which the list is limited. The list then has the rules of the path's prefixes and of the paths below it.
    pub path: Option<String>,
    /// Whether the list has all rules of the chain.
    pub has_every_tenant: bool,
    /// The rules, including those that have expired and are not lifted yet.
    pub rules: Vec<RuleRow>,
}

/// All proposals of some tenants with their paths, at one height.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProvenProposals {
    /// The decision at which the list is complete.
    pub decision: Decision,
    /// The tenants whose proposals the list contains, with `*` if the client may read those.
    pub tenants: Vec<String>,
    /// The proposals whose day is not over.
    pub proposals: Vec<Proposal>,
}

impl ProvenRules {
    /// Returns the rules that name `subject` or an enclosing address prefix, and the kill switches.
    pub fn matching(&self, subject: &Subject) -> impl Iterator<Item = &RuleRow> {
        let subject = subject.clone();
        self.rules.iter().filter(move |rule| matches(rule, &subject))
    }
}

impl Client {
    /// Runs `read`, which chooses a height and makes several calls at it. Begins again if the node drops that height.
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
        read(self).await
    }

    /// Reads all rows of a subtree at `height`; 0 means the newest certified height. A node refuses the subtree of
    /// an unknown tenant.
    pub async fn subtree(&mut self, id: &[u8], height: u64) -> Result<ProvenSubtree, ClientError> {
        let first = self.subtree_page(id, height, &[]).await?;
        let decision = self.prove(first.decision.as_ref(), height).await?;
        let rows = self.complete(id, first, &decision).await?;
        Ok(ProvenSubtree { decision, rows })
    }

    /// Reads the pages that follow `first`, and checks all rows against a proven decision.
    async fn complete(
        &mut self,
        id: &[u8],
        first: pb::SubtreeReply,
        decision: &Decision,
    ) -> Result<Vec<(Vec<u8>, Vec<u8>)>, ClientError> {
        let entry = self.check(decode_canonical(&first.entry))?;
        let mut list = self.check(SubtreeList::new(id, &entry, &decision.state_root))?;
        let mut page = first.rows;
        loop {
            self.check(list.add(page.into_iter().map(|row| (row.key, row.value))))?;
            let Some(from) = list.wanted() else { break };
            page = self.subtree_page(id, decision.height.get(), from.as_bytes()).await?.rows;
        }
        self.check(list.finish())
    }

    /// Reads and decodes all rows of one space in these scopes, at the height of a proven decision.
    pub async fn rows_of<R: Row>(
        &mut self,
        space: Space,
        scopes: &[&str],
        decision: &Decision,
    ) -> Result<Vec<R>, Failure> {
        let height = decision.height.get();
        let mut rows = Vec::new();
        for scopes in scopes.chunks(REQUESTS_MAX) {
            let mut calls = Vec::new();
            for scope in scopes {
                let request =
                    pb::SubtreeRequest { subtree: keys::subtree(space, scope), height, from: Vec::new() };
                calls.push(patiently(self.raw().clone(), request));
            }
            for (scope, answer) in scopes.iter().zip(join_all(calls).await) {
                let first = self.reply_of(answer)?;
                for (_, value) in self.complete(&keys::subtree(space, scope), first, decision).await? {
                    rows.push(read_row(&value)?);
                }
            }
        }
        Ok(rows)
    }

    async fn subtree_page(
        &mut self,
        id: &[u8],
        height: u64,
        from: &[u8],
    ) -> Result<pb::SubtreeReply, ClientError> {
        let request = pb::SubtreeRequest { subtree: id.to_vec(), height, from: from.to_vec() };
        let answer = self.raw().subtree(request).await;
        self.reply_of(answer)
    }

    /// Reads the names of all tenants at `height`, ascending and without `*`.
    pub async fn tenants(&mut self, height: u64) -> Result<(Decision, Vec<String>), Failure> {
        let list = self.subtree(&keys::subtree(Space::Tenants, ALL_TENANTS), height).await?;
        let mut names = Vec::new();
        for (_, value) in &list.rows {
            names.push(read_row::<Tenant>(value)?.name.to_string());
        }
        names.retain(|name| name != ALL_TENANTS);
        Ok((list.decision, names))
    }

    /// Returns the newest certified decision and its tenants. The call fails if the tenant of `scope` is unknown.
    pub async fn tenants_with(&mut self, scope: Option<&str>) -> Result<(Decision, Vec<String>), Failure> {
        let (decision, known) = self.tenants(0).await?;
        if let Some(name) = scope.map(tenant_of)
            && name != ALL_TENANTS
            && !known.iter().any(|known| known == name)
        {
            let what = format!("the chain has no tenant {name} at height {}", decision.height);
            let remedy = "check the spelling; a tenant exists from its first key or grant";
            return Err(Failure::not_found(what).with_remedy(remedy));
        }
        Ok((decision, known))
    }

    /// Reads all agents of a tenant at the height of a proven decision, ascending by path.
    pub async fn agents(&mut self, tenant: &str, decision: &Decision) -> Result<Vec<AgentRow>, Failure> {
        self.rows_of(Space::Agents, &[tenant], decision).await
    }

    /// Reads all tickets of a tenant at the height of a proven decision, including those that have ended.
    pub async fn tickets(&mut self, tenant: &str, decision: &Decision) -> Result<Vec<TicketRow>, Failure> {
        self.rows_of(Space::Tickets, &[tenant], decision).await
    }

    /// Reads all rules that bind `scope` or a path below it, at the newest certified height. For `*`, the list has only
    /// the rules of that scope. An unknown tenant is an error.
    ///
    /// Without a scope, the list has the rules of every tenant that the client may read. A refusal has no proof, so
    /// the result names the tenants for which the list is complete.
    pub async fn rules(&mut self, scope: Option<&str>) -> Result<ProvenRules, Failure> {
        self.at_one_height(async |client| client.rules_once(scope).await).await
    }

    /// Works like [`Self::rules`], but does not begin again. The call serves reads within [`Self::at_one_height`].
    pub async fn rules_once(&mut self, scope: Option<&str>) -> Result<ProvenRules, Failure> {
        let (decision, known) = self.tenants_with(scope).await?;
        let mut rules = self.rows_of(Space::Rules, &[ALL_TENANTS], &decision).await?;
        let mut tenants = Vec::new();
        for name in known.iter().filter(|name| scope.is_none_or(|scope| tenant_of(scope) == *name)) {
            match self.rules_around(scope.unwrap_or(name), &decision).await {
                Err(failure) if scope.is_none() && failure.exit == Exit::Access => continue,
                found => rules.extend(found?),
            }
            tenants.push(name.clone());
        }
        let path = scope.filter(|scope| tenant_of(scope) != *scope).map(str::to_owned);
        let has_every_tenant = path.is_none() && tenants.len() == known.len();
        Ok(ProvenRules { decision, tenants, path, has_every_tenant, rules })
    }

    /// Reads the proposals that would bind `scope` or a path below it, or without a scope all proposals. The list leaves
    /// out what the client may not read, but the call fails if that is everything, or the tenant of `scope`.
    pub async fn proposals(&mut self, scope: Option<&str>) -> Result<ProvenProposals, Failure> {
        let read = async |client: &mut Self| {
            let (decision, mut known) = client.tenants_with(scope).await?;
            known.retain(|name| scope.is_none_or(|scope| tenant_of(scope) == name));
            known.push(ALL_TENANTS.into());
            let (mut tenants, mut proposals) = (Vec::new(), Vec::<Proposal>::new());
            for name in known {
                let is_optional = !tenants.is_empty() || scope.is_none() && name != ALL_TENANTS;
                match client.rows_of(Space::Proposals, &[&name], &decision).await {
                    Err(failure) if is_optional && failure.exit == Exit::Access => continue,
                    found => proposals.extend(found?),
                }
                tenants.push(name);
            }
            let meets = |own: &str| scope.is_none_or(|scope| binds(own, scope) || binds(scope, own));
            let now_ms = decision.time_us.get() / 1000;
            proposals.retain(|proposal| proposal.expires_ms > now_ms && meets(proposal.rule.scope.as_str()));
            proposals.sort_by_key(|proposal| proposal.expires_ms);
            Ok(ProvenProposals { decision, tenants, proposals })
        };
        self.at_one_height(read).await
    }

    /// Reads the rules of a scope's tenant, and of the tenant's paths above, at and below the scope.
    async fn rules_around(&mut self, scope: &str, decision: &Decision) -> Result<Vec<RuleRow>, Failure> {
        let tenant = tenant_of(scope);
        let listed: Vec<ScopeRow> = self.rows_of(Space::Scopes, &[tenant], decision).await?;
        let mut scopes = vec![tenant];
        let paths = listed.iter().map(|row| row.scope.as_str());
        scopes.extend(paths.filter(|path| binds(path, scope) || binds(scope, path)));
        self.rows_of(Space::Rules, &scopes, decision).await
    }
}

/// Sends a request, and repeats it while it exceeds the client's rate.
async fn patiently(
    mut node: NodeClient<NodeChannel>,
    request: pb::SubtreeRequest,
) -> Result<Response<pb::SubtreeReply>, Status> {
    let mut backoff = Backoff::default();
    for _ in 1..RATE_ATTEMPTS_MAX {
        match node.subtree(request.clone()).await {
            Err(error) if status::to_refusal(&error).is_some_and(|refusal| refusal.code == Code::ApiRate) => {
                backoff.wait().await;
            }
            answer => return answer,
        }
    }
    node.subtree(request).await
}
