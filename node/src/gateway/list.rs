//! `cybermesh producer`: whether each producer and each source is alive, and how good its findings are.

use clap::{Args, Subcommand};
use cybermesh_answers::{at, format_bp, ms, optional, plural};
use cybermesh_api::pb;
use cybermesh_model::policy::Rate;
use cybermesh_policy::print_rate;
use cybermesh_proto::scope::is_source_name;
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use cybermesh_service::time::{format_duration, utc_from_ms};
use cybermesh_terminal::table::Table;
use cybermesh_terminal::{Answer, Format};
use serde_json::{Value, json};

use crate::shared::filter::{Paging, parse_time_or_date, with_completeness, with_next};
use crate::shared::nodes::NodeArgs;
use crate::shared::operator_session::Operator;
use crate::shared::rule_rows::parse_one_tenant;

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
const SOURCE_COLUMNS: [&str; 10] =
    ["source", "producer", "tenant", "state", "last report", "read", "filtered", "refused", "dropped", "lag"];

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Show whether your detectors are alive, and any good: last event, rate, verdicts, conduct and quota.
    ///
    /// A producer is a registered key that signs events: that of a detector, a gateway or an operator. It is silent
    /// if it has sent nothing since --since. The verdicts come from `event judge`, and the newest 200 are counted.
    /// Conduct is the share of the last week's rules that were not refuted, once 10 were. Below two thirds, the producer
    /// is doubted, and the ready policies only propose for it. The quota is
    /// the producer's fullest one.
    ///
    /// A second table has each source of a gateway: healthy, behind, stale or unreachable.
    List(List),
    /// Forget a source that you have shut down for good, so that its silence raises no alert.
    ///
    /// Pass the gateway's key, or another key of the same owner. A source that still runs returns with its next report.
    Forget(Forget),
}

#[derive(Args)]
pub(crate) struct Forget {
    /// The source, as `producer list` names it: HOST/SOURCE.
    source: String,
    #[command(flatten)]
    signer: Operator,
}

#[derive(Args)]
pub(crate) struct List {
    /// Count events and verdicts from this age or time on.
    #[arg(long, default_value = "24h", value_name = "TIME", value_parser = parse_time_or_date)]
    since: u64,
    /// Cover only this tenant. The default is every tenant that you may read.
    #[arg(long, value_parser = parse_one_tenant)]
    tenant: Option<String>,
    #[command(flatten)]
    paging: Paging,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(crate) fn run(command: &Command, format: Format) -> Result<Answer, Failure> {
    match command {
        Command::List(arguments) => list(arguments, format),
        Command::Forget(Forget { source, .. }) if !is_source_name(source) => {
            Err(Failure::usage("a source has the form HOST/SOURCE", "see `cybermesh producer list`"))
        }
        Command::Forget(Forget { source, signer }) => {
            block_on(async { signer.connect().await?.retire(source).await })
        }
    }
}

fn list(List { since, tenant, paging, nodes }: &List, format: Format) -> Result<Answer, Failure> {
    let question = pb::ListDetectorsRequest {
        since: at(*since),
        tenant: tenant.clone().unwrap_or_default(),
        ..Default::default()
    };
    block_on(async {
        let mut client = nodes.find()?.client().await?;
        let mut table = Table::new("detectors", &COLUMNS, &["last event at", "key"], Vec::new());
        let mut list = pb::DetectorList::default();
        let mut range = 0..0;
        let mut sources = Vec::new();
        let page = async |page_token, page_size| {
            list = client.ask(pb::ListDetectorsRequest { page_token, page_size, ..question.clone() }).await?;
            let as_of = list.as_of.clone().unwrap_or_default();
            range = ms(as_of.complete_since).max(*since)..ms(as_of.time);
            for detector in &list.detectors {
                sources.extend(detector.sources.iter().map(|source| source_row(detector, source, range.end)));
            }
            table.add_page(
                list.detectors.iter().map(|detector| (json!(detector), row(detector, &range))).collect(),
                format,
            )?;
            Ok((list.detectors.len(), list.next_page_token().to_owned()))
        };
        let (count, next) = paging.read(page).await?;

        let answer = Answer::new(format!(
            "{}, with counts since {}",
            plural(count, "producer"),
            utc_from_ms(range.start)
        ))
        .field("proven", "the keys, their sources, their conduct and their quotas")
        .optional("not readable", list.as_of.as_ref().and_then(|as_of| optional(&as_of.withheld.join(", "))))
        .optional("verdicts", (!list.verdicts_complete).then_some("only the newest count; shorten --since"));
        let answer = with_completeness(answer, client.name(), list.as_of.as_ref());
        let answer = with_next(answer, optional(&next).as_ref()).list(table);
        Ok(answer.table("sources", &SOURCE_COLUMNS, sources).of(&list))
    })
}

fn row(detector: &pb::Detector, range_ms: &std::ops::Range<u64>) -> Vec<Value> {
    let pb::Activity { events, last_event_at, confirmed, refuted, false_positives } =
        detector.activity.unwrap_or_default();
    let mut worst_first = ["unreachable", "stale", "behind", "healthy"].into_iter();
    let of_sources = worst_first.find(|state| detector.sources.iter().any(|source| source.state == *state));
    let state = match (of_sources, events) {
        _ if detector.ended => "ended",
        _ if detector.quarantined => "in quarantine",
        _ if detector.doubted => "doubted",
        (Some(state), _) => state,
        (None, Some(0)) => "silent",
        (None, Some(_)) => "active",
        (None, None) => "unknown",
    };
    let age = format!("{} ago", format_duration(range_ms.end.saturating_sub(ms(last_event_at))));
    let quota = detector.quota.as_ref().map(|used| {
        let rate = Rate { amount: used.limit, period_ms: used.period_ms };
        format!("{} % of {}", used.percent, print_rate(rate, used.unit == "bytes"))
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
    let mut row =
        Vec::from([&source.name, &detector.name, &detector.tenant, &source.state].map(String::clone));
    row.push(format!("{} ago", format_duration(now_ms.saturating_sub(ms(source.reported_at)))));
    row.extend([source.read, source.filtered, source.refused, source.dropped].map(|count| count.to_string()));
    row.push(format_duration(source.unread_age_ms));
    row
}

/// Returns a rate to one decimal. The function rounds up, so that only a silent producer has the rate 0.
fn per_hour(events: u64, span_ms: u64) -> f64 {
    events.saturating_mul(36_000_000).div_ceil(span_ms.max(1000)) as f64 / 10.0
}
