//! One reading of the node's metrics, and the recent readings from which rates and trends follow.

use std::collections::{BTreeMap, VecDeque};

use prometheus::proto::{MetricFamily, MetricType};

pub(crate) const HEIGHT: &str = "cybermesh_engine_certified_height";
pub(crate) const EVENTS: &str = "cybermesh_engine_events_total";
pub(crate) const FINALITY: &str = "cybermesh_engine_finality_seconds";
pub(crate) const OLDEST_WAITING: &str = "cybermesh_engine_oldest_waiting_seconds";
pub(crate) const DISK_FREE: &str = "cybermesh_disk_free_bytes";
pub(crate) const STORED: &str = "cybermesh_storage_bytes";
/// The metric of the time by which the chain is ahead of the node's clock.
pub const CHAIN_AHEAD: &str = "cybermesh_chain_ahead_seconds";
/// The gauge of the agents that block anything.
pub const ENFORCING_AGENTS: &str = "cybermesh_agents_enforcing";
/// The gauge of the agents that report a pause or a failure.
pub const FAILING_AGENTS: &str = "cybermesh_agents_failing";
/// The gauge of the active kill switches.
pub(crate) const KILL_SWITCHES: &str = "cybermesh_kill_switches";
/// The gauge of those among them that cover all tenants.
pub(crate) const GLOBAL_KILL_SWITCHES: &str = "cybermesh_kill_switches_global";
pub(crate) const EVENTS_KEPT: &str = r#"cybermesh_storage_kept_seconds{window="events"}"#;
/// The metric of agents that have stopped reporting.
pub const SILENT_AGENTS: &str = "cybermesh_agents_silent";
/// The metric of sources that have stopped reporting.
pub const SILENT_SOURCES: &str = "cybermesh_sources_silent";
pub(crate) const SOURCES_BEHIND: &str = r#"cybermesh_sources{state="behind"}"#;
/// The metric of readers whose keys end soon.
pub const ENDING_READERS: &str = "cybermesh_readers_ending";
/// The metric of rules that a budget has held back.
pub const HELD_BACK: &str = "cybermesh_rules_held_back";
/// The gauge of the sources that are meant to cause bans.
pub const EXPECTED_SOURCES: &str = "cybermesh_sources_expected";
/// The gauge of those among them that can.
pub const WORKING_SOURCES: &str = "cybermesh_sources_working";
/// The metric of keys whose conduct is too low for a policy.
pub const DOUBTED_KEYS: &str = "cybermesh_policy_doubted_keys";
/// The metric of the fullest quota.
pub const QUOTA_USED: &str = "cybermesh_quota_usage_max_percent";
/// The usage from which a quota causes a warning.
pub const QUOTA_WARNING_PERCENT: u64 = 80;

pub(crate) const MINUTE_MS: u64 = 60_000;
pub(crate) const HOUR_MS: u64 = 60 * MINUTE_MS;
pub(crate) const DAY_MS: u64 = 24 * HOUR_MS;
/// Whole samples are kept for 5 minutes, the window of the alerts on counters. Each sample has a
/// few kilobytes.
pub(crate) const WINDOW_MS: u64 = 5 * MINUTE_MS;
/// The trend of the free space covers 6 hours, with one value per minute.
pub(crate) const TREND_MS: u64 = 6 * HOUR_MS;
/// The longest history of events covers 15 days, with one value per hour.
pub(crate) const PEAK_MS: u64 = 15 * DAY_MS;

/// The metrics at one time.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sample {
    /// The monotonic time since the node's start.
    pub(crate) at_ms: u64,
    /// The gauges and counters, by their selector in PromQL.
    pub(crate) values: BTreeMap<String, f64>,
    /// The upper bound and the cumulative count of each bucket, by histogram. The last bound is
    /// infinite.
    pub(crate) histograms: BTreeMap<String, Vec<(f64, u64)>>,
}

impl Sample {
    /// Reads the metrics with at most one label. The metrics of the network and of refusals grow
    /// with peers and codes, and no check needs them.
    pub(crate) fn new(at_ms: u64, families: &[MetricFamily]) -> Self {
        let mut sample = Self {
            at_ms,
            ..Self::default()
        };
        for family in families
            .iter()
            .filter(|family| !family.name().starts_with("cybermesh_net_"))
        {
            for metric in family.get_metric() {
                let selector = match metric.get_label() {
                    [] => family.name().to_owned(),
                    [label] => format!(
                        "{}{{{}=\"{}\"}}",
                        family.name(),
                        label.name(),
                        label.value()
                    ),
                    _ => continue,
                };
                match family.get_field_type() {
                    MetricType::GAUGE => {
                        sample
                            .values
                            .insert(selector, metric.get_gauge().get_value());
                    }
                    MetricType::COUNTER => {
                        sample
                            .values
                            .insert(selector, metric.get_counter().get_value());
                    }
                    MetricType::HISTOGRAM => {
                        let histogram = metric.get_histogram();
                        let buckets = histogram
                            .get_bucket()
                            .iter()
                            .map(|bucket| (bucket.upper_bound(), bucket.cumulative_count()));
                        let all = (f64::INFINITY, histogram.get_sample_count());
                        sample
                            .histograms
                            .insert(selector, buckets.chain([all]).collect());
                    }
                    _ => {}
                }
            }
        }
        sample
    }

    pub(crate) fn value(&self, selector: &str) -> Option<f64> {
        self.values.get(selector).copied()
    }

    /// Returns the growth of a counter since an earlier sample. Counters start at zero.
    pub(crate) fn increase(&self, counter: &str, since: &Self) -> Option<f64> {
        Some(self.value(counter)? - since.value(counter).unwrap_or(0.0))
    }

    /// Estimates a quantile of the observations since an earlier sample, as `histogram_quantile`
    /// does. The result is `None` without observations.
    pub(crate) fn quantile(&self, histogram: &str, share: f64, since: &Self) -> Option<f64> {
        let earlier = since
            .histograms
            .get(histogram)
            .into_iter()
            .flatten()
            .map(|(_, count)| *count);
        let buckets = self
            .histograms
            .get(histogram)?
            .iter()
            .zip(earlier.chain(std::iter::repeat(0)));
        let buckets: Vec<_> = buckets
            .map(|((bound, count), earlier)| (*bound, count.saturating_sub(earlier) as f64))
            .collect();

        let rank = share * buckets.last()?.1;
        let mut lower = 0.0;
        let mut below = 0.0;
        for (bound, count) in buckets {
            if count > 0.0 && count >= rank {
                let within = (rank - below) / (count - below);
                return Some(if bound.is_finite() {
                    lower + (bound - lower) * within
                } else {
                    lower
                });
            }
            lower = bound;
            below = count;
        }
        None
    }
}

/// The newest sample, and the earlier values that the alerts need.
#[derive(Default)]
pub(crate) struct Samples {
    pub(crate) newest: Sample,
    earlier: VecDeque<Sample>,
    free: VecDeque<(u64, f64)>,
    stored: VecDeque<(u64, f64)>,
    events_kept: VecDeque<(u64, f64)>,
}

impl Samples {
    pub(crate) fn push(&mut self, sample: Sample) {
        let now_ms = sample.at_ms;
        thin(
            &mut self.free,
            now_ms,
            sample.value(DISK_FREE),
            MINUTE_MS,
            TREND_MS,
        );
        thin(
            &mut self.stored,
            now_ms,
            sample.value(STORED),
            MINUTE_MS,
            TREND_MS,
        );
        thin(
            &mut self.events_kept,
            now_ms,
            sample.value(EVENTS_KEPT),
            HOUR_MS,
            PEAK_MS,
        );
        // The first entry is the empty sample of the start, at which all counters were zero.
        self.earlier
            .push_back(std::mem::replace(&mut self.newest, sample));
        while self
            .earlier
            .get(1)
            .is_some_and(|second| second.at_ms + WINDOW_MS <= now_ms)
        {
            self.earlier.pop_front();
        }
    }

    /// Returns the sample from `age_ms` ago, or the empty sample of the start if the node is
    /// younger.
    pub(crate) fn ago(&self, age_ms: u64) -> &Sample {
        let found = self
            .earlier
            .iter()
            .rfind(|sample| sample.at_ms + age_ms <= self.newest.at_ms);
        found.or(self.earlier.front()).unwrap_or(&self.newest)
    }

    pub(crate) fn predict_free(&self, ahead_ms: u64) -> Option<f64> {
        self.predict(&self.free, ahead_ms)
    }

    pub(crate) fn predict_stored(&self, ahead_ms: u64) -> Option<f64> {
        self.predict(&self.stored, ahead_ms)
    }

    /// Predicts a series by linear regression, as `predict_linear` does.
    fn predict(&self, series: &VecDeque<(u64, f64)>, ahead_ms: u64) -> Option<f64> {
        if series.len() < 2 {
            return None;
        }

        let count = series.len() as f64;
        let mean_ms = series.iter().map(|(at_ms, _)| *at_ms as f64).sum::<f64>() / count;
        let mean = series.iter().map(|(_, value)| *value).sum::<f64>() / count;

        let mut covariance = 0.0;
        let mut variance = 0.0;
        for (at_ms, value) in series {
            let offset = *at_ms as f64 - mean_ms;
            covariance += offset * (value - mean);
            variance += offset * offset;
        }
        Some(mean + covariance / variance * ((self.newest.at_ms + ahead_ms) as f64 - mean_ms))
    }

    /// Returns the longest time for which the node has kept events, in seconds.
    pub(crate) fn events_kept_max(&self) -> f64 {
        self.events_kept
            .iter()
            .map(|(_, kept)| *kept)
            .fold(0.0, f64::max)
    }
}

/// Adds at most one value per `step_ms`, and forgets the values that are older than `span_ms`.
fn thin(
    series: &mut VecDeque<(u64, f64)>,
    now_ms: u64,
    value: Option<f64>,
    step_ms: u64,
    span_ms: u64,
) {
    if let Some(value) = value
        && series
            .back()
            .is_none_or(|(at_ms, _)| at_ms + step_ms <= now_ms)
    {
        series.push_back((now_ms, value));
    }
    while series
        .front()
        .is_some_and(|(at_ms, _)| at_ms + span_ms < now_ms)
    {
        series.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use prometheus::{Histogram, HistogramOpts, Registry};

    use super::*;

    #[test]
    fn quantile_covers_only_the_observations_since_the_earlier_sample() {
        let histogram =
            Histogram::with_opts(HistogramOpts::new("wait", "Wait").buckets(vec![1.0, 3.0]))
                .unwrap();
        let registry = Registry::new();
        registry.register(Box::new(histogram.clone())).unwrap();
        let after = |values: &[f64]| {
            for value in values {
                histogram.observe(*value);
            }
            Sample::new(0, &registry.gather())
        };
        let (first, second) = (after(&[0.5; 10]), after(&[2.0, 2.0, 2.0, 9.0]));
        assert_eq!(first.quantile("wait", 0.5, &Sample::default()), Some(0.5));
        assert_eq!(second.quantile("wait", 0.375, &first), Some(2.0));
        assert_eq!(second.quantile("wait", 0.99, &first), Some(3.0));
        assert_eq!(second.quantile("wait", 0.5, &second), None);
    }

    #[test]
    fn old_samples_are_forgotten() {
        let mut samples = Samples::default();
        for minute in 0..20 * 24 * 60 {
            let values = [DISK_FREE, EVENTS_KEPT]
                .map(|name| (name.to_owned(), 1.0))
                .into();
            samples.push(Sample {
                at_ms: minute * MINUTE_MS,
                values,
                ..Sample::default()
            });
        }
        assert_eq!(
            (
                samples.earlier.len(),
                samples.free.len(),
                samples.events_kept.len()
            ),
            (5, 361, 360)
        );
    }
}
