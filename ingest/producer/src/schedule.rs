//! Decides when an agent acknowledges, and when a source reports. The logic is pure, and
//! all times are in ms on the caller's monotonic clock.
//!
//! The signer sends at once after a change, but at most once in `agent_ack_min_ms`, and otherwise
//! once in `agent_ack_quiet_ms`. Both periods begin with the receipt, which is later than the block
//! that the chain counts from.
//!
//! Automatic rules change all the time, and each change reaches every agent of a fleet. An agent
//! therefore acknowledges them at most once in `agent_ack_quiet_ms`.
//!
//! A ban reaches a whole fleet at the same moment. Each signer therefore lengthens the quiet period
//! by a random part of its own, or all would send at once in every period from then on.

use cybermesh_model::parameters::Parameters;
use cybermesh_proto::Height;
use cybermesh_proto::message::Enforcement;

/// The first repetition of a failed acknowledgement follows after 250 ms, and each further one
/// takes twice as long.
const RETRY_MIN_MS: u64 = 250;
/// Repetitions are at most a minute apart, which keeps a fleet from flooding the nodes of a stalled
/// chain.
const RETRY_MAX_MS: u64 = 60_000;
/// A signer adds up to half of what the quiet period has beyond a minute. It thus keeps more than
/// half a period for retries before it counts as stale.
const UNSTAGGERED_MS: u64 = 60_000;

/// The periods of acknowledgements.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Periods {
    min_ms: u64,
    quiet_ms: u64,
}

impl Periods {
    /// Takes a node's unproven periods, within the bounds of the parameters.
    pub fn new(min_ms: u64, quiet_ms: u64) -> Self {
        let min_ms = within_bounds("agent_ack_min_ms", min_ms);
        Self {
            min_ms,
            quiet_ms: within_bounds("agent_ack_quiet_ms", quiet_ms).max(min_ms),
        }
    }

    /// Returns the time that a node gets for a receipt: 2 to 10 s, so that other nodes get their
    /// turn before the agent is stale.
    pub fn receipt_wait_ms(self) -> u64 {
        (self.quiet_ms / 2).clamp(2000, 10_000)
    }
}

impl Default for Periods {
    fn default() -> Self {
        let parameters = Parameters::default();
        Self::new(parameters.agent_ack_min_ms, parameters.agent_ack_quiet_ms)
    }
}

fn within_bounds(parameter: &str, value: u64) -> u64 {
    match Parameters::TABLE
        .iter()
        .find(|(name, ..)| *name == parameter)
    {
        Some((_name, _default, min, max)) => value.clamp(*min, *max),
        None => value,
    }
}

/// The last acknowledgement, and the failures since then.
#[derive(Default)]
pub struct Schedule<S = Enforcement> {
    last: Option<Acknowledged<S>>,
    failed: Option<Failures>,
    /// The time of the last receipt whose statement differed from the one before.
    changed_at_ms: Option<u64>,
    /// The part of the longest addition to the quiet period that this signer uses, in 256ths.
    stagger: u8,
}

/// The statement of the last receipt.
struct Acknowledged<S> {
    at_ms: u64,
    statement: S,
}

/// The failures since the last receipt.
#[derive(Clone, Copy)]
struct Failures {
    last_at_ms: u64,
    count: u32,
}

impl<S: Statement> Schedule<S> {
    /// Creates the schedule of a signer that has sent nothing yet. It draws its stagger at random.
    #[must_use]
    pub fn staggered() -> Self {
        Self {
            last: None,
            failed: None,
            changed_at_ms: None,
            stagger: getrandom::u32().unwrap_or_default().to_le_bytes()[0],
        }
    }

    fn quiet_ms(&self, periods: Periods) -> u64 {
        let added_ms_max = periods.quiet_ms.saturating_sub(UNSTAGGERED_MS) / 2;
        let added_ms = added_ms_max.saturating_mul(self.stagger.into()) / 256;
        periods.quiet_ms.saturating_add(added_ms)
    }

    /// Returns the time from which the signer should send `current`.
    pub fn due_ms(&self, current: &S, periods: Periods) -> u64 {
        let regular_ms = match &self.last {
            None => 0,
            Some(last) if last.statement.says_the_same(current) => {
                last.at_ms.saturating_add(self.quiet_ms(periods))
            }
            Some(last) => last.at_ms.saturating_add(periods.min_ms),
        };
        let Some(failures) = self.failed else {
            return regular_ms;
        };

        // The pause doubles with each failure, up to a quarter of the shortest period.
        let pause_max_ms = (periods.min_ms / 4).clamp(RETRY_MIN_MS, RETRY_MAX_MS);
        let doublings = failures.count.saturating_sub(1);
        let pause_ms = RETRY_MIN_MS
            .saturating_mul(2_u64.saturating_pow(doublings))
            .min(pause_max_ms);
        regular_ms.max(failures.last_at_ms.saturating_add(pause_ms))
    }

    /// Notes the receipt of an applied acknowledgement.
    pub fn applied(&mut self, statement: S, now_ms: u64) {
        if self
            .last
            .as_ref()
            .is_some_and(|last| !last.statement.says_the_same(&statement))
        {
            self.changed_at_ms = Some(now_ms);
        }
        self.last = Some(Acknowledged {
            at_ms: now_ms,
            statement,
        });
        self.failed = None;
    }

    /// Notes an acknowledgement that was refused or got no receipt.
    pub fn failed(&mut self, now_ms: u64) {
        let earlier = self.failed.map_or(0, |failures| failures.count);
        self.failed = Some(Failures {
            last_at_ms: now_ms,
            count: earlier.saturating_add(1),
        });
    }
}

impl Schedule<Enforcement> {
    /// Works like [`Self::due_ms`], but holds back a change that concerns only automatic rules.
    /// `manual_height` is the last height at which anything else has changed the agent's rules.
    pub fn acknowledgement_due_ms(
        &self,
        current: &Enforcement,
        manual_height: Height,
        periods: Periods,
    ) -> u64 {
        let due_ms = self.due_ms(current, periods);
        let Some((last, changed_at_ms)) = self.last.as_ref().zip(self.changed_at_ms) else {
            return due_ms;
        };

        let with_acknowledged_rules = Enforcement {
            changed_height: last.statement.changed_height,
            ..current.clone()
        };
        let is_automatic = last.statement.changed_height >= manual_height
            && last.statement.says_the_same(&with_acknowledged_rules);
        if is_automatic {
            due_ms.max(changed_at_ms.saturating_add(self.quiet_ms(periods)))
        } else {
            due_ms
        }
    }
}

/// The content of an acknowledgement or a report.
pub trait Statement: PartialEq {
    /// Returns whether `current` can wait for the end of the quiet period.
    fn says_the_same(&self, current: &Self) -> bool {
        self == current
    }
}

impl Statement for Enforcement {
    /// A newer proof of the same rules is no change. Nor are further dropped packets, or an
    /// attacker could make a whole fleet send events.
    fn says_the_same(&self, current: &Self) -> bool {
        *self
            == Self {
                height: self.height,
                dropped_packets: self.dropped_packets,
                ..current.clone()
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a statement, proven at `height`, about rules that last changed at height 5.
    fn same_rules_at(height: u64) -> Enforcement {
        Enforcement {
            height: Height::new(height),
            changed_height: Height::new(5),
            ..Enforcement::default()
        }
    }

    /// Returns a statement about rules that have changed at `height`.
    fn new_rules_at(height: u64) -> Enforcement {
        Enforcement {
            changed_height: Height::new(height),
            ..same_rules_at(height)
        }
    }

    /// With the default periods, a change is then due at 61,000 ms, and anything else at 601,000
    /// ms.
    fn acknowledged_at_1000() -> Schedule {
        let mut schedule = Schedule::default();
        assert_eq!(schedule.due_ms(&same_rules_at(5), Periods::default()), 0);
        schedule.applied(same_rules_at(5), 1000);
        schedule
    }

    #[test]
    fn newer_proof_of_the_same_rules_waits_for_the_quiet_period() {
        assert_eq!(
            acknowledged_at_1000().due_ms(&same_rules_at(9), Periods::default()),
            601_000
        );
    }

    #[test]
    fn fleet_that_acknowledged_at_one_moment_repeats_over_270_seconds() {
        let mut per_half_minute = [0; 9];
        for _ in 0..500 {
            let mut schedule = Schedule::staggered();
            schedule.applied(new_rules_at(5), 0);
            schedule.applied(new_rules_at(6), 0);

            let due_ms =
                |current, periods| schedule.acknowledgement_due_ms(&current, Height::ZERO, periods);
            let repeat_ms = due_ms(new_rules_at(6), Periods::default());
            assert_eq!(due_ms(new_rules_at(7), Periods::default()), repeat_ms);
            assert_eq!(due_ms(new_rules_at(6), Periods::new(100, 60_000)), 60_000);
            per_half_minute[(repeat_ms as usize - 600_000) / 30_000] += 1;
        }
        let is_even = per_half_minute
            .iter()
            .all(|count| (10..120).contains(count));
        assert!(is_even, "{per_half_minute:?}");
    }

    #[test]
    fn dropped_packets_wait_for_the_quiet_period() {
        let attacked = Enforcement {
            dropped_packets: 1000,
            ..same_rules_at(5)
        };
        assert_eq!(
            acknowledged_at_1000().due_ms(&attacked, Periods::default()),
            601_000
        );
    }

    #[test]
    fn changed_rules_failures_or_pause_wait_only_for_the_shortest_period() {
        let failed = Enforcement {
            failed: 1,
            ..same_rules_at(5)
        };
        let paused = Enforcement {
            paused_until_ms: 7,
            ..same_rules_at(5)
        };
        let schedule = acknowledged_at_1000();

        assert_eq!(
            schedule.due_ms(&new_rules_at(9), Periods::default()),
            61_000
        );
        assert_eq!(schedule.due_ms(&failed, Periods::default()), 61_000);
        assert_eq!(schedule.due_ms(&paused, Periods::default()), 61_000);
    }

    /// Returns the seconds at which an agent acknowledges while its rules change every 10 s.
    fn acknowledgements(manual_at_s: u64) -> Vec<u64> {
        let mut schedule = Schedule::default();
        let mut sent = Vec::new();
        for second in (10..=1800).step_by(10) {
            let current = new_rules_at(second);
            let manual_height = Height::new(if second >= manual_at_s {
                manual_at_s
            } else {
                0
            });
            if schedule.acknowledgement_due_ms(&current, manual_height, Periods::default())
                <= second * 1000
            {
                schedule.applied(current, second * 1000);
                sent.push(second);
            }
        }
        sent
    }

    #[test]
    fn first_automatic_change_is_acknowledged_promptly_and_the_next_after_the_quiet_period() {
        assert_eq!(acknowledgements(u64::MAX), [10, 70, 670, 1270]);
    }

    #[test]
    fn change_by_an_operator_or_a_failure_does_not_wait_for_the_quiet_period() {
        assert_eq!(acknowledgements(300), [10, 70, 300, 900, 1500]);

        let mut schedule = acknowledged_at_1000();
        schedule.applied(new_rules_at(6), 61_000);
        let failed = Enforcement {
            failed: 1,
            ..new_rules_at(7)
        };
        let due_ms =
            |current| schedule.acknowledgement_due_ms(&current, Height::ZERO, Periods::default());
        assert_eq!(
            (due_ms(failed), due_ms(new_rules_at(7))),
            (121_000, 661_000)
        );
    }

    #[test]
    fn failed_acknowledgement_is_repeated_with_growing_pauses_until_a_receipt() {
        let mut schedule = acknowledged_at_1000();
        let mut pauses = Vec::new();
        for _ in 0..100 {
            schedule.failed(100_000);
            pauses.push(schedule.due_ms(&new_rules_at(9), Periods::default()) - 100_000);
        }
        assert_eq!(pauses[..3], [250, 500, 1000]);
        assert_eq!(pauses[99], 15_000);

        // After a receipt, the pauses begin at 250 ms again.
        schedule.applied(new_rules_at(9), 100_000);
        schedule.failed(160_000);
        assert_eq!(
            schedule.due_ms(&new_rules_at(10), Periods::default()),
            160_250
        );
    }

    #[test]
    fn periods_of_a_node_stay_within_the_bounds_of_the_parameters() {
        assert_eq!(
            Periods::new(0, 0),
            Periods {
                min_ms: 100,
                quiet_ms: 1000
            }
        );
        assert_eq!(
            Periods::new(u64::MAX, u64::MAX),
            Periods {
                min_ms: 3_600_000,
                quiet_ms: 86_400_000
            }
        );
        assert_eq!(
            Periods::new(9000, 2000),
            Periods {
                min_ms: 9000,
                quiet_ms: 9000
            }
        );
    }
}
