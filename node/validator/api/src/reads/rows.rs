//! Builds the replies that contain proven state rows: single rows, key ranges, or a whole subtree.
//! A list of ranges leaves out the rows that the client may not see, and its `next` key never names
//! such a row.

use std::collections::BTreeSet;
use std::net::IpAddr;

use cybermesh_answers::argument;
use cybermesh_api::pb;
use cybermesh_executor::tree;
use cybermesh_executor::tree::{Tree, TreeView as _};
use cybermesh_model::rows::keys::Bounds;
use cybermesh_model::rows::{Space, keys};
use cybermesh_model::view::View as _;
use cybermesh_proto::access::{ALL_TENANTS, Label, Permission};
use cybermesh_proto::limits::STATE_KEY_BYTES_MAX;
use cybermesh_proto::reader::is_pseudonym;
use cybermesh_proto::scope::{is_scope, tenant_of};
use cybermesh_proto::snapshot::{PART_BYTES, PART_ROWS_MAX, TreeName};
use cybermesh_proto::state_proof::{scope_of, subtree_of};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Code, Digest, Refusal};
use cybermesh_state::store::{Version, prefix_end};

use super::ClientView;
use super::visibility::{Audience, PATH_SPACES};
use crate::chain::ReadError;

/// A page has at most 200 rows, which take a few hundred kilobytes with their proofs.
pub(crate) const ROWS_MAX: usize = 200;
/// A page ends once its proofs reach 2 MiB. The last proof may exceed this limit.
const PAGE_BYTES: usize = 2 * 1024 * 1024;

impl ClientView {
    pub(crate) fn row(&self, request: &pb::RowRequest) -> Result<pb::RowReply, ReadError> {
        let version = &self.version(request.height)?;
        let key = &request.key;
        check_row_key(key, "key")?;
        self.decide(&Audience::of_subtree(key))?;
        Ok(pb::RowReply {
            decision: Some(self.proven(version.height())?),
            proof: prove(version, key)?,
        })
    }

    /// Proves the presence or absence of each named row. One refused key fails the whole request.
    pub(crate) fn rows_by_key(
        &self,
        request: &pb::RowsRequest,
    ) -> Result<pb::RowsReply, ReadError> {
        if request.keys.len() > ROWS_MAX {
            return Err(argument(format!("keys: at most {ROWS_MAX} are allowed")).into());
        }
        let version = self.version(request.height)?;

        let mut subtrees = BTreeSet::new();
        for key in &request.keys {
            check_row_key(key, "keys")?;
            // All rows of a subtree have the same audience.
            if subtrees.insert(subtree_of(key)) {
                self.decide(&Audience::of_subtree(key))?;
            }
        }

        let mut proofs = Vec::new();
        let mut bytes = 0_usize;
        for key in &request.keys {
            if bytes >= PAGE_BYTES {
                return Err(argument("keys: the rows are too large; ask for fewer").into());
            }
            let proof = prove(&version, key)?;
            bytes = bytes.saturating_add(proof.len());
            proofs.push(proof);
        }
        Ok(pb::RowsReply {
            decision: Some(self.proven(version.height())?),
            proofs,
            next: Vec::new(),
        })
    }

    pub(crate) fn rows(&self, request: &pb::RowsRequest) -> Result<pb::RowsReply, ReadError> {
        check_key(&request.from, "from")?;
        check_key(&request.below, "below")?;
        let limit = match request.limit as usize {
            0 => ROWS_MAX,
            limit => limit.min(ROWS_MAX),
        };
        let version = self.version(request.height)?;

        let mut page = pb::RowsReply {
            decision: Some(self.proven(version.height())?),
            ..Default::default()
        };
        let mut bytes = 0_usize;
        for (mut from, below) in self.visible_ranges(&version, &request.from, &request.below) {
            while let Some((key, _)) = version.first(&from, &below)? {
                if page.proofs.len() >= limit || bytes >= PAGE_BYTES {
                    return Ok(pb::RowsReply { next: key, ..page });
                }
                let proof = prove(&version, &key)?;
                bytes = bytes.saturating_add(proof.len());
                page.proofs.push(proof);
                from = keys::successor(&key);
            }
        }
        Ok(page)
    }

    /// Cuts a range into the subtrees that the client may see, ascending. The time of a request
    /// therefore does not depend on hidden rows.
    fn visible_ranges(&self, version: &Version, from: &[u8], below: &[u8]) -> Vec<Bounds> {
        let mut ranges = Vec::new();
        for scope in version.tree().tenants() {
            for space in Space::ALL {
                let id = keys::subtree(space, scope);
                let paths = PATH_SPACES.contains(&space).then(|| paths_of(space, scope));
                for (start, end) in [keys::whole(id.clone())].into_iter().chain(paths) {
                    let from = from.max(&start);
                    let below = below.min(&end);
                    if from < below && self.sees(&Audience::of_subtree(&id)) {
                        ranges.push((from.to_vec(), below.to_vec()));
                    }
                }
            }
        }
        ranges.sort_unstable();
        ranges
    }

    /// Returns a page of a subtree, which has the limits of a snapshot's part.
    pub(crate) fn subtree(
        &self,
        request: &pb::SubtreeRequest,
    ) -> Result<pb::SubtreeReply, ReadError> {
        let id = request.subtree.as_slice();
        let invalid = || argument("subtree: expected a space, a scope and a zero byte");
        if subtree_of(id) != Some(id) || TreeName::new(id.to_vec()).is_none() {
            return Err(invalid().into());
        }

        let version = self.version(request.height)?;
        let mut from = Digest::ZERO;
        if !request.from.is_empty() {
            let invalid = || argument("from: a hashed key has 32 bytes");
            from = Digest::from_slice(&request.from).ok_or_else(invalid)?;
        }

        self.decide(&Audience::of_subtree(id))?;
        let entry = tree::prove_entry(version.tree(), id).ok_or_else(|| unknown_tenant(id))?;
        let rows = subtree_page(version.tree(), id, from);
        let decision = Some(self.proven(version.height())?);
        Ok(pb::SubtreeReply {
            decision,
            entry: encode_canonical(&entry),
            rows,
        })
    }
}

/// Returns the rows of a page. A snapshot's part has the same rows, but its range proof would keep
/// the executor from the table of subjects meanwhile.
fn subtree_page(tree: &Tree, id: &[u8], from: Digest) -> Vec<pb::StateRow> {
    let mut rows = Vec::new();
    let mut bytes = 0;
    for (key, value) in tree.rows_from(id, from).take(PART_ROWS_MAX) {
        bytes += key.len() + value.len();
        // A page always takes its first row, whatever its size.
        if bytes > PART_BYTES && !rows.is_empty() {
            break;
        }
        rows.push(pb::StateRow { key, value });
    }
    rows
}

/// Returns the range of the subtrees of all paths below a tenant.
fn paths_of(space: Space, tenant: &str) -> Bounds {
    let from = [&[space as u8], tenant.as_bytes(), b"/"].concat();
    let below = prefix_end(&from);
    (from, below)
}

/// Refuses a scope that is invalid, of an unknown tenant, or outside the client's grants.
pub(crate) fn check_scope(
    view: &ClientView,
    version: &Version,
    scope: &str,
) -> Result<(), Refusal> {
    if !is_scope(scope) {
        return Err(argument("tenant: invalid name"));
    }
    let tenant = tenant_of(scope);
    if tenant == ALL_TENANTS {
        return Ok(());
    }
    view.rights
        .decide(&view.checked, Permission::Rules, Label::Tenant(tenant))?;
    if !version.tree().has_tenant(tenant) {
        return Err(unknown_tenant(&keys::subtree(Space::Rules, tenant)));
    }
    Ok(())
}

/// Returns `*`, and the named tenant or else all tenants of the client.
pub(crate) fn tenants(
    view: &ClientView,
    version: &Version,
    named: Option<&str>,
) -> Result<BTreeSet<String>, Refusal> {
    let mut tenants = match named {
        None => view.scopes(Permission::Rules, version.tree()),
        Some(path) if path.contains('/') => {
            return Err(argument("tenant: expected a tenant, and not a path"));
        }
        Some(tenant) => {
            check_scope(view, version, tenant)?;
            [tenant.to_owned()].into()
        }
    };
    tenants.insert(ALL_TENANTS.to_owned());
    Ok(tenants)
}

pub(crate) fn prove(version: &Version, key: &[u8]) -> Result<Vec<u8>, ReadError> {
    Ok(encode_canonical(
        &version.proof(key).ok_or_else(|| unknown_tenant(key))?,
    ))
}

/// Returns the refusal for a key or a subtree id whose scope the state does not have.
pub(crate) fn unknown_tenant(key: &[u8]) -> Refusal {
    let name = tenant_of(scope_of(key).unwrap_or_default()).escape_debug();
    Refusal::new(
        Code::ApiNotFound,
        format!("the chain has no tenant {name}; a tenant exists from its first key or grant"),
    )
}

/// Names a row or a subtree for the audit log, such as `Subjects acme ip 10.0.0.5`. Names that are
/// not text appear in hex.
pub(crate) fn describe(key: &[u8]) -> String {
    let Some(space) = Space::of(key) else {
        return "no space".into();
    };
    let key = key.get(..STATE_KEY_BYTES_MAX).unwrap_or(key);
    let name = match space {
        Space::Subjects | Space::Rules | Space::HostRules | Space::BlockingHosts => {
            let mut parts = keys::name_of(key).split(|byte| *byte == 0).map(printable);
            format!(
                "{} {}",
                parts.next().unwrap_or_default(),
                nameless(&parts.next().unwrap_or_default())
            )
        }
        Space::Roles | Space::Principals | Space::Tenants => printable(keys::name_of(key)),
        Space::Scopes | Space::Agents | Space::Peers | Space::Readers => {
            printable(keys::name_of(key))
        }
        _ => hex::encode(keys::name_of(key)),
    };
    let scope = printable(scope_of(key).unwrap_or_default().as_bytes());
    format!("{space:?} {scope} {name}").trim_end().to_owned()
}

/// Returns `?` in the place of a searched value that could be a person's name, because no erasure
/// reaches the audit log. An address, a prefix and a pseudonym stay.
pub(crate) fn nameless(value: &str) -> &str {
    let address = value
        .trim_end_matches(|next: char| next.is_ascii_digit())
        .strip_suffix('/')
        .unwrap_or(value);
    if value.is_empty() || is_pseudonym(value) || address.parse::<IpAddr>().is_ok() {
        value
    } else {
        "?"
    }
}

fn printable(bytes: &[u8]) -> String {
    bytes
        .iter()
        .map(|byte| {
            if byte.is_ascii_graphic() {
                char::from(*byte)
            } else {
                ' '
            }
        })
        .collect()
}

fn check_row_key(key: &[u8], name: &str) -> Result<(), ReadError> {
    check_key(key, name)?;
    if scope_of(key).is_none() {
        let note = format!("{name}: expected a space, a scope and a zero byte");
        return Err(argument(note).into());
    }
    Ok(())
}

fn check_key(key: &[u8], name: &str) -> Result<(), ReadError> {
    if (1..=STATE_KEY_BYTES_MAX).contains(&key.len()) {
        return Ok(());
    }
    let note = format!(
        "{name}: the key has {} bytes, but must have 1 to {STATE_KEY_BYTES_MAX}",
        key.len()
    );
    Err(argument(note).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of rows on the first page of a subtree with `count` rows.
    fn first_page_rows(count: u32, value_bytes: usize) -> usize {
        let id = keys::subtree(Space::Subjects, "acme");
        let key = |number: u32| [id.as_slice(), &number.to_be_bytes()].concat();
        let writes: Vec<_> = (0..count)
            .map(|number| (key(number), Some(vec![0; value_bytes])))
            .collect();
        let update = Tree::default().update(&writes, |_| Digest::ZERO).unwrap();
        subtree_page(&update.tree, &id, Digest::ZERO).len()
    }

    #[test]
    fn page_of_a_subtree_ends_at_its_rows_or_its_bytes() {
        assert_eq!(first_page_rows(3, 1), 3);
        assert_eq!(first_page_rows(5000, 1), 4096);
        assert_eq!(first_page_rows(30, 100_000), 20);
    }
}
