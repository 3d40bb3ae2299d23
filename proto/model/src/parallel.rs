//! Spreads work over several threads: the encoding and hashing of a large block, and a node's
//! checks of submissions.
//!
//! A result never depends on the number of threads. With one thread, or with little work, no thread
//! is started.

/// A thread gets at least 256 rows or leaves. Their hashes take several times as long as the start
/// of the thread.
const ITEMS_MIN: usize = 256;

const fn is_worth_splitting(threads: usize, items: usize) -> bool {
    threads > 1 && items / 2 >= ITEMS_MIN
}

/// Runs the two halves of a job with `items` items, in parallel if the job is large enough. Each
/// half gets the number of threads that it may use.
#[allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the driver chooses the number of threads, and all end within the call"
)]
pub(crate) fn join<T: Send>(
    threads: usize,
    items: usize,
    left: impl FnOnce(usize) -> T,
    right: impl Fn(usize) -> T + Sync,
) -> [T; 2] {
    if !is_worth_splitting(threads, items) {
        return [left(1), right(1)];
    }

    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || right(threads / 2));
        let left = left(threads.div_ceil(2));
        match thread {
            Ok(thread) => [
                left,
                thread
                    .join()
                    .unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            ],
            // The system cannot start another thread, so this one runs both halves.
            Err(_) => [left, right(1)],
        }
    })
}

/// Calls `work` for parts of the rows or leaves, on as many threads as their number justifies.
pub fn map<'a, T: Sync, U: Send>(
    threads: usize,
    items: &'a [T],
    work: &(dyn Fn(&'a [T]) -> Vec<U> + Sync),
) -> Vec<U> {
    map_parts(threads.min(items.len() / ITEMS_MIN), items, work)
}

/// Calls `work` for up to `parts` parts of the items, each on its own thread, and concatenates the
/// results in order.
pub fn map_parts<'a, T: Sync, U: Send>(
    parts: usize,
    items: &'a [T],
    work: &(dyn Fn(&'a [T]) -> Vec<U> + Sync),
) -> Vec<U> {
    let parts = parts.min(items.len());
    if parts <= 1 {
        return work(items);
    }

    // `join` gives the left half the larger share of the threads, so the items are split likewise.
    let low_parts = parts.div_ceil(2);
    let (low, high) = items.split_at(items.len().saturating_mul(low_parts).div_ceil(parts));

    // The caller has chosen the number of parts, so `join` must not find the job too small.
    let [mut results, rest] = join(
        parts,
        usize::MAX,
        |parts| map_parts(parts, low, work),
        |parts| map_parts(parts, high, work),
    );
    results.extend(rest);
    results
}
