//! Tells the chain and Prometheus that each source lives, and how far it is behind (ADR 0048).
//!
//! A report does not queue behind the source's events, so it also leaves while they wait for a
//! quota. A source that hangs, or has lost its input, stops reporting, so that the chain makes it
//! stale.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_client::read_row;
use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::RowName;
use cybermesh_producer::schedule::{Periods, Schedule};
use cybermesh_producer::{KeySigner, UnsignedEvent, sign_bundle};
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::message::pb::event::v1::SourceReport;
use cybermesh_proto::message::source_event;
use cybermesh_proto::wire::Blob;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::Failure;
use cybermesh_service::process::{blocking, host_name};
use cybermesh_service::time::now_ms;
use prometheus::IntGaugeVec;

use crate::delivery::ticker;
use crate::keys::Gateway;
use crate::settings::Settings;
use crate::source::Reported;
use crate::tally::Counts;

/// The tallies are read every 100 ms, a tenth of the shortest quiet period.
const TICK: Duration = Duration::from_millis(100);

/// Signs the reports of one source.
pub(crate) struct Reporter<'a> {
    settings: &'a Settings,
    source: &'a Reported,
    signer: &'a Arc<KeySigner>,
    /// `HOST/SOURCE`.
    name: String,
}

impl<'a> Reporter<'a> {
    /// Returns a reporter for each source.
    pub(crate) fn all(gateway: &'a Gateway<'_>) -> Result<Vec<Self>, Failure> {
        let host = host_name().map_err(|error| Failure::usage(error.to_string(), "mount /proc"))?;
        let host = host.replace(
            |letter: char| !letter.is_ascii_alphanumeric() && !"._".contains(letter),
            "-",
        );

        let settings = gateway.settings;
        let mut reporters = Vec::new();
        for source in &settings.reported {
            let name = format!("{host}/{}", source.name);
            reporters.push(Self {
                settings,
                source,
                signer: &gateway.key(&source.key)?.signer,
                name,
            });
        }
        Ok(reporters)
    }

    /// Reports without end. The chain cannot show a source that reaches no node, so a gauge does.
    pub(crate) async fn run(&self, unreported: &IntGaugeVec) {
        let unreported = unreported.with_label_values(&[&self.source.name]);
        let started = Instant::now();
        let mut parameters = Parameters::default();
        let mut schedule = Schedule::<bool>::default();
        let mut has_reported = false;

        let mut ticks = ticker(TICK);
        loop {
            ticks.tick().await;
            let is_behind = self.source.tally.unread_age_ms() > parameters.max_age_ms;
            let is_due = schedule.due_ms(&is_behind, periods(&parameters))
                <= started.elapsed().as_millis() as u64;
            // A source that has never reached its input reports once to get its row, which must not
            // begin as healthy.
            let has_state = self.source.tally.is_reading(now_ms()) || (is_behind && !has_reported);
            if !is_due || !has_state {
                continue;
            }

            let reported = self.report(&mut parameters).await;
            let uptime_ms = started.elapsed().as_millis() as u64;
            has_reported |= reported.is_ok();
            match reported {
                Ok(is_behind) => {
                    schedule.applied(is_behind, uptime_ms);
                    unreported.set(0);
                }
                Err(error) => {
                    schedule.failed(uptime_ms);
                    // After a restart, the report of the previous process still stands.
                    let has_failed = error.refusal_code() != Some(Code::AgentTooOften);
                    unreported.set(has_failed.into());
                    if has_failed {
                        tracing::warn!(event = "gateway_unreported", source = self.name.as_str(), %error);
                    }
                }
            }
        }
    }

    /// Updates the parameters, and gets one report applied. Returns whether it shows the source as
    /// behind.
    async fn report(&self, parameters: &mut Parameters) -> Result<bool, Failure> {
        let cluster = &self.signer.cluster;
        let row = cluster.row(RowName::Parameters.key()).await?;
        *parameters = parameters_or(row.proof.value.as_ref().map(Blob::as_slice), *parameters);

        let Counts {
            read,
            filtered,
            refused,
            dropped,
            ..
        } = self.source.tally.counts();
        let unread_age_ms = self.source.tally.unread_age_ms();
        let chain = cluster.chain.0.as_bytes().to_vec();
        let report = SourceReport {
            chain,
            read,
            filtered,
            refused,
            dropped,
            unread_age_ms,
            retired: false,
        };
        let Settings {
            network, tenant, ..
        } = self.settings;
        let mut event = source_event(
            network,
            tenant,
            self.signer.kid(),
            &self.name,
            now_ms(),
            &report,
        );
        event.device_id.clone_from(&self.source.device_id);

        let event = UnsignedEvent::new(event, self.signer.kid(), 0, 1).map_err(unapplied)?;
        let signer = Arc::clone(self.signer);
        let bundle = blocking(move || sign_bundle(&signer.keys, [event.bytes])).await??;

        let within = Duration::from_millis(periods(parameters).receipt_wait_ms());
        let sent = cluster.submit(ItemKind::Event, bundle, within).await?;
        match sent.proven.verified.outcome {
            outcome if outcome == Code::AgentApplied => Ok(unread_age_ms > parameters.max_age_ms),
            outcome => Err(unapplied(outcome.refusal("the report"))),
        }
    }
}

/// Decodes the row of the parameters. A later version may add one, which must not end the reports.
fn parameters_or(row: Option<&[u8]>, previous: Parameters) -> Parameters {
    row.and_then(|value| read_row(value).ok())
        .unwrap_or(previous)
}

fn periods(parameters: &Parameters) -> Periods {
    Periods::new(parameters.agent_ack_min_ms, parameters.agent_ack_quiet_ms)
}

fn unapplied(refusal: Refusal) -> Failure {
    Failure::failed_check("the source's report is not applied", refusal)
}

cybermesh_metrics::metrics! {
    pub(crate) struct Metrics("cybermesh_gateway_") {
        records: IntCounterVec = "records_total" by ["source", "kind"],
            "Records read, filtered, refused, dropped, and skipped as forged.";
        age: GaugeVec = "unread_age_seconds" by ["source"], "The age of the oldest unread record.";
    }
}

/// Copies the tallies of the sources to their metrics, without end.
pub(crate) async fn update_metrics(sources: Vec<Reported>, Metrics { records, age }: Metrics) {
    let mut ticks = ticker(TICK);
    loop {
        ticks.tick().await;
        for Reported { tally, .. } in &sources {
            let Counts {
                read,
                filtered,
                refused,
                dropped,
                skipped,
                ..
            } = tally.counts();
            let counts = [
                ("read", read),
                ("filtered", filtered),
                ("refused", refused),
                ("dropped", dropped),
                ("skipped", skipped),
            ];
            for (kind, count) in counts {
                let counter = records.with_label_values(&[tally.source.as_str(), kind]);
                counter.inc_by(count.saturating_sub(counter.get()));
            }
            age.with_label_values(&[&tally.source])
                .set(tally.unread_age_ms() as f64 / 1000.0);
        }
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_proto::wire::encode_canonical;

    use super::{Parameters, parameters_or};

    #[test]
    fn row_with_a_new_parameter_keeps_the_previous_parameters() {
        let previous = Parameters {
            max_age_ms: 7,
            ..Parameters::default()
        };
        let mut values: Vec<u64> = Parameters::TABLE
            .iter()
            .map(|(_, default, ..)| *default)
            .collect();
        assert_eq!(
            parameters_or(Some(encode_canonical(&values).as_slice()), previous),
            Parameters::default()
        );

        values.push(1);
        assert_eq!(
            parameters_or(Some(encode_canonical(&values).as_slice()), previous),
            previous
        );
    }
}
