//! Spreads the encoding and hashing of a large block over several threads.
//!
//! A result never depends on the number of threads. With one thread, or with little work, no thread is started.

/// A thread gets at least 256 rows or leaves. Their hashes take several times as long as the start of the thread.
const ITEMS_MIN: usize = 256;

const fn is_worth_splitting(threads: usize, items: usize) -> bool {
    threads > 1 && items / 2 >= ITEMS_MIN
}

/// Runs two halves of a work of `items` items. Each half learns how many threads it may use.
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
            Ok(thread) => [left, thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))],
            // The system has no further thread to give.
            Err(_) => [left, right(1)],
        }
    })
}

/// Calls `work` for parts of the items, and concatenates the results in order.
pub(crate) fn map<'a, T: Sync, U: Send>(
    threads: usize,
    items: &'a [T],
    work: &(dyn Fn(&'a [T]) -> Vec<U> + Sync),
) -> Vec<U> {
    if !is_worth_splitting(threads, items.len()) {
        return work(items);
    }
    let (low, high) = items.split_at(items.len() / 2);
    let [mut results, rest] =
        join(threads, items.len(), |threads| map(threads, low, work), |threads| map(threads, high, work));
    results.extend(rest);
    results
}
