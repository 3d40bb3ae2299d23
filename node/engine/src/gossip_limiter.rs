//! Which gossip is passed on: what holds, but of each author no more than an honest one says.
//!
//! Whoever judges a message good has it sent to everybody else. Without a bound a liar's signature would be enough to have all
//! honest nodes multiply what it says.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_proto::agree::Heartbeat;
use cybermesh_proto::peer::Kind;
use cybermesh_proto::{Epoch, TimeUs, ValidatorIndex};

/// 1 s.
const WINDOW: Duration = Duration::from_secs(1);

/// How many messages of one kind by one author, or evidence against it, are passed on in a [`WINDOW`].
const fn limit(kind: Kind) -> u32 {
    match kind {
        // 256: one who leads every other view, with views of 2 ms.
        Kind::Proposal => 256,
        // 16: honest ones say the others a few times in a second.
        _ => 16,
    }
}

/// What was passed on lately.
#[derive(Default)]
pub(crate) struct GossipLimiter {
    since: Option<Instant>,
    counts: BTreeMap<(Kind, ValidatorIndex), u32>,
    /// The last heartbeat that was taken of each author.
    heartbeats: BTreeMap<ValidatorIndex, (Epoch, TimeUs)>,
}

impl GossipLimiter {
    /// Whether a heartbeat is taken: it comes from its author, or is newer than the last one. A replayed heartbeat looks like a wrong
    /// clock, and those of f + 1 authors would make this node report that it is not ready.
    pub(crate) fn accepts_heartbeat(
        &mut self,
        heartbeat: &Heartbeat,
        sender: Option<ValidatorIndex>,
    ) -> bool {
        let dated = (heartbeat.statement.epoch, heartbeat.statement.time_us);
        let is_old = self.heartbeats.get(&heartbeat.author).is_some_and(|last| dated <= *last);
        if is_old && sender != Some(heartbeat.author) {
            return false;
        }
        self.heartbeats.insert(heartbeat.author, dated);
        true
    }

    /// Whether one more message is passed on.
    pub(crate) fn may_forward(&mut self, now: Instant, kind: Kind, author: ValidatorIndex) -> bool {
        if self.since.is_none_or(|since| now.duration_since(since) >= WINDOW) {
            self.since = Some(now);
            self.counts.clear();
        }
        let count = self.counts.entry((kind, author)).or_default();
        *count += 1;
        *count <= limit(kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_applies_per_author_kind_and_window() {
        let (mut limiter, now) = (GossipLimiter::default(), Instant::now());
        let mut forwarded = |at, kind, author| {
            let author = ValidatorIndex::new(author).unwrap();
            (0..1000).filter(|_| limiter.may_forward(at, kind, author)).count()
        };
        assert_eq!(forwarded(now, Kind::Heartbeat, 1), 16);
        assert_eq!(forwarded(now, Kind::Heartbeat, 2), 16, "another author");
        assert_eq!(forwarded(now, Kind::Proposal, 1), 256, "another kind");
        assert_eq!(forwarded(now + WINDOW / 2, Kind::Heartbeat, 1), 0);
        assert_eq!(forwarded(now + WINDOW, Kind::Heartbeat, 1), 16);
    }
}
