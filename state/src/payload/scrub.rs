//! The checks of the [scrub](crate::scrub) that compare a body with its ID.

use cybermesh_proto::consensus::{Batch, Block};
use cybermesh_proto::wire::decode_canonical;

use super::{BATCH_KIND, BLOCK_KIND, BODIES, HEIGHTS, PayloadStore, index_key, listed_id};
use crate::error::StateError;
use crate::family::Family;

impl PayloadStore {
    /// Checks the body that a row of `bodies` lists, and returns its size. Decoding a body compares its content
    /// with the hashes in its header.
    pub(crate) fn scrub_row(&self, family: &Family, key: &[u8]) -> Result<usize, StateError> {
        if *family != BODIES {
            return Ok(0);
        }
        let is_batch = key.get(1) == Some(&BATCH_KIND.number);
        let kind = if is_batch { BATCH_KIND } else { BLOCK_KIND };
        let id = listed_id(key)?;
        let body = self.retrying(|| match self.read(kind, &id)? {
            None if self.db.get(&BODIES, key)?.is_some() => {
                Err(HEIGHTS.damaged(&index_key(kind, &id), "missing row"))
            }
            body => Ok(body),
        })?;
        let Some(body) = body else { return Ok(0) };
        let found = if is_batch {
            decode_canonical::<Batch>(&body).map(|batch| batch.header.id().0)
        } else {
            decode_canonical::<Block>(&body).map(|block| block.header.id().0)
        };
        if found.ok() != Some(id) {
            return Err(kind.family.damaged(id.as_bytes(), "the body does not match its ID"));
        }
        Ok(body.len())
    }
}
