//! Declares Prometheus metrics in tables.
//!
//! A row has the metric's field and type, its name after the prefix, any labels and buckets, and
//! its help text.
//!
//! ```
//! cybermesh_metrics::metrics! {
//!     /// The metrics of a door.
//!     struct Door("cybermesh_door_") {
//!         refused: IntCounterVec = "refused_total" by ["reason"], "Refused visitors.";
//!         wait: Histogram = "wait_seconds" in [0.1, 1.0], "Time from a knock to the answer.";
//!     }
//! }
//!
//! let door = Door::new(&prometheus::Registry::new());
//! door.refused.with_label_values(&["late"]).inc();
//! door.wait.observe(0.3);
//! ```
//!
//! Names are constants, so only a bug makes one invalid or registers it twice. Such a bug ends the
//! process at its start.

pub use prometheus;
use prometheus::core::Collector;
use prometheus::{
    Counter, CounterVec, Gauge, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter,
    IntCounterVec, IntGauge, IntGaugeVec, Registry,
};

/// Declares a struct of metrics, whose function `new` registers them. Clones update the same
/// values.
#[macro_export]
macro_rules! metrics {
    ($(#[$meta:meta])* $vis:vis struct $table:ident($prefix:literal) {
        $($field:ident: $kind:ident = $name:tt $(by $labels:tt)? $(in $buckets:expr)?, $help:literal;)+
    }) => {
        $(#[$meta])*
        #[derive(Clone)]
        $vis struct $table {
            $(#[doc = $help] $vis $field: $crate::prometheus::$kind,)+
        }

        impl $table {
            /// Registers the metrics.
            $vis fn new(registry: &$crate::prometheus::Registry) -> Self {
                Self::labelled(registry, &::std::collections::HashMap::new())
            }

            /// Registers the metrics with fixed labels. A registry takes one table for each set of
            /// their values.
            $vis fn labelled(
                registry: &$crate::prometheus::Registry,
                fixed: &::std::collections::HashMap<String, String>,
            ) -> Self {
                Self {
                    $($field: {
                        let options = $crate::prometheus::HistogramOpts::new([$prefix, $name].concat(), $help);
                        let options = options.const_labels(fixed.clone());
                        let labels: &[&[&str]] = &[$(&$labels)?];
                        let metric = $crate::Metric::create(options$(.buckets($buckets.to_vec()))?, &labels.concat());
                        $crate::register(registry, metric)
                    },)+
                }
            }
        }
    };
}

/// A type that a row of [`metrics!`] can have.
pub trait Metric: Sized {
    /// Creates the metric. Only a histogram reads the buckets, and only a vector the labels.
    fn create(options: HistogramOpts, labels: &[&str]) -> prometheus::Result<Self>;
}

macro_rules! kind {
    ($single:ty, $vector:ty $(, $part:ident)?) => {
        impl Metric for $single {
            fn create(options: HistogramOpts, _: &[&str]) -> prometheus::Result<Self> {
                Self::with_opts(options$(.$part)?)
            }
        }

        impl Metric for $vector {
            fn create(options: HistogramOpts, labels: &[&str]) -> prometheus::Result<Self> {
                Self::new(options$(.$part)?, labels)
            }
        }
    };
}

kind!(IntCounter, IntCounterVec, common_opts);
kind!(IntGauge, IntGaugeVec, common_opts);
kind!(Counter, CounterVec, common_opts);
kind!(Gauge, GaugeVec, common_opts);
kind!(Histogram, HistogramVec);

/// Converts a count to the value of a gauge.
pub fn clamped(count: impl TryInto<i64>) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}

/// Registers a collector, and returns it.
///
/// # Panics
///
/// If its name is invalid, or if the registry has it already.
#[expect(
    clippy::expect_used,
    reason = "no input from outside reaches a metric's name"
)]
pub fn register<C: Collector + Clone + 'static>(
    registry: &Registry,
    collector: prometheus::Result<C>,
) -> C {
    let collector = collector.expect("a valid name");
    registry
        .register(Box::new(collector.clone()))
        .expect("a unique name");
    collector
}

#[cfg(test)]
mod tests {
    use prometheus::{Registry, TextEncoder};

    metrics! {
        struct Door("door_") {
            wait: HistogramVec = "wait_seconds" by ["side"] in [0.3], "Time to the answer.";
        }
    }

    #[test]
    fn row_gives_name_help_labels_and_buckets() {
        let registry = Registry::new();
        Door::new(&registry)
            .wait
            .with_label_values(&["front"])
            .observe(0.2);

        let text = TextEncoder::new()
            .encode_to_string(&registry.gather())
            .unwrap();
        assert!(
            text.starts_with("# HELP door_wait_seconds Time to the answer.\n"),
            "{text}"
        );
        assert!(
            text.contains(r#"door_wait_seconds_bucket{side="front",le="0.3"} 1"#),
            "{text}"
        );
    }
}
