//! Counts the findings that a source has sent lately, so that a pressed source can drop their
//! repeats.

use std::collections::{BTreeMap, VecDeque};

use cybermesh_proto::Digest;

/// A finding is a repeat once 100 like it were sent. No clause counts more events.
const SENT_MIN: u32 = 100;
/// A host key that is over its quota drops the first 8 findings like one another. A flood that
/// stays below the count of a clause then costs no quota, and an attacker has 8 more tries.
const NEWCOMER_MAX: u32 = 8;
/// A sent finding counts for ten minutes, so a lasting attack still reaches the chain.
const MEMORY_MS: u64 = 600_000;
/// The newest 65,536 findings take at most 8 MiB. A source that sends more in ten minutes has no
/// tight quota.
const SENT_MAX: usize = 65_536;

/// The findings of the last ten minutes, by their likeness.
#[derive(Default)]
pub(crate) struct Repeats {
    sent: VecDeque<(u64, Digest)>,
    counts: BTreeMap<Digest, u32>,
}

impl Repeats {
    /// Returns whether enough findings like this one were sent.
    pub(crate) fn is_repeat(&mut self, likeness: Digest, now_ms: u64) -> bool {
        // After the clock was set back, the times lie ahead, and must not count until it returns.
        while self
            .sent
            .front()
            .is_some_and(|(sent_ms, _)| sent_ms.abs_diff(now_ms) >= MEMORY_MS)
        {
            self.forget_oldest();
        }
        self.counts
            .get(&likeness)
            .is_some_and(|count| *count >= SENT_MIN)
    }

    /// Returns whether few findings like this one were noted. Call [`Self::is_repeat`] first.
    pub(crate) fn is_newcomer(&self, likeness: Digest) -> bool {
        self.counts
            .get(&likeness)
            .is_none_or(|count| *count < NEWCOMER_MAX)
    }

    pub(crate) fn note_sent(&mut self, likeness: Digest, now_ms: u64) {
        if self.sent.len() >= SENT_MAX {
            self.forget_oldest();
        }
        self.sent.push_back((now_ms, likeness));
        let count = self.counts.entry(likeness).or_default();
        *count = count.saturating_add(1);
    }

    fn forget_oldest(&mut self) {
        let Some((_, likeness)) = self.sent.pop_front() else {
            return;
        };
        if let Some(count @ 2..) = self.counts.remove(&likeness) {
            self.counts.insert(likeness, count.saturating_sub(1));
        }
    }
}
