//! `cybermesh gateway list|forget`: whether each producer and each source is alive, and how good
//! its findings are.

use clap::Args;
use cybermesh_answers::{at, format_bp, ms, optional, plural};
use cybermesh_api::pb;
use cybermesh_model::policy::Rate;
use cybermesh_operator::Urgency;
use cybermesh_policy::print_rate;
use cybermesh_proto::Code;
use cybermesh_proto::scope::is_source_name;
use cybermesh_service::Failure;
use cybermesh_service::time::{format_duration, utc_from_ms};
use serde_json::{Value, json};

use crate::shared::filter::{Paging, Sources, parse_time_or_date, with_completeness, with_next};
use crate::shared::nodes::NodeArgs;
use crate::shared::operator_session::Operator;
use crate::shared::outcome;
use crate::shared::rule_rows::parse_one_tenant;
use crate::terminal::table::Table;
use crate::terminal::{Answer, Format};

const COLUMNS: [&str; 11] = [
    "producer",
    "tenant",
    "state",
    "last event",
    "events",
    "per hour",
    "confirmed",
    "refuted",
    "false positives",
    "conduct",
    "quota used",
];
const SOURCE_COLUMNS: [&str; 12] = [
    "source",
    "producer",
    "tenant",
    "state",
    "last report",
    "read",
    "events",
    "filtered",
    "refused",
    "dropped",
    "last event",
    "lag",
];

#[derive(Args)]
pub(super) struct Forget {
    /// The source, as shown by `gateway list` (HOST/SOURCE).
    source: String,
    #[command(flatten)]
    signer: Operator,
}

#[derive(Args)]
pub(super) struct List {
    /// Show each quota's usage over its latest period.
    ///
    /// Usage includes events that the node has admitted but that aren't decided yet.
    #[arg(long, conflicts_with_all = ["since", "Paging"])]
    quotas: bool,
    /// Start counting at this age or time.
    #[arg(long, default_value = "24h", value_name = "TIME", value_parser = parse_time_or_date)]
    since: u64,
    /// Filter by tenant. Defaults to all tenants you can read.
    #[arg(long, value_parser = parse_one_tenant)]
    tenant: Option<String>,
    #[command(flatten)]
    paging: Paging,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) async fn forget(Forget { source, signer }: &Forget) -> Result<Answer, Failure> {
    if !is_source_name(source) {
        return Err(Failure::usage(
            "a source has the form HOST/SOURCE",
            "see `cybermesh gateway list`",
        ));
    }
    let proven = signer
        .connect(Urgency::Normal)
        .await?
        .retire(source)
        .await?;
    if proven.verified.outcome != Code::AgentApplied {
        return Ok(outcome::describe(&proven));
    }
    Ok(Answer::new(format!("the source {source} is forgotten")))
}

pub(super) async fn list(arguments: &List, format: Format) -> Result<Answer, Failure> {
    let List {
        quotas,
        since,
        tenant,
        paging,
        nodes,
    } = arguments;
    if *quotas {
        return nodes
            .find()?
            .state(|state| super::quota::show(state, tenant.as_deref()))
            .await;
    }

    let tenant = tenant.clone().unwrap_or_default();
    let question = pb::ListDetectorsRequest {
        since: at(*since),
        tenant,
        ..Default::default()
    };
    let cluster = nodes.find()?;
    let mut nodes = Sources::default();
    let mut table = Table::new("detectors", &COLUMNS, &["last event at", "key"], Vec::new());
    let mut list = pb::DetectorList::default();
    let mut range = 0..0;
    let mut sources = Vec::new();
    let mut problems = Vec::new();

    let page = async |page_token, page_size| {
        let question = pb::ListDetectorsRequest {
            page_token,
            page_size,
            ..question.clone()
        };
        list = nodes
            .read(&cluster, async |mut client| {
                client.ask(question.clone()).await
            })
            .await?;
        let as_of = list.as_of.clone().unwrap_or_default();
        range = ms(as_of.complete_since).max(*since)..ms(as_of.time);
        for detector in &list.detectors {
            sources.extend(
                detector
                    .sources
                    .iter()
                    .map(|source| source_row(detector, source, range.end)),
            );
            problems.extend(detector.sources.iter().filter_map(problem));
        }
        let rows = list
            .detectors
            .iter()
            .map(|detector| (json!(detector), row(detector, &range)));
        table.add_page(rows.collect(), format)?;
        Ok((list.detectors.len(), list.next_page_token().to_owned()))
    };
    let (count, next) = paging.read(page).await?;

    let headline = format!(
        "{}, with counts since {}",
        plural(count, "producer"),
        utc_from_ms(range.start)
    );
    let answer = Answer::new(headline)
        .field(
            "proven",
            "the keys, their sources, their conduct and their quotas",
        )
        .optional(
            "not readable",
            list.as_of
                .as_ref()
                .and_then(|as_of| optional(&as_of.withheld.join(", "))),
        )
        .optional(
            "verdicts",
            (!list.verdicts_complete).then_some("only the newest count; shorten --since"),
        );
    // A table would cut the sentences.
    let answer = problems
        .iter()
        .fold(answer, |answer, text| answer.text_field("problem", text));
    let answer = with_completeness(answer, &nodes, list.as_of.as_ref());
    let answer = with_next(answer, optional(&next).as_ref()).list(table);
    Ok(answer.table("sources", &SOURCE_COLUMNS, sources).of(&list))
}

fn row(detector: &pb::Detector, range_ms: &std::ops::Range<u64>) -> Vec<Value> {
    let pb::Activity {
        events,
        last_event_at,
        confirmed,
        refuted,
        false_positives,
    } = detector.activity.unwrap_or_default();
    let mut worst_first = [
        "unreachable",
        "failing",
        "stale",
        "degraded",
        "behind",
        "healthy",
    ]
    .into_iter();
    let of_sources =
        worst_first.find(|state| detector.sources.iter().any(|source| source.state == *state));
    let state = match (of_sources, events) {
        _ if detector.ended => "ended",
        _ if detector.quarantined => "in quarantine",
        _ if detector.doubted => "doubted",
        (Some(state), _) => state,
        (None, Some(0)) => "silent",
        (None, Some(_)) => "active",
        (None, None) => "unknown",
    };

    let age = format!(
        "{} ago",
        format_duration(range_ms.end.saturating_sub(ms(last_event_at)))
    );
    let quota = detector.quota.as_ref().map(|used| {
        let rate = Rate {
            amount: used.limit,
            period_ms: used.period_ms,
        };
        format!(
            "{} % of {}",
            used.percent,
            print_rate(rate, used.unit == "bytes")
        )
    });
    vec![
        json!(detector.name),
        json!(detector.tenant),
        json!(state),
        json!(last_event_at.map_or("none found", |_| &age)),
        json!(events),
        json!(events.map(|events| per_hour(events, range_ms.end.saturating_sub(range_ms.start)))),
        json!(confirmed),
        json!(refuted),
        json!(false_positives),
        json!(format_bp(detector.conduct_bp)),
        json!(quota),
        json!(last_event_at),
        json!(detector.id),
    ]
}

fn source_row(detector: &pb::Detector, source: &pb::DetectorSource, now_ms: u64) -> Vec<String> {
    let mut row = Vec::from(
        [
            &source.name,
            &detector.name,
            &detector.tenant,
            &source.state,
        ]
        .map(String::clone),
    );
    row.push(format!(
        "{} ago",
        format_duration(now_ms.saturating_sub(ms(source.reported_at)))
    ));
    row.extend(
        [
            source.read,
            source.events,
            source.filtered,
            source.refused,
            source.dropped,
        ]
        .map(|count| count.to_string()),
    );
    row.push(match source.last_event_at {
        None => "none".into(),
        time => format!("{} ago", format_duration(now_ms.saturating_sub(ms(time)))),
    });
    row.push(format_duration(source.unread_age_ms));
    row
}

fn problem(source: &pb::DetectorSource) -> Option<String> {
    let pb::ReportedProblem {
        cause,
        detail,
        remedy,
        ..
    } = source.problem.as_ref()?;
    Some(format!("{} {cause}: \"{detail}\"; {remedy}", source.name))
}

/// Returns a rate to one decimal. The function rounds up, so that only a silent producer has the
/// rate 0.
fn per_hour(events: u64, span_ms: u64) -> f64 {
    events
        .saturating_mul(36_000_000)
        .div_ceil(span_ms.max(1000)) as f64
        / 10.0
}
