//! Builds the replies that contain proven state rows: a single row, a key range, or the rules that match a
//! subject. A list leaves out the rows that the client may not see, and its `next` key never names such a row.

use cybermesh_api::pb;
use cybermesh_executor::rows::{Space, keys};
use cybermesh_executor::subject::Subject;
use cybermesh_executor::view::View as _;
use cybermesh_proto::access::Label;
use cybermesh_proto::limits::STATE_KEY_BYTES_MAX;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Code, Height, Refusal};
use cybermesh_state::store::prefix_end;

use super::reads::ClientView;
use super::visibility::Audience;
use crate::chain::ReadError;

/// A page has at most 200 rows, which take a few hundred kilobytes with their proofs.
const ROWS_MAX: usize = 200;
/// A page ends once its proofs reach 2 MiB. The last proof may exceed this limit.
const PAGE_BYTES: usize = 2 * 1024 * 1024;

/// The row proofs collected for one reply.
#[derive(Default)]
struct Page {
    proofs: Vec<Vec<u8>>,
    bytes: usize,
}

impl Page {
    fn has_capacity(&self, limit: usize) -> bool {
        self.proofs.len() < limit && self.bytes < PAGE_BYTES
    }
}

impl ClientView {
    pub(super) fn row(&self, request: &pb::RowRequest) -> Result<pb::RowReply, ReadError> {
        check_key(&request.key, "key")?;
        let height = self.height(request.height)?;
        let proof = self.engine.state.proof(height, &request.key)?;
        let value = proof.value.as_ref().map(|value| value.as_slice());
        let rows = self.engine.state.at(height)?;
        let (audience, _) = Audience::of_row(&rows, &request.key, value)?;
        // A refusal depends only on the key, so it reads the same whether or not the row exists.
        self.decide(&if self.sees(&audience) {
            audience
        } else {
            Audience::of_row(&rows, &request.key, None)?.0
        })?;
        Ok(pb::RowReply { decision: Some(self.proven(height)?), proof: encode_canonical(&proof) })
    }

    pub(super) fn rows(&self, request: &pb::RowsRequest) -> Result<pb::RowsReply, ReadError> {
        check_key(&request.from, "from")?;
        check_key(&request.below, "below")?;
        let height = self.height(request.height)?;
        let limit = match request.limit as usize {
            0 => ROWS_MAX,
            limit => limit.min(ROWS_MAX),
        };
        let mut page = Page::default();
        let next = self.scan_into(height, (&request.from, &request.below), limit, &mut page)?;
        Ok(pb::RowsReply { decision: Some(self.proven(height)?), proofs: page.proofs, next })
    }

    pub(super) fn rules(&self, request: &pb::RulesRequest) -> Result<pb::RowsReply, ReadError> {
        let note = || Refusal::new(Code::ApiArgument, "kind and value are not a valid subject");
        let subject = Subject::parse(&request.kind, &request.value).ok_or_else(note)?;
        let height = self.height(request.height)?;
        let mut page = Page::default();
        let mut ranges = keys::matching_rules(&subject);
        if !request.from.is_empty() {
            check_key(&request.from, "from")?;
            // The ranges are ordered by prefix length, not by key.
            ranges = ranges
                .into_iter()
                .skip_while(|(from, below)| !(from..below).contains(&&request.from))
                .collect();
            let foreign = || {
                Refusal::new(Code::ApiArgument, "from: expected the `next` value of a page for this subject")
            };
            ranges.first_mut().ok_or_else(foreign)?.0.clone_from(&request.from);
        }
        let mut next = Vec::new();
        for (from, below) in ranges {
            next = self.scan_into(height, (&from, &below), ROWS_MAX, &mut page)?;
            if !next.is_empty() {
                break;
            }
        }
        let decision = Some(self.proven(height)?);
        Ok(pb::RowsReply { decision, proofs: page.proofs, next })
    }

    /// Adds the rows of a range until the page is full, and returns the first key of the next page, or an
    /// empty key at the end of the range.
    fn scan_into(
        &self,
        height: Height,
        (from, below): (&[u8], &[u8]),
        limit: usize,
        page: &mut Page,
    ) -> Result<Vec<u8>, ReadError> {
        let state = &self.engine.state;
        let rows = state.at(height)?;
        let mut from = from.to_vec();
        while let Some((key, value)) = rows.first(&from, below)? {
            let (audience, shared) = Audience::of_row(&rows, &key, Some(&value))?;
            if !self.sees(&audience) {
                // All rows of a space need the same permission, so a client without it skips the whole space.
                let grants = &self.checked.grants;
                let shared =
                    if grants.allow(audience.permission(grants), Label::Common) { shared } else { 1 };
                from = key.get(..shared).map_or_else(|| keys::successor(&key), prefix_end);
                continue;
            }
            if !page.has_capacity(limit) {
                return Ok(key);
            }
            let proof = encode_canonical(&state.proof(height, &key)?);
            page.bytes = page.bytes.saturating_add(proof.len());
            page.proofs.push(proof);
            from = keys::successor(&key);
        }
        Ok(Vec::new())
    }
}

/// Names a row for the audit log, such as `Subjects acme ip 10.0.0.5`. Keys that are not text appear in hex.
pub(super) fn describe(key: &[u8]) -> String {
    let space = Space::ALL.into_iter().find(|space| key.first() == Some(&(*space as u8)));
    let name = key.iter().skip(2).take(STATE_KEY_BYTES_MAX);
    let name: String =
        if matches!(space, Some(Space::Subjects | Space::Rules | Space::Roles | Space::Principals)) {
            name.map(|byte| if byte.is_ascii_graphic() { char::from(*byte) } else { ' ' }).collect()
        } else {
            hex::encode(name.copied().collect::<Vec<_>>())
        };
    space.map_or_else(|| "no space".into(), |space| format!("{space:?} {name}"))
}

fn check_key(key: &[u8], name: &str) -> Result<(), ReadError> {
    if (1..=STATE_KEY_BYTES_MAX).contains(&key.len()) {
        return Ok(());
    }
    let note = format!("{name}: the key has {} bytes, but must have 1 to {STATE_KEY_BYTES_MAX}", key.len());
    Err(Refusal::new(Code::ApiArgument, note).into())
}
