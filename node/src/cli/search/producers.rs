//! `cybermesh producer list`: whether each producer is alive, and how good its findings are.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use cybermesh_api::pb;
use cybermesh_client::Client;
use cybermesh_client::producers::{FullestQuotas, QuotaUse, VERDICTS_MAX, Verdicts, applied_verdicts};
use cybermesh_executor::in_force::InForce;
use cybermesh_executor::rows::{Conduct, KeyRow, ProducerId, Space, Usage, keys};
use cybermesh_policy::print_rate;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::{Digest, Kid};
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use cybermesh_service::time::{format_duration, utc_from_ms};
use serde_json::{Value, json};

use super::filter::{PAGE_MAX, Paging, parse_time_or_date, with_completeness, with_next};
use super::found::Found;
use crate::cli::nodes::NodeArgs;
use crate::cli::output::{Answer, Format, plural};
use crate::cli::policy::Proven;
use crate::cli::rows::{format_bp, read};
use crate::cli::rule_rows::parse_one_tenant;
use crate::cli::table::Table;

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

#[derive(Subcommand)]
pub(in crate::cli) enum Command {
    /// Show whether your detectors are alive, and any good: last event, rate, verdicts, conduct and quota.
    ///
    /// A producer is a registered key that signs events: that of a detector, a gateway or an operator. It is silent
    /// if it has sent nothing since --since. The verdicts come from `event judge`, and the newest 200 are counted.
    /// Conduct begins at 100 %, falls with each wrong finding, and scales the weight of later findings. The quota is
    /// the producer's fullest one.
    List(List),
}

#[derive(Args)]
pub(in crate::cli) struct List {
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

/// The proven state of a producer.
struct Producer {
    kid: Kid,
    key: KeyRow,
    has_ended: bool,
    conduct: Conduct,
    quota: Option<QuotaUse>,
}

/// The node's word on the range of time.
struct Activity {
    top: pb::TopReply,
    since_ms: u64,
    verdicts: Verdicts,
}

pub(in crate::cli) fn run(Command::List(list): &Command, format: Format) -> Result<Answer, Failure> {
    let cluster = list.nodes.find()?;
    let tenant = list.tenant.clone().unwrap_or_default();
    let filter = pb::Filter { since_ms: list.since, tenant, ..pb::Filter::default() };
    block_on(async {
        let (proven, producers) = Proven::query(&cluster, list.tenant.as_deref(), registered).await?;
        let mut client = cluster.client().await?;
        let by = pb::Group::Producers.into();
        let top = client
            .top(pb::TopRequest { filter: Some(filter.clone()), by, limit: PAGE_MAX, step_ms: 0 })
            .await?;
        let searched = top.searched;
        let since_ms = list.since.max(searched.unwrap_or_default().complete_since_ms);
        let (verdicts, has_more) = verdicts(&mut client, filter).await?;
        let activity = Activity { top, since_ms, verdicts };
        let mut table = Table::new("producers", &COLUMNS, &["last event at", "key"], Vec::new());
        let page = async |from: String, limit: u32| {
            let first = if from.is_empty() { Ok(0) } else { from.parse::<usize>() };
            let first =
                first.map_err(|_| Failure::usage("invalid cursor", "copy --from from the last page"))?;
            let mut rows = Vec::new();
            for producer in producers.iter().skip(first).take(limit as usize) {
                rows.push(row(&mut client, producer, &activity).await?);
            }
            let (count, end) = (rows.len(), first.saturating_add(rows.len()));
            table.add_page(rows, format)?;
            Ok((count, if end < producers.len() { end.to_string() } else { String::new() }))
        };
        let (count, next) = list.paging.read(page).await?;
        let mut answer = Answer::new(format!(
            "{}, with counts since {}",
            plural(count, "producer"),
            utc_from_ms(since_ms)
        ))
        .field(
            "proven",
            format!("keys, conduct and quotas at height {}, and each last event", proven.decision.height),
        );
        if has_more {
            answer = answer.field("verdicts", format!("only the newest {VERDICTS_MAX}; shorten --since"));
        }
        Ok(with_next(with_completeness(answer, client.name(), searched), &next).list(table))
    })
}

/// Reads the producers of the covered tenants, ordered by tenant and name.
async fn registered(client: &mut Client, proven: Proven) -> Result<(Proven, Vec<Producer>), Failure> {
    let height = proven.decision.height;
    let registry = client.subtree(&keys::single(Space::Keys), height.get()).await?.rows;
    let mut by_tenant = BTreeMap::<_, Vec<_>>::new();
    for (row_key, value) in registry {
        let key: KeyRow = read(&value)?;
        let kid = Digest::from_slice(keys::name_of(&row_key));
        if let (Some(kid), Role::Producer) = (kid, key.role) {
            by_tenant.entry(key.tenant.to_string()).or_default().push((Kid(kid), key));
        }
    }
    let mut producers = Vec::new();
    for (tenant, mut members) in by_tenant.into_iter().filter(|(tenant, _)| proven.tenants.contains(tenant)) {
        let conducts = client.subtree(&keys::subtree(Space::Conduct, &tenant), height.get()).await?.rows;
        let conducts = BTreeMap::from_iter(conducts);
        let usages: Vec<Usage> = client.rows_of(Space::Usage, &[&tenant], &proven.decision).await?;
        let rows = [ALL_TENANTS, &tenant].map(|scope| proven.rows.get(scope).cloned());
        let policies = InForce::new(rows.into_iter().flatten());
        let quotas = FullestQuotas::new(&policies, usages, proven.decision.time_us.get() / 1000);
        members.sort_by(|(_, a), (_, b)| a.subject.as_str().cmp(b.subject.as_str()));
        for (kid, key) in members {
            let conduct = conducts.get(&keys::conduct(ProducerId { tenant: &tenant, kid }));
            let conduct = conduct.map(|value| read(value)).transpose()?.unwrap_or_default();
            let has_ended = key.end.is_some_and(|end| end <= height);
            producers.push(Producer { kid, key, has_ended, conduct, quota: quotas.of(kid) });
        }
    }
    Ok((proven, producers))
}

/// Counts the newest verdicts of a range. The flag says whether the range has further verdicts.
async fn verdicts(client: &mut Client, range: pb::Filter) -> Result<(Verdicts, bool), Failure> {
    let (events, has_more) = newest(client, applied_verdicts(range), VERDICTS_MAX).await?;
    let mut counts = Verdicts::default();
    for found in &events {
        let verdict = Found::unverified(client, found)?.signed;
        let Some(finding) = counts.new_finding(&verdict) else { continue };
        let finding = match client.item(finding, 0).await {
            Err(error) if error.is_denial() => None,
            proven => proven?.and_then(|proven| proven.item.event()),
        };
        if let Some(finding) = finding {
            counts.count(&verdict, finding.producer());
        }
    }
    Ok((counts, has_more))
}

/// Returns the newest events that match a filter, and whether more may exist.
async fn newest(
    client: &mut Client,
    filter: pb::Filter,
    limit: u32,
) -> Result<(Vec<pb::FoundEvent>, bool), Failure> {
    let mut events = Vec::new();
    let page = async |from, limit| {
        let request = pb::SearchRequest { filter: Some(filter.clone()), from, limit, oldest_first: false };
        let reply = client.search(request).await?;
        let count = reply.events.len();
        events.extend(reply.events);
        Ok((count, reply.next))
    };
    let (_, next) = Paging::first(limit).read(page).await?;
    Ok((events, !next.is_empty()))
}

async fn row(client: &mut Client, producer: &Producer, activity: &Activity) -> Result<Vec<Value>, Failure> {
    let Producer { kid, key, has_ended, conduct, quota } = producer;
    let group = activity.top.groups.iter().find(|group| group.key == kid.to_string());
    let last = match group.and_then(|group| group.newest.clone()) {
        Some(newest) => vec![newest],
        None => {
            let tenant = key.tenant.to_string();
            newest(client, pb::Filter { tenant, producers: vec![kid.to_string()], ..Default::default() }, 1)
                .await?
                .0
        }
    };
    let last = Found::verified(client, &last).await?;
    let last_ms = last.iter().find(|last| last.signed.producer() == *kid).map(|last| last.time_ms);
    let is_silent = last_ms.is_none_or(|last_ms| last_ms < activity.since_ms);
    // An active producer without a group is not among the busiest, so its count is unknown.
    let events = if is_silent { Some(0) } else { group.map(|group| group.events) };
    let state = if *has_ended {
        "ended"
    } else if conduct.quarantined != 0 {
        "in quarantine"
    } else if is_silent {
        "silent"
    } else {
        "active"
    };
    let now_ms = activity.top.searched.unwrap_or_default().time_ms;
    let age = |last_ms| format!("{} ago", format_duration(now_ms.saturating_sub(last_ms)));
    let mut row = vec![
        json!(key.subject.as_str()),
        json!(key.tenant.as_str()),
        json!(state),
        json!(last_ms.map_or_else(|| "never, or pruned".into(), age)),
        json!(events),
        json!(events.map(|events| per_hour(events, now_ms.saturating_sub(activity.since_ms)))),
    ];
    row.extend(activity.verdicts.of(*kid).map(Value::from));
    row.extend([
        json!(format_bp(conduct.bp)),
        json!(quota.map(|used| format!("{} % of {}", used.percent, print_rate(used.rate, used.is_bytes)))),
        json!(last_ms.map(utc_from_ms)),
        json!(kid.to_string()),
    ]);
    Ok(row)
}

/// Returns a rate to one decimal. The function rounds up, so that only a silent producer has the rate 0.
fn per_hour(events: u64, span_ms: u64) -> f64 {
    events.saturating_mul(36_000_000).div_ceil(span_ms.max(1000)) as f64 / 10.0
}
