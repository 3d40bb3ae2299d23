//! Tells the chain and Prometheus what each source makes of its records, and which problem it has
//! (ADRs 0048 and 0092).
//!
//! A report does not queue behind the source's events, so it also leaves while they wait for a
//! quota. A source reports as soon as the chain allows when its problem changes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cybermesh_client::read_row;
use cybermesh_model::parameters::Parameters;
use cybermesh_model::rows::{RowName, SourceProblem};
use cybermesh_producer::schedule::{Periods, Schedule, Statement};
use cybermesh_producer::submitter::StreamState;
use cybermesh_producer::{UnsignedEvent, sign_bundle};
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::pb::event::v1::SourceReport;
use cybermesh_proto::message::{DETAIL_BYTES_MAX, source_event};
use cybermesh_proto::wire::Blob;
use cybermesh_proto::{Code, Refusal};
use cybermesh_service::Failure;
use cybermesh_service::process::{blocking, host_name};
use cybermesh_service::time::now_ms;
use prometheus::IntGaugeVec;

use crate::audience::{Audience, audience};
use crate::delivery::ticker;
use crate::evidence::Symptom;
use crate::keys::{Gateway, Key};
use crate::mapping::Mapping;
use crate::settings::Settings;
use crate::source::Reported;
use crate::survey::format_cause;
use crate::tally::Counts;

/// The tallies are read every 250 ms, a quarter of the shortest quiet period.
const TICK: Duration = Duration::from_millis(250);
/// The first report waits up to 5 s for the policies, so that it needs no correction a minute later.
const POLICIES_TIMEOUT: Duration = Duration::from_secs(5);

/// The part of a report whose change doesn't wait for the quiet period.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Condition {
    is_behind: bool,
    problem: Option<SourceProblem>,
    is_passive: bool,
    has_made_event: bool,
}

impl Statement for Condition {}

/// Signs the reports of one source.
pub(crate) struct Reporter<'a> {
    settings: &'a Settings,
    source: &'a Reported,
    key: &'a Key,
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
                key: gateway.key(&source.key)?,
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
        let mut schedule = Schedule::<Condition>::staggered();
        let mut judged: Option<(Arc<StreamState>, Audience)> = None;

        let tally = &self.source.tally;
        let mut ticks = ticker(TICK);
        loop {
            ticks.tick().await;
            if let Some(state) = self.key.state()
                && judged
                    .as_ref()
                    .is_none_or(|(known, _)| !Arc::ptr_eq(known, &state))
            {
                let audience = self.judge(&state, judged.as_ref().map(|(_, before)| before));
                judged = Some((state, audience));
            }
            let audience = judged.as_ref().map(|(_, audience)| audience);
            let symptom = tally.symptom();

            // Without evidence that it reads, a source is either starting or about to have a problem.
            let is_known = symptom.is_some() || tally.is_reading(now_ms());
            if !is_known || (audience.is_none() && started.elapsed() < POLICIES_TIMEOUT) {
                continue;
            }
            let condition = Condition {
                is_behind: tally.unread_age_ms() > parameters.max_age_ms,
                problem: problem(symptom.as_ref(), audience),
                is_passive: !self.source.is_for_bans || audience == Some(&Audience::Passive),
                has_made_event: tally.last_times().event_ms > 0,
            };
            if schedule.due_ms(&condition, periods(&parameters))
                > started.elapsed().as_millis() as u64
            {
                continue;
            }

            let detail = match (condition.problem, audience, symptom) {
                (Some(SourceProblem::NoPolicy), Some(Audience::Nobody { cause, .. }), _) => {
                    cause.clone()
                }
                (.., Some(symptom)) => self.describe(symptom),
                _ => String::new(),
            };
            let reported = self.report(&mut parameters, condition, &detail).await;
            let uptime_ms = started.elapsed().as_millis() as u64;
            match reported {
                Ok(()) => {
                    schedule.applied(condition, uptime_ms);
                    unreported.set(0);
                }
                Err(error) => {
                    schedule.failed(uptime_ms);
                    // After a restart, the report of the previous process still stands.
                    let has_failed = error.refusal_code() != Some(Code::AgentTooOften);
                    unreported.set(has_failed.into());
                    if has_failed {
                        let remedy = "check the nodes, and with `cybermesh key list` that the key is still valid; \
                                      a removed host needs a new enrolment";
                        tracing::warn!(event = "gateway_unreported", source = self.name.as_str(), %error, remedy);
                    }
                }
            }
        }
    }

    /// Finds out who acts on the source, and logs the remedy when that has become nobody.
    fn judge(&self, state: &StreamState, before: Option<&Audience>) -> Audience {
        let audience = audience(
            self.source,
            &self.settings.tenant,
            self.key.signer.kid(),
            state,
        );
        if let Audience::Nobody { cause, remedy } = &audience
            && before != Some(&audience)
        {
            tracing::warn!(
                event = "gateway_no_policy",
                source = self.name.as_str(),
                preset = self.source.mapping.as_ref().and_then(Mapping::preset),
                key = state.owner.as_str(),
                cause,
                remedy
            );
        }
        audience
    }

    fn describe(&self, symptom: Symptom) -> String {
        let mapping = self.source.mapping.as_ref();
        match symptom {
            Symptom::Input(Some(text))
            | Symptom::Clock(text)
            | Symptom::NearMiss(text)
            | Symptom::Refusing(text) => text,
            Symptom::Input(None) => format!("{} gives no answer", self.source.tally.source),
            Symptom::Format(record, reason) => match mapping {
                Some(mapping) => format_cause(mapping, record, &reason),
                None => reason,
            },
            Symptom::Stalled => match mapping.and_then(Mapping::reader) {
                Some(reader) if !self.key.readers().contains_key(reader) => {
                    format!("the reader {reader} of encrypt_for is not registered")
                }
                Some(reader) => {
                    format!("they wait for a quota, or for a key of the reader {reader}")
                }
                None => "they wait for a quota; the gateway's log names it".into(),
            },
        }
    }

    /// Returns a number that changes with the source's place and its mapping.
    fn fingerprint(&self) -> u64 {
        let mapping = self.source.mapping.as_ref().map(Mapping::fingerprint);
        let inputs = format!(
            "{:?}",
            (&self.source.tally.source, &self.source.types, mapping)
        );
        let hash = sha256(&[inputs.as_bytes()]);
        hash.as_bytes()
            .first_chunk()
            .map_or(0, |bytes| u64::from_be_bytes(*bytes) >> 1)
    }

    /// Updates the parameters, and gets one report applied.
    async fn report(
        &self,
        parameters: &mut Parameters,
        condition: Condition,
        detail: &str,
    ) -> Result<(), Failure> {
        let signer = &self.key.signer;
        let cluster = &signer.cluster;
        let row = cluster.row(RowName::Parameters.key()).await?;
        *parameters = parameters_or(row.proof.value.as_ref().map(Blob::as_slice), *parameters);

        let Counts {
            read,
            filtered,
            refused,
            dropped,
            events,
            ..
        } = self.source.tally.counts();
        let last = self.source.tally.last_times();
        let chain = cluster.chain.0.as_bytes().to_vec();
        let report = SourceReport {
            chain,
            read,
            filtered,
            refused,
            dropped,
            events,
            unread_age_ms: self.source.tally.unread_age_ms(),
            last_read_ms: last.read_ms,
            last_event_ms: last.event_ms,
            last_refused_ms: last.refused_ms,
            settings: self.fingerprint(),
            problem: condition
                .problem
                .map_or(0, |problem| u8::from(problem).into()),
            detail: printable(detail),
            passive: condition.is_passive,
            ..SourceReport::default()
        };
        let Settings {
            network, tenant, ..
        } = self.settings;
        let mut event = source_event(network, tenant, signer.kid(), &self.name, now_ms(), &report);
        event.device_id.clone_from(&self.source.device_id);

        let event = UnsignedEvent::new(event, signer.kid(), 0, 1).map_err(unapplied)?;
        let signer = Arc::clone(signer);
        let bundle = blocking(move || sign_bundle(&signer.keys, [event.bytes])).await??;

        let within = Duration::from_millis(periods(parameters).receipt_wait_ms());
        let sent = cluster.submit(ItemKind::Event, bundle, within).await?;
        match sent.proven.verified.outcome {
            outcome if outcome == Code::AgentApplied => Ok(()),
            outcome => Err(unapplied(outcome.refusal("the report"))),
        }
    }
}

/// Returns the one problem to report. A missing policy hides all but a lost input, because no fix
/// of the records would help.
const fn problem(symptom: Option<&Symptom>, audience: Option<&Audience>) -> Option<SourceProblem> {
    Some(match (symptom, audience) {
        (Some(Symptom::Input(_)), _) => SourceProblem::Input,
        (_, Some(Audience::Nobody { .. })) => SourceProblem::NoPolicy,
        (Some(Symptom::Clock(_)), _) => SourceProblem::Clock,
        (Some(Symptom::Format(..) | Symptom::NearMiss(_)), _) => SourceProblem::Format,
        (Some(Symptom::Refusing(_)), _) => SourceProblem::Refusing,
        (Some(Symptom::Stalled), _) => SourceProblem::Stalled,
        (None, _) => return None,
    })
}

/// Makes a text fit into a report. It may quote an attacker's record.
fn printable(text: &str) -> String {
    let shown = |character| match character {
        ' '..='~' => character,
        _ => '?',
    };
    text.chars().map(shown).take(DETAIL_BYTES_MAX).collect()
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
