//! Measures how long the keys of each reader last, for the metrics and the alert `ReaderKeysEnding`.

use cybermesh_node_api::health::sample::ENDING_READERS;
use cybermesh_proto::reader::Reader;
use cybermesh_service::metrics::added;
use cybermesh_service::time::now_ms;
use cybermesh_state::StateReader;
use prometheus::{IntGauge, IntGaugeVec, Opts, Registry};

use super::memory::for_each_row;
use crate::telemetry::{OTHER, TenantLabels};

/// Registers the gauges, and returns the function that updates them.
pub(super) fn counter(
    state: &StateReader,
    registry: &Registry,
) -> prometheus::Result<impl Fn() + Send + Sync + use<>> {
    let by_reader =
        |name, help| added(registry, IntGaugeVec::new(Opts::new(name, help), &["tenant", "reader"])?);
    let periods = by_reader("cybermesh_reader_periods_left", "A reader's periods from now on")?;
    let seconds = by_reader("cybermesh_reader_seconds_left", "The time until a reader has no key")?;
    let ending = added(registry, IntGauge::new(ENDING_READERS, "Readers with at most one period left")?)?;
    let state = state.clone();
    Ok(move || {
        let version = state.current();
        let now = now_ms();
        let mut found = Vec::new();
        let counted = for_each_row(&version, |tenant, reader: Reader| {
            if !reader.periods.is_empty() {
                let end_ms = reader.periods_from(now).last().map_or(now, |period| period.until_ms);
                found.push((tenant.to_owned(), reader.periods_from(now).count(), end_ms, reader.name));
            }
        });
        // On an error the gauges keep their values. The engine handles failed stores.
        if counted.is_err() {
            return;
        }
        ending.set(found.iter().map(|(_, count, ..)| i64::from(*count <= 1)).sum());
        periods.reset();
        seconds.reset();
        let named = TenantLabels::of(&version);
        for (tenant, count, end_ms, name) in found.iter().filter(|(tenant, ..)| named.get(tenant) != OTHER) {
            let labels = [tenant.as_str(), name.as_str()];
            periods.with_label_values(&labels).set(i64::try_from(*count).unwrap_or(i64::MAX));
            seconds.with_label_values(&labels).set((end_ms.saturating_sub(now) / 1000).cast_signed());
        }
    })
}
