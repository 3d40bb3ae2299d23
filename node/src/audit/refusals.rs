//! Aggregates refusals in memory and periodically writes them to the audit log.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use cybermesh_proto::{Code, Refusal};
use prometheus::{IntCounterVec, Opts, Registry};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::log::{Log, RefusalCount};

/// At most 64 counts name a client address. Further addresses share one count per listener and code.
pub const ENTRIES_MAX: usize = 64;
/// The first refusal after a quiet period is written within 1 s.
const FLUSH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The interval doubles up to 60 s while refusals continue.
const FLUSH_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// During shutdown, the writer checks every 20 ms whether all listeners have stopped.
const SHUTDOWN_POLL: Duration = Duration::from_millis(20);

/// The listener, client address and code that identify a count.
type CountKey = (&'static str, Option<IpAddr>, Code);

/// The pending refusal counts, shared by all listeners.
#[derive(Clone, Debug, Default)]
pub struct Refusals(Arc<Mutex<BTreeMap<CountKey, RefusalCount>>>);

impl Refusals {
    /// Counts one refusal.
    pub(crate) fn add(&self, listener: &'static str, from: IpAddr, refusal: Refusal) {
        let last_ms = u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
        self.merge(RefusalCount { listener, from: Some(from.to_canonical()), refusal, times: 1, last_ms });
    }

    fn merge(&self, count: RefusalCount) {
        let RefusalCount { listener, from, refusal, times, last_ms } = count;
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let kind = (listener, from, refusal.code);
        let known = all.contains_key(&kind) || all.len() < ENTRIES_MAX;
        let kind = if known { kind } else { (listener, None, refusal.code) };
        let times = all.get(&kind).map_or(0, |count| count.times).saturating_add(times);
        all.insert(kind, RefusalCount { listener, from: kind.1, refusal, times, last_ms });
    }

    fn take(&self) -> Vec<RefusalCount> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner)).into_values().collect()
    }
}

/// Writes the pending counts to the log and the metric until the node stops.
pub async fn run_writer(
    mut log: Log,
    refusals: Refusals,
    registry: Registry,
    mut stopped: watch::Receiver<bool>,
) -> Result<(), String> {
    let about = Opts::new("cybermesh_refused_total", "Refused connections and requests.");
    let counter = IntCounterVec::new(about, &["listener", "code"]).map_err(|error| error.to_string())?;
    registry.register(Box::new(counter.clone())).map_err(|error| error.to_string())?;
    let mut pause = FLUSH_INTERVAL_MIN;
    let mut last = None::<Instant>;
    let mut stopping = false;
    loop {
        let stop = timeout(
            if stopping { SHUTDOWN_POLL } else { FLUSH_INTERVAL_MIN },
            stopped.wait_for(|stop| *stop && !stopping),
        );
        stopping |= stop.await.is_ok();
        // Every running listener owns a clone, so a count of one means that no more refusals can arrive.
        let finished = stopping && Arc::strong_count(&refusals.0) == 1;
        let since = last.map_or(FLUSH_INTERVAL_MAX, |last| last.elapsed());
        if !finished && (stopping || since < pause) {
            continue;
        }
        let count = refusals.take();
        if !count.is_empty() {
            // The interval returns to its minimum only after a minute without a write.
            (pause, last) = (
                if since < FLUSH_INTERVAL_MAX {
                    FLUSH_INTERVAL_MAX.min(pause * 2)
                } else {
                    FLUSH_INTERVAL_MIN
                },
                Some(Instant::now()),
            );
            let written =
                spawn_blocking(move || log.add(&count).map(|had_space| (log, count, had_space))).await;
            let written = written.map_err(|error| error.to_string())?;
            let (returned, count, had_space) =
                written.map_err(|error| format!("cannot write the audit log of refusals: {error}"))?;
            log = returned;
            if had_space {
                for one in &count {
                    counter.with_label_values(&[one.listener, one.refusal.code.name()]).inc_by(one.times);
                }
            } else {
                tracing::warn!(event = "audit_log_full", remedy = "free disk space before the node stops");
                count.into_iter().for_each(|one| refusals.merge(one));
            }
        }
        if finished {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_beyond_limit_share_one_count() {
        let refusals = Refusals::default();
        for host in 0..1000_u32 {
            for _ in 0..3 {
                let refusal = Refusal::new(Code::AuthnDenyTls, "");
                refusals.add("api.listen", IpAddr::from(host.to_be_bytes()), refusal);
            }
        }
        let count = refusals.take();
        assert_eq!(count.len(), ENTRIES_MAX + 1);
        assert_eq!(count.iter().map(|one| one.times).sum::<u64>(), 3000);
        assert!(refusals.take().is_empty());
    }
}
