//! Verifies the pages of `/v1/subtrees`. A list is accepted only if it rebuilds the proven root of its subtree.

use cybermesh_executor::rows::{Row, ScopeRow, Space, Tenant, decode, keys};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::state_proof::{EntryProof, key_hash, next_hash};
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{Code, Refusal};
use cybermesh_verify::SubtreeList;
use serde_json::Value;

use crate::follower::Follower;
use crate::object::object;
use crate::request::Fields;

/// Verifies the entry in `reply`, and returns its height and the `from` of the next page. That is null if the caller
/// has `received` the proven number of rows, or if the page is empty, so a node cannot keep the browser busy for ever.
pub(crate) fn next_page(follower: &mut Follower, request: Fields<'_>) -> Result<Value, Refusal> {
    let reply = request.get("reply");
    let entry = entry(reply)?;
    let space = match request.text("kind")? {
        "tenants" => Space::Tenants,
        "scopes" => Space::Scopes,
        "agents" => Space::Agents,
        _ => Space::Rules,
    };
    let decision = follower.decision(reply.get("decision"), 0)?;
    SubtreeList::new(&keys::subtree(space, request.text("scope")?), &entry, &decision.state_root)?;
    let from = match reply.list("rows").last() {
        Some(last) if request.number("received")? < entry.rows().1 => {
            next_hash(&key_hash(&last.bytes("key")?))
        }
        _ => None,
    };
    Ok(object!({ "height": decision.height.get(), "from": from.map(|from| from.to_string()) }))
}

/// Verifies the pages in the field `tenants`, and returns their decision and the names of all tenants, without `*`.
/// `height` is the requested height, or 0 for the newest.
pub(crate) fn tenants(
    follower: &mut Follower,
    lists: Fields<'_>,
    height: u64,
) -> Result<(Decision, Vec<String>), Refusal> {
    let pages = lists.get("tenants");
    let decision = follower.decision(pages.first().get("decision"), height)?;
    let tenants: Vec<Tenant> = rows(pages, Space::Tenants, ALL_TENANTS, &decision)?;
    let names = tenants.iter().map(|tenant| tenant.name.as_str()).filter(|name| *name != ALL_TENANTS);
    Ok((decision, names.map(str::to_owned).collect()))
}

/// Verifies the `pages` of a tenant's list of paths with rules, and returns these paths.
pub(crate) fn paths(follower: &mut Follower, request: Fields<'_>) -> Result<Value, Refusal> {
    let pages = request.get("pages");
    let decision = follower.decision(pages.first().get("decision"), 0)?;
    let paths: Vec<ScopeRow> = rows(pages, Space::Scopes, request.text("tenant")?, &decision)?;
    Ok(paths.iter().map(|path| path.scope.as_str()).collect())
}

/// The tenants that a list covers.
pub(crate) struct Extent {
    /// The names, ascending.
    pub(crate) tenants: Vec<String>,
    /// Whether the chain has no other tenant.
    is_all: bool,
}

impl Extent {
    /// Verifies the names of all tenants, and keeps the `required` one and those with pages in the field `kind`.
    pub(crate) fn verify(
        follower: &mut Follower,
        lists: Fields<'_>,
        kind: &str,
        required: Option<&str>,
        height: u64,
    ) -> Result<(Decision, Self), Refusal> {
        let (decision, mut tenants) = tenants(follower, lists, height)?;
        let count = tenants.len();
        tenants
            .retain(|tenant| required == Some(tenant.as_str()) || !lists.get(kind).get(tenant).0.is_null());
        Ok((decision, Self { is_all: tenants.len() == count, tenants }))
    }

    pub(crate) fn view(&self) -> Value {
        object!({ "tenants": self.tenants.clone(), "all": self.is_all })
    }
}

/// Returns all rows of a subtree, ascending by key. A row that does not decode means that the node is newer than
/// this module.
pub(crate) fn rows<R: Row>(
    pages: Fields<'_>,
    space: Space,
    scope: &str,
    decision: &Decision,
) -> Result<Vec<R>, Refusal> {
    let mut rows = Vec::new();
    for (key, value) in collect_pages(pages, &keys::subtree(space, scope), decision)?.finish()? {
        rows.push(decode(&key, &value).map_err(|error| Refusal::new(Code::WireVersion, error.to_string()))?);
    }
    Ok(rows)
}

fn collect_pages(pages: Fields<'_>, subtree: &[u8], decision: &Decision) -> Result<SubtreeList, Refusal> {
    let mut list = SubtreeList::new(subtree, &entry(pages.first())?, &decision.state_root)?;
    for page in pages.entries() {
        let rows = page.list("rows").map(|row| Ok((row.bytes("key")?, row.bytes("value")?)));
        list.add(rows.collect::<Result<Vec<_>, Refusal>>()?)?;
    }
    Ok(list)
}

fn entry(page: Fields<'_>) -> Result<EntryProof, Refusal> {
    decode_canonical(&page.bytes("entry")?)
}
