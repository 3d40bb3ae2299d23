//! A forward cursor for scans that skip rows, or that must not copy them.

use rocksdb::{DBRawIterator, ReadOptions};

use super::{Db, verify_row};
use crate::error::StateError;
use crate::family::Family;

/// A seek costs about as much as eight steps, so a cursor tries that many steps first.
const STEPS_BEFORE_SEEK: usize = 8;

/// A borrowed key and its verified value.
type RowRef<'a> = (&'a [u8], &'a [u8]);

/// A position in one family, as the family stood when the cursor was opened.
pub(crate) struct RowCursor<'a> {
    db: &'a Db,
    family: Family,
    inner: DBRawIterator<'a>,
}

impl Db {
    /// Opens a cursor at the first row with `from <= key < below`. Without `fill_cache`, its reads do not
    /// displace other blocks from the cache.
    pub(crate) fn cursor(
        &self,
        family: &Family,
        from: &[u8],
        below: &[u8],
        fill_cache: bool,
    ) -> Result<RowCursor<'_>, StateError> {
        self.check_not_poisoned()?;
        let mut options = ReadOptions::default();
        options.fill_cache(fill_cache);
        options.set_iterate_upper_bound(below.max(from));
        options.set_total_order_seek(true);
        let mut inner = self.inner.raw_iterator_cf_opt(self.handle(family.name)?, options);
        inner.seek(from);
        Ok(RowCursor { db: self, family: *family, inner })
    }

    /// Returns the last key of a family, without verifying its row.
    pub(crate) fn last_key(&self, family: &Family) -> Result<Option<Vec<u8>>, StateError> {
        let mut rows = self.cursor(family, &[u8::MAX], &[u8::MAX], false)?;
        rows.inner.seek_to_last();
        Ok(rows.key()?.map(<[u8]>::to_vec))
    }

    /// Returns whether compaction may drop this row at any time.
    pub(crate) fn is_expired(&self, family: &Family, key: &[u8]) -> bool {
        self.spec.expiring.iter().any(|expiry| expiry.0 == *family && expiry.covers(key, &self.expired))
    }
}

impl RowCursor<'_> {
    /// Returns the current row after verifying its checksum, or `None` at the end.
    pub(crate) fn row(&self) -> Result<Option<RowRef<'_>>, StateError> {
        match self.inner.item() {
            Some((key, stored)) => Ok(Some((key, verify_row(&self.family, key, stored)?))),
            None => self.inner.status().map(|()| None).map_err(|cause| self.db.read_error(cause)),
        }
    }

    /// Returns the current key without verifying its row, or `None` at the end.
    pub(crate) fn key(&self) -> Result<Option<&[u8]>, StateError> {
        self.inner.status().map(|()| self.inner.key()).map_err(|cause| self.db.read_error(cause))
    }

    /// Moves to the next row.
    pub(crate) fn advance(&mut self) {
        self.inner.next();
    }

    /// Moves forward until the key is at least `target`.
    pub(crate) fn advance_to(&mut self, target: &[u8]) {
        for _ in 0..STEPS_BEFORE_SEEK {
            if self.inner.key().is_none_or(|key| key >= target) {
                return;
            }
            self.inner.next();
        }
        self.inner.seek(target);
    }
}
