//! Words the result of `cybermesh gateway check`: first what was read, then whom the policies would
//! block.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cybermesh_answers::{format_bp, optional, plural};
use cybermesh_gateway::{Settings, Survey, jail_remedy};
use cybermesh_model::policy::Action;
use cybermesh_policy::fleet::{Attacker, Fleet, HOSTS_MAX};
use cybermesh_policy::rehearsal::BLOCK_ON_HOST;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_service::Exit;
use cybermesh_service::time::utc_from_ms;
use serde_json::json;

use super::{Check, INPUT_REMEDY};
use crate::terminal::Answer;
use crate::terminal::answer::severity_name;

/// The table of skipped records shows 100 characters of a sample.
const SAMPLE_CHARS_MAX: usize = 100;
/// A line names 5 hosts or attackers. JSON has all.
const NAMED_MAX: usize = 5;

/// A finished check.
pub(super) struct Report<'a> {
    pub(super) arguments: &'a Check,
    pub(super) settings: &'a Settings,
    pub(super) survey: &'a Survey<'a>,
    pub(super) fleet: &'a Fleet<'a>,
    /// The times of the oldest and the newest event.
    pub(super) period_ms: Option<(u64, u64)>,
    /// The values of `--group` that no policy names.
    pub(super) unknown_groups: Vec<&'a String>,
}

impl Report<'_> {
    pub(super) fn answer(&self, policy_names: &[String]) -> Answer {
        let survey = self.survey;
        let logs = if survey.log_count() > 1 {
            format!(" of {} logs", survey.log_count())
        } else {
            String::new()
        };
        let mut answer = Answer::new(format!("read {}{logs}", plural(survey.records, "record")));

        answer = self.with_counts(answer);
        if let (1, Some(event)) = (survey.records, &survey.first) {
            answer = with_event(answer, event.clone());
        } else {
            answer = self.with_hosts_and_period(answer);
        }
        answer = self.with_notes(answer.field("policies", policy_names.join(", ")));
        answer = self.with_subjects(self.with_unused_input(answer));
        answer = self.with_summary(answer);

        let is_broken =
            !survey.refused.is_empty() || survey.unmatched.iter().any(|log| log.is_damaged);
        if is_broken {
            answer.with_exit(Exit::Error)
        } else {
            answer
        }
    }

    fn with_counts(&self, mut answer: Answer) -> Answer {
        let survey = self.survey;
        answer = answer.json_field("records", survey.records);
        answer = answer.field_as("events", survey.events.to_string(), survey.events);
        for (outcome, reasons) in [("filtered", &survey.filtered), ("refused", &survey.refused)] {
            let records: u64 = reasons.values().map(|skipped| skipped.records).sum();
            answer = answer.field_as(outcome, records.to_string(), records);
        }

        if survey.has_geo() {
            let (countries, networks) = (survey.with_country, survey.with_network);
            let text = format!(
                "{} with a country, {networks} with a network",
                plural(countries, "event")
            );
            answer = answer.field_as(
                "geo",
                text,
                json!({ "countries": countries, "networks": networks }),
            );
        }

        let together = &self.fleet.together;
        if together.denied > 0 {
            answer = answer
                .text_field("rejected", plural(together.denied, "event"))
                .json_field("denied", together.denied);
        }
        if together.late > 0 {
            answer = answer.field_as("late", plural(together.late, "event"), together.late);
        }
        answer
    }

    fn with_hosts_and_period(&self, answer: Answer) -> Answer {
        let Some((first_ms, last_ms)) = self.period_ms else {
            return answer;
        };
        let hosts: Vec<_> = self.fleet.hosts.keys().cloned().collect();
        answer.field_as("hosts", first_names(&hosts), hosts).field(
            "period",
            format!("{} to {}", utc_from_ms(first_ms), utc_from_ms(last_ms)),
        )
    }

    /// Adds the assumptions, the warnings, and a hint for an empty result.
    fn with_notes(&self, mut answer: Answer) -> Answer {
        let Self {
            settings,
            survey,
            fleet,
            ..
        } = self;
        let mut assumptions = survey.assumptions(&settings.zone_label);
        if fleet.together.late > 0 {
            assumptions.push(
                "late events were too far out of order, and count less; sort their log".into(),
            );
        }
        for assumption in &assumptions {
            answer = answer.text_field("assumed", assumption);
        }

        let warnings = self.warnings();
        for warning in &warnings {
            answer = answer.text_field("warning", warning);
        }
        answer = answer
            .json_field("assumed", assumptions)
            .json_field("warning", optional(&warnings.join("; ")));

        if survey.records == 0 {
            answer.field("note", INPUT_REMEDY)
        } else if fleet.together.rulings.is_empty() && fleet.has_spared_subject() {
            answer.field(
                "note",
                "policies spare private addresses; --without-never-block includes them",
            )
        } else {
            answer
        }
    }

    fn warnings(&self) -> Vec<String> {
        let Self {
            settings, survey, ..
        } = self;
        let mut warnings = [settings.risks(), survey.warnings()].concat();
        for group in &self.unknown_groups {
            warnings.push(format!(
                "no policy names the group {group}; check its spelling"
            ));
        }
        for jail in settings
            .trusted_jails
            .iter()
            .filter(|jail| !survey.untrusted_bans.contains_key(*jail))
        {
            warnings.push(format!(
                "the logs have no record of the trusted jail {jail}; check its spelling"
            ));
        }

        if !survey.named.is_empty() {
            let fields = survey
                .named
                .iter()
                .map(|(field, events)| format!("{field} ({})", plural(*events, "event")));
            let fields = fields.collect::<Vec<_>>().join(", ");
            warnings.push(format!(
                "the person's name still stands in {fields}; list its other paths in `person`"
            ));
        }
        warnings
    }

    /// Adds the records, the logs and the jails that have no effect.
    fn with_unused_input(&self, answer: Answer) -> Answer {
        let survey = self.survey;
        let mut skipped = Vec::new();
        for (outcome, reasons) in [("filtered", &survey.filtered), ("refused", &survey.refused)] {
            for group in reasons.values() {
                let sample = format!("{}: {:.SAMPLE_CHARS_MAX$}", group.place, group.sample);
                skipped.push(vec![
                    outcome.into(),
                    group.records.to_string(),
                    group.reason.clone(),
                    sample,
                ]);
            }
        }

        let mut logs = Vec::new();
        for log in &survey.unmatched {
            let problem = if log.is_damaged {
                "damaged"
            } else {
                "no event"
            };
            logs.push(vec![
                log.path.display().to_string(),
                problem.into(),
                log.cause.clone(),
            ]);
        }
        logs.sort();

        let mut jails = Vec::new();
        for (jail, bans) in survey.untrusted_bans.iter().filter(|(_, bans)| **bans > 0) {
            jails.push(vec![jail.clone(), bans.to_string(), jail_remedy(jail)]);
        }

        answer
            .table(
                "skipped",
                &["outcome", "records", "reason", "sample"],
                skipped,
            )
            .table("logs", &["log", "problem", "likely cause"], logs)
            .table("jails", &["jail", "ignored bans", "to block them"], jails)
    }

    /// Lists the blocked and the proposed subjects, those with the most attempts first.
    fn with_subjects(&self, answer: Answer) -> Answer {
        let unseen = Attacker::default();
        let mut rulings = Vec::new();
        let together = &self.fleet.together;
        for ((action, subject), ruling) in &together.rulings {
            if *action == BLOCK_ON_HOST && together.blocks_of(subject).is_some() {
                continue;
            }
            rulings.push((
                *action,
                subject,
                ruling,
                self.fleet.attackers.get(subject).unwrap_or(&unseen),
            ));
        }
        rulings.sort_by_key(|(action, .., attacker)| (*action, Reverse(attacker.attempts)));

        let mut rows = Vec::new();
        for (action, subject, ruling, attacker) in rulings.into_iter().take(self.arguments.limit) {
            rows.push(vec![
                action.to_owned(),
                subject.to_string(),
                attacker.hosts.len().to_string(),
                attacker.attempts.to_string(),
                attacker.dropped.to_string(),
                ruling.times.to_string(),
                utc_from_ms(ruling.first_ms),
                ruling.reason.clone(),
                ruling.title.clone(),
            ]);
        }
        let columns = [
            "action", "subject", "hosts", "attempts", "dropped", "times", "first", "reason",
            "title",
        ];
        answer.table("subjects", &columns, rows)
    }

    fn with_summary(&self, answer: Answer) -> Answer {
        let Fleet {
            together,
            attackers,
            ..
        } = self.fleet;
        let count = |wanted: &str| {
            together
                .rulings
                .keys()
                .filter(|(action, _)| *action == wanted)
                .count()
        };
        let proposed = count(Action::Propose.name());
        let everywhere = count(Action::Block.name()) + count(Action::Quarantine.name());
        let on_hosts = together
            .rulings
            .keys()
            .filter(|(action, subject)| {
                *action == BLOCK_ON_HOST && together.blocks_of(subject).is_none()
            })
            .count();
        let blocked = everywhere + on_hosts;
        let cut = if blocked + proposed > self.arguments.limit {
            "; a higher --limit lists all"
        } else {
            ""
        };
        let reach = if self.arguments.host_keys {
            format!(" everywhere and {on_hosts} only on the hosts that saw them")
        } else {
            String::new()
        };
        let mut lines = vec![format!(
            "the policies would block {}{reach}, and propose {proposed}{cut}",
            plural(everywhere, "subject")
        )];

        let attempts: u64 = attackers.values().map(|attacker| attacker.attempts).sum();
        let dropped: u64 = attackers.values().map(|attacker| attacker.dropped).sum();
        if blocked > 0 && attempts > 0 {
            let percent = dropped * 100 / attempts;
            lines.push(format!(
                "agents would have dropped {dropped} of {} ({percent} %)",
                plural(attempts, "attempt")
            ));
        }

        let passing = self.passing_alone();
        lines.extend(self.comparison(passing.as_deref()).filter(|_| blocked > 0));
        let logged_in = self.logged_in();
        if !logged_in.is_empty() {
            let names: Vec<_> = logged_in
                .iter()
                .map(|(address, logins)| format!("{address} ({})", plural(*logins, "login")))
                .collect();
            lines.push(format!(
                "{} of these addresses also logged in successfully: {}; put your own into never_block, and \
                 investigate the others",
                names.len(),
                first_names(&names)
            ));
        }
        answer
            .with_summary(lines.join("\n"))
            .json_field("logged_in", json!(BTreeMap::from_iter(logged_in)))
            .json_field("attempts", attempts)
            .json_field("dropped", dropped)
            .json_field("pass_each_host_alone", passing)
    }

    /// Returns the blocked and the proposed addresses that have also logged in, those with the
    /// most logins first.
    fn logged_in(&self) -> Vec<(String, u64)> {
        let mut found = Vec::new();
        for (_, subject) in self.fleet.together.rulings.keys() {
            let logins = self.survey.logins.get(subject);
            found.extend(logins.map(|logins| (subject.value.to_string(), *logins)));
        }
        found.sort_by_key(|(address, logins)| (Reverse(*logins), address.clone()));
        found.dedup();
        found
    }

    /// Returns the blocked subjects that no single host would have stopped, those with the most
    /// attempts first.
    fn passing_alone(&self) -> Option<Vec<String>> {
        let fleet = self.fleet;
        if !fleet.compares_hosts() {
            return None;
        }
        let mut passing = Vec::from_iter(&fleet.attackers);
        passing.retain(|(subject, attacker)| {
            !attacker.is_stopped_alone && fleet.together.blocks_of(subject).is_some()
        });
        passing.sort_by_key(|(_, attacker)| Reverse(attacker.attempts));
        Some(
            passing
                .into_iter()
                .map(|(subject, _)| subject.value.to_string())
                .collect(),
        )
    }

    fn comparison(&self, passing: Option<&[String]>) -> Option<String> {
        Some(match passing {
            None => format!(
                "the hosts were not compared, which works for {HOSTS_MAX} hosts and about a million subjects"
            ),
            Some(_) if self.fleet.hosts.len() < 2 => return None,
            Some([]) => "each of these subjects is also stopped by one host alone".into(),
            Some([only]) => {
                format!(
                    "1 attacker stayed under every per-host threshold and was caught by cross-host correlation: {only}"
                )
            }
            Some(several) => format!(
                "{} attackers stayed under every per-host threshold and were caught by cross-host correlation: {}",
                several.len(),
                first_names(several)
            ),
        })
    }
}

fn first_names(names: &[String]) -> String {
    match names.split_at_checked(NAMED_MAX) {
        Some((first, others @ [_, ..])) => {
            format!("{} and {} more", first.join(", "), others.len())
        }
        _ => names.join(", "),
    }
}

fn with_event(answer: Answer, event: Event) -> Answer {
    let labels: Vec<_> = event
        .labels
        .iter()
        .map(|label| format!("{}={:?}", label.name, label.value))
        .collect();
    answer
        .field("type", event.r#type)
        .field(
            "subject",
            format!("{} {}", event.entity_kind, event.entity_value),
        )
        .field("title", event.title)
        .field("labels", labels.join(" "))
        .field("device", event.device_id)
        .field_as(
            "severity",
            severity_name(event.severity_id),
            event.severity_id,
        )
        .field_as(
            "confidence",
            format_bp(event.confidence_bp),
            event.confidence_bp,
        )
        .field_as("layer", event.layer.to_string(), event.layer)
        .field_as("clearance", event.clearance.to_string(), event.clearance)
        .field_as(
            "created at",
            utc_from_ms(event.created_at_ms),
            event.created_at_ms,
        )
        .field_as(
            "payload",
            format!("{} bytes", event.payload.len()),
            event.payload.len(),
        )
}
