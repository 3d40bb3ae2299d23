//! Deletes old payload: whole periods, single batches and superseded certificates.

use std::collections::BTreeSet;

use cybermesh_proto::{BatchId, Digest, Height};

use super::{
    ARRIVALS, BATCH_KIND, BODY_KINDS, BodyKind, CERTIFICATES, KEY_VERSION, PERIODS, PayloadStore, Period,
    arrival_key, body_key, chunks, index_key, number_key, write_body,
};
use crate::db::Batch;
use crate::error::StateError;
use crate::failpoints::{self, Failpoint};

/// One write batch handles at most about 4 MiB or 4,096 rows, which keeps each sync short.
const STEP_BYTES: usize = 4 * 1024 * 1024;
const STEP_ROWS: usize = 4096;

impl PayloadStore {
    /// Drops every body that arrived before `period`. Bodies listed in `keep` move into `period` instead.
    ///
    /// The first step rewrites the retained bodies and deletes the index entries of the others. The second
    /// step deletes the key ranges. Each step is durable. A crash between the steps leaves unindexed bodies,
    /// which the next call drops.
    pub fn drop_below(&self, period: Period, keep: &BTreeSet<Digest>) -> Result<(), StateError> {
        let _guard = self.write_lock.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let below = [&[KEY_VERSION], period.0.to_be_bytes().as_slice()].concat();
        let mut batch = self.db.batch();
        let mut rows = 0;
        for row in self.db.scan(&ARRIVALS, &[KEY_VERSION], &below)? {
            let (key, _) = row?;
            let (arrived, kind, id) = arrival(&key)
                .ok_or_else(|| StateError::damaged(ARRIVALS.name, &key, "invalid arrival key"))?;
            self.move_or_unindex(&mut batch, arrived, kind, &id, keep.contains(&id).then_some(period))?;
            rows += 1;
            if rows == STEP_ROWS || batch.size_in_bytes() >= STEP_BYTES {
                rows = 0;
                self.db.write(std::mem::replace(&mut batch, self.db.batch()))?;
                failpoints::hit(Failpoint::Pruning);
            }
        }
        self.db.write(batch)?;
        for kind in BODY_KINDS {
            self.db.drop_range(&kind.family, &[KEY_VERSION], &below)?;
        }
        self.db.drop_range(&ARRIVALS, &[KEY_VERSION], &below)
    }

    /// Drops individual batches that no block can include. A batch that is not stored is skipped.
    pub fn drop_batches(&self, ids: &[BatchId]) -> Result<(), StateError> {
        let _guard = self.write_lock.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let mut batch = self.db.batch();
        for BatchId(id) in ids {
            let Some(period) = self.period(BATCH_KIND, id)? else { continue };
            chunks::remove(&mut batch, &self.db, &body_key(period, id))?;
            batch.delete(&PERIODS, &index_key(BATCH_KIND, id));
            batch.delete(&ARRIVALS, &arrival_key(period, BATCH_KIND, id));
        }
        self.db.write(batch)
    }

    /// Moves a body to the period `into`, or deletes its index entry if `into` is `None`. A body that has
    /// already moved is skipped.
    fn move_or_unindex(
        &self,
        batch: &mut Batch<'_>,
        arrived: Period,
        kind: BodyKind,
        id: &Digest,
        into: Option<Period>,
    ) -> Result<(), StateError> {
        if self.period(kind, id)? != Some(arrived) {
            return Ok(());
        }
        match into {
            Some(period) => {
                let bytes = self.body_at(kind, arrived, id)?;
                write_body(batch, kind, period, id, &bytes);
            }
            None => batch.delete(&PERIODS, &index_key(kind, id)),
        }
        Ok(())
    }

    /// Drops the decision certificates below `height`. Epoch changes contain their own certificates and stay
    /// verifiable.
    pub fn drop_certificates_below(&self, height: Height) -> Result<(), StateError> {
        self.db.drop_range(&CERTIFICATES, &[KEY_VERSION], &number_key(height.get()))
    }
}

fn arrival(key: &[u8]) -> Option<(Period, BodyKind, Digest)> {
    let (period, rest) = key.get(1..)?.split_first_chunk::<4>()?;
    let (number, id) = rest.split_first()?;
    let kind = BODY_KINDS.into_iter().find(|kind| kind.number == *number)?;
    Some((Period(u32::from_be_bytes(*period)), kind, Digest::from_slice(id)?))
}
