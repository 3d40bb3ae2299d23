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
    /// Opens a cursor at the first row with `from <= key < below`.
    pub(crate) fn cursor(
        &self,
        family: &Family,
        from: &[u8],
        below: &[u8],
    ) -> Result<RowCursor<'_>, StateError> {
        self.cursor_with(ReadOptions::default(), family, from, below)
    }

    /// Opens a cursor whose reads do not displace other blocks from the cache.
    pub(crate) fn uncached_cursor(
        &self,
        family: &Family,
        from: &[u8],
        below: &[u8],
    ) -> Result<RowCursor<'_>, StateError> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        self.cursor_with(options, family, from, below)
    }

    fn cursor_with(
        &self,
        mut options: ReadOptions,
        family: &Family,
        from: &[u8],
        below: &[u8],
    ) -> Result<RowCursor<'_>, StateError> {
        self.check_not_poisoned()?;
        options.set_iterate_upper_bound(below.max(from));
        options.set_total_order_seek(true);
        let mut inner = self.inner.raw_iterator_cf_opt(self.handle(family.name)?, options);
        inner.seek(from);
        Ok(RowCursor { db: self, family: *family, inner })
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
