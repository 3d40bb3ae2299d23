//! Reads complete lists: all rows of a subtree, and all rules that bind a tenant.
//!
//! A node proves a height only for some seconds. A read of several calls therefore begins again at a newer height
//! when the node answers `api.pruned`.

use cybermesh_api::pb;
use cybermesh_executor::rows::{RuleRow, Space, Tenant, keys};
use cybermesh_executor::subject::Subject;
use cybermesh_proto::Code;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_service::Failure;
use cybermesh_verify::SubtreeList;

use crate::{Client, ClientError, read_row};

/// A read begins at most 3 times, so that a node cannot keep a client busy for ever.
const BEGINNINGS_MAX: u32 = 3;

/// All rows of one subtree at one height.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProvenSubtree {
    /// The decision whose state root the rows rebuild.
    pub decision: Decision,
    /// The keys with their values, ascending by key.
    pub rows: Vec<(Vec<u8>, Vec<u8>)>,
}

/// All rules of the scope `*` and of some tenants, at one height.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProvenRules {
    /// The decision at which the list is complete.
    pub decision: Decision,
    /// The tenants whose rules the list contains.
    pub tenants: Vec<String>,
    /// Whether the chain has no other tenant.
    pub has_every_tenant: bool,
    /// The rules, including those that have expired and are not lifted yet.
    pub rules: Vec<RuleRow>,
}

impl ProvenRules {
    /// Returns the rules that name `subject` or an enclosing address prefix.
    pub fn matching(&self, subject: &Subject) -> impl Iterator<Item = &RuleRow> {
        let covering = keys::covering(subject);
        self.rules.iter().filter(move |rule| covering.contains(&rule.subject))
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
        let entry = self.check(decode_canonical(&first.entry))?;
        let mut list = self.check(SubtreeList::new(id, &entry, &decision.state_root))?;
        let mut page = first.rows;
        loop {
            self.check(list.add(page.into_iter().map(|row| (row.key, row.value))))?;
            let Some(from) = list.wanted() else { break };
            page = self.subtree_page(id, decision.height.get(), from.as_bytes()).await?.rows;
        }
        Ok(ProvenSubtree { decision, rows: self.check(list.finish())? })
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

    /// Reads all rules that bind `tenant`, at the newest certified height. An unknown tenant is an error.
    ///
    /// Without a tenant, the list has the rules of every tenant that the client may read. A refusal has no proof, so
    /// the result names the tenants for which the list is complete.
    pub async fn rules(&mut self, tenant: Option<&str>) -> Result<ProvenRules, Failure> {
        self.at_one_height(async |client| client.rules_once(tenant).await).await
    }

    /// Works like [`Self::rules`], but does not begin again. The call serves reads within [`Self::at_one_height`].
    pub async fn rules_once(&mut self, tenant: Option<&str>) -> Result<ProvenRules, Failure> {
        let (decision, known) = self.tenants(0).await?;
        let height = decision.height.get();
        if let Some(name) = tenant
            && name != ALL_TENANTS
            && !known.iter().any(|known| known == name)
        {
            let failure = Failure::not_found(format!("the chain has no tenant {name} at height {height}"));
            return Err(
                failure.with_remedy("check the spelling; a tenant exists from its first key or grant")
            );
        }
        let mut rows = self.subtree(&keys::subtree(Space::Rules, ALL_TENANTS), height).await?.rows;
        let mut tenants = Vec::new();
        for name in known.iter().filter(|name| tenant.is_none_or(|tenant| tenant == *name)) {
            match self.subtree(&keys::subtree(Space::Rules, name), height).await {
                Err(error) if error.is_denial() && tenant.is_none() => continue,
                list => rows.extend(list?.rows),
            }
            tenants.push(name.clone());
        }
        let rules = rows.iter().map(|(_, value)| read_row(value)).collect::<Result<_, _>>()?;
        Ok(ProvenRules { decision, has_every_tenant: tenants.len() == known.len(), tenants, rules })
    }
}
