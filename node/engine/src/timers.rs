//! The timers of the core: one of each kind, a new one takes the place of the old.

use std::time::{Duration, Instant};

use cybermesh_consensus::Timer;

/// Nine kinds.
#[derive(Default)]
pub(crate) struct Timers([Option<(Instant, Timer)>; 9]);

const fn kind(timer: Timer) -> usize {
    match timer {
        Timer::View(..) => 0,
        Timer::BusyView(..) => 1,
        Timer::Propose(..) => 2,
        Timer::Due => 3,
        Timer::EarlyProposal => 4,
        Timer::Resend => 5,
        Timer::Heartbeat => 6,
        Timer::Retry => 7,
        Timer::ResendProposal(..) => 8,
    }
}

impl Timers {
    /// Starts a timer.
    pub(crate) fn start(&mut self, timer: Timer, after: Duration) {
        if let Some(slot) = self.0.get_mut(kind(timer)) {
            *slot = Instant::now().checked_add(after).map(|at| (at, timer));
        }
    }

    /// When the next one runs out.
    pub(crate) fn next(&self) -> Option<Instant> {
        self.0.iter().flatten().map(|(at, _)| *at).min()
    }

    /// Takes one that has run out.
    pub(crate) fn run_out(&mut self) -> Option<Timer> {
        let now = Instant::now();
        let slot = self.0.iter_mut().find(|slot| slot.is_some_and(|(at, _)| at <= now))?;
        slot.take().map(|(_, timer)| timer)
    }
}
