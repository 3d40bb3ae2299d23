//! Limits the forwarded gossip of each author to the rate of an honest validator.
//!
//! Every accepted message is forwarded to other nodes. Without a limit, all honest nodes would amplify a
//! validly signed flood from a Byzantine validator.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cybermesh_proto::consensus::Heartbeat;
use cybermesh_proto::peer::Kind;
use cybermesh_proto::{Epoch, TimeUs, ValidatorIndex};

/// The counts are reset every second.
const WINDOW: Duration = Duration::from_secs(1);

/// A window forwards 16 messages for each author and kind, and an honest validator sends only a few. Evidence counts
/// for its offender.
const FORWARDED_MAX: u32 = 16;

/// The counts of the current window, and the newest heartbeats.
#[derive(Default)]
pub(crate) struct GossipLimiter {
    since: Option<Instant>,
    counts: BTreeMap<(Kind, ValidatorIndex), u32>,
    /// The last accepted heartbeat of each author.
    heartbeats: BTreeMap<ValidatorIndex, (Epoch, TimeUs)>,
}

impl GossipLimiter {
    /// Accepts a heartbeat that comes directly from its author or is newer than the author's last one.
    ///
    /// A replayed heartbeat looks like a wrong clock, and replays for f + 1 authors would make this node
    /// report that it is not ready.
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

    /// Counts a message, and returns whether it is within the limit.
    pub(crate) fn may_forward(&mut self, now: Instant, kind: Kind, author: ValidatorIndex) -> bool {
        if self.since.is_none_or(|since| now.duration_since(since) >= WINDOW) {
            self.since = Some(now);
            self.counts.clear();
        }
        let count = self.counts.entry((kind, author)).or_default();
        *count += 1;
        *count <= FORWARDED_MAX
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
        assert_eq!(forwarded(now, Kind::Timeout, 1), 16, "another kind");
        assert_eq!(forwarded(now + WINDOW / 2, Kind::Heartbeat, 1), 0);
        assert_eq!(forwarded(now + WINDOW, Kind::Heartbeat, 1), 16);
    }
}
