//! The lines of recently used heights, shared by all streams.
//!
//! The cache drops the height that was unused for longest, but never the highest one or the one that was just read. A stream that has read
//! a height from the stores holds it until it has sent it, if the memory budget can spare the bytes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cybermesh_proto::Height;
use tokio::sync::OnceCell;

use super::feed::FeedEntry;
use super::problem::Problem;
use crate::api::budget::{Account, Charge};

/// 64 MiB of lines are kept: streams that are at the tip never read the disk.
const CACHE_BYTES_MAX: usize = 64 * 1024 * 1024;

type Lines = Arc<[FeedEntry]>;

#[derive(Default)]
pub(super) struct Cache(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    heights: BTreeMap<Height, Entry>,
    bytes: usize,
    /// Counts the lookups.
    clock: u64,
}

#[derive(Default)]
struct Entry {
    lines: Arc<OnceCell<Lines>>,
    bytes: usize,
    used: u64,
}

/// The height that one stream holds, and the account that pays for it.
pub(super) struct Cursor {
    pub(super) account: Arc<Account>,
    pub(super) pinned: Option<(Height, Lines, Charge)>,
}

impl Cache {
    /// The lines of a height. `read` runs only if neither the cursor nor the cache has them.
    pub(super) async fn get(
        &self,
        height: Height,
        cursor: &mut Cursor,
        read: impl Future<Output = Result<Vec<FeedEntry>, Problem>>,
    ) -> Result<Lines, Problem> {
        if let Some((pinned, lines, _)) = &cursor.pinned
            && *pinned == height
        {
            return Ok(Arc::clone(lines));
        }
        let cell = Arc::clone(&self.lock().touch(height).lines);
        let fill = async {
            let lines: Lines = read.await?.into();
            let bytes = lines.iter().map(|one| one.data.len()).sum();
            self.lock().insert(height, &cell, bytes);
            if cursor.account.can_spare(bytes) {
                cursor.pinned = Some((height, Arc::clone(&lines), cursor.account.charge(bytes)));
            }
            Ok(lines)
        };
        cell.get_or_try_init(|| fill).await.cloned()
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Entries {
    fn touch(&mut self, height: Height) -> &mut Entry {
        self.clock = self.clock.saturating_add(1);
        let entry = self.heights.entry(height).or_default();
        entry.used = self.clock;
        entry
    }

    /// Counts a height that was just read, and makes room for it.
    fn insert(&mut self, height: Height, lines: &Arc<OnceCell<Lines>>, bytes: usize) {
        let entry = self.touch(height);
        // The entry may have been dropped during the read.
        entry.lines = Arc::clone(lines);
        let before = std::mem::replace(&mut entry.bytes, bytes);
        self.bytes = self.bytes.saturating_sub(before).saturating_add(bytes);
        while self.bytes > CACHE_BYTES_MAX {
            let others = self.heights.iter().rev().skip(1).filter(|(other, _)| **other != height);
            let Some((&unused, entry)) = others.min_by_key(|(_, entry)| entry.used) else { break };
            self.bytes = self.bytes.saturating_sub(entry.bytes);
            self.heights.remove(&unused);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::budget::Budget;

    #[tokio::test]
    async fn large_old_blocks_and_an_oversized_newest_one_are_read_once() {
        let cache = Cache::default();
        let (account, _evicted) =
            Budget::new("http.listen", std::sync::Weak::new()).open(None, [0; 4].into());
        // The first and the last stream find no room in the budget, and depend on the cache.
        let mut streams = [(9, 100), (1, 40), (2, 40), (3, 40)]
            .map(|(height, mib)| (height, mib, Cursor { account: Arc::clone(&account), pinned: None }));
        let mut reads = Vec::new();
        for _part in 0..3 {
            for (height, mib, cursor) in &mut streams {
                let read = async {
                    reads.push(*height);
                    let data = " ".repeat(*mib << 20);
                    Ok(vec![FeedEntry { index: None, topic: String::new(), event: None, data }])
                };
                cache.get(Height::new(*height), cursor, read).await.unwrap();
            }
        }
        assert_eq!(reads, [9, 1, 2, 3]);
        assert_eq!(cache.lock().heights.len(), 2);
    }
}
