//! The options that select events and page through a list.

use std::collections::BTreeSet;

use clap::Args;
use cybermesh_answers::{TARGET_LABEL, at};
use cybermesh_api::pb;
use cybermesh_client::prefix::Prefix;
use cybermesh_client::{Client, Cluster};
use cybermesh_operator::rights::registered_keys;
use cybermesh_proto::Code;
use cybermesh_service::time::parse_time;
use cybermesh_service::{Failure, InvalidValue};

use super::person::{PERSON, PersonsArg};
use super::rule_rows::{parse_one_tenant, parse_subject};
use crate::terminal::Answer;
use crate::terminal::answer::SEVERITIES;

/// A node returns at most 1,000 rows at once.
pub(crate) const PAGE_MAX: u32 = 1000;
/// A list ends with a cursor after 1,000 empty pages in a row, because a faulty node can send them
/// for ever.
const EMPTY_PAGES_MAX: u32 = 1000;

/// A range of time within one or all tenants.
#[derive(Args)]
pub(crate) struct Range {
    /// Start at this age or time, such as 24h or 2026-11-21.
    ///
    /// Times are in UTC and can be full timestamps, such as 2026-11-21T12:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = parse_time_or_date)]
    pub(crate) since: Option<u64>,
    /// End before this age or time.
    #[arg(long, hide_short_help = true, value_name = "TIME", value_parser = parse_time_or_date)]
    pub(crate) until: Option<u64>,
    /// Filter by tenant.
    ///
    /// Defaults to all tenants you can read.
    #[arg(long, value_parser = parse_one_tenant)]
    pub(crate) tenant: Option<String>,
}

impl Range {
    /// Returns the filter that selects everything in the range.
    pub(crate) fn filter(&self) -> Result<pb::Filter, Failure> {
        if self
            .until
            .is_some_and(|until| until <= self.since.unwrap_or(0))
        {
            return Err(Failure::usage(
                "the range of time is empty",
                "give --since the earlier time",
            ));
        }
        Ok(pb::Filter {
            since: self.since.and_then(at),
            until: self.until.and_then(at),
            tenant: self.tenant.clone().unwrap_or_default(),
            ..pb::Filter::default()
        })
    }
}

/// Selects events. An event must match each option, and one value of a repeated option.
#[derive(Args)]
pub(crate) struct Filter {
    #[command(flatten)]
    range: Range,
    /// Filter by text in the title (case-insensitive).
    #[arg(long, value_name = "TEXT")]
    title: Option<String>,
    /// Filter by attacked host or address.
    ///
    /// Short for --label target=HOST.
    #[arg(long, value_name = "HOST")]
    target: Option<String>,
    /// Filter by producer (repeatable).
    ///
    /// Accepts a name from `gateway list` or a key ID prefix.
    #[arg(long, value_name = "NAME")]
    producer: Vec<String>,
    /// Filter by event type (repeatable).
    ///
    /// Use `event top types` to see the types.
    #[arg(long = "type", value_name = "TYPE")]
    types: Vec<String>,
    /// Minimum severity, such as high or 4.
    ///
    /// One of informational, low, medium, high, critical, fatal, or 1 to 6.
    #[arg(long, value_parser = parse_severity)]
    severity: Option<u32>,
    /// Filter by outcome, such as policy.denied (repeatable).
    #[arg(long, value_name = "CODE", value_parser = parse_outcome)]
    outcome: Vec<String>,
    /// Require this label, such as detector=suricata (repeatable).
    #[arg(long, value_name = "NAME=VALUE")]
    label: Vec<String>,
    /// Filter by resource.
    #[arg(long, hide_short_help = true, value_name = "URN")]
    resource: Option<String>,
    /// Filter by subject, such as 10.0.0.5.
    ///
    /// An IPv6 address also matches its /64.
    #[arg(long)]
    subject: Option<String>,
    /// The kind of --subject, such as user.
    ///
    /// Not needed for addresses, prefixes or hosts. Without --subject, matches all subjects of this
    /// kind, such as ip.
    #[arg(long)]
    kind: Option<String>,
    /// Filter by case.
    #[arg(long, value_name = "ID")]
    case: Option<String>,
    #[command(flatten)]
    pub(crate) persons: PersonsArg,
}

impl Filter {
    pub(crate) fn read(&self) -> Result<pb::Filter, Failure> {
        let mut filter = pb::Filter {
            producers: self.producer.clone(),
            title: self.title.clone().unwrap_or_default(),
            types: self.types.clone(),
            severity: self.severity.unwrap_or(0),
            outcomes: self.outcome.clone(),
            labels: self.label.clone(),
            resource: self.resource.clone().unwrap_or_default(),
            kind: self.kind.clone().unwrap_or_default(),
            correlation_id: self.case.clone().unwrap_or_default(),
            ..self.range.filter()?
        };
        filter.labels.extend(
            self.target
                .iter()
                .map(|target| format!("{TARGET_LABEL}={target}")),
        );

        let tenant = self.range.tenant.as_deref();
        for label in &mut filter.labels {
            if let Some((key, value)) = label.split_once('=')
                && let Some(name) = value.strip_prefix(PERSON)
            {
                *label = format!("{key}={}", self.persons.pseudonym(name, tenant, None)?);
            }
        }

        if let Some(text) = &self.subject {
            let subject =
                self.persons
                    .subject(parse_subject(text, self.kind.as_deref())?, tenant, None)?;
            filter.kind = subject.kind.to_string();
            filter.subject = subject.value.to_string();
        }
        Ok(filter)
    }
}

/// Completes the key ids among a filter's producers. A producer's name wins over an id that begins
/// alike.
pub(crate) async fn with_whole_ids(
    mut filter: pb::Filter,
    cluster: &Cluster,
) -> Result<pb::Filter, Failure> {
    for producer in &mut filter.producers {
        let Some(prefix) = Prefix::parse(producer).filter(|id| id.whole().is_none()) else {
            continue;
        };
        let (_, keys) = registered_keys(cluster).await?;
        if keys
            .values()
            .all(|key| key.subject.as_str() != producer.as_str())
        {
            *producer = prefix.pick("key", keys.into_keys())?.to_string();
        }
    }
    Ok(filter)
}

/// Parses a time, an age, or a date, which stands for its first moment in UTC.
pub(crate) fn parse_time_or_date(text: &str) -> Result<u64, InvalidValue> {
    parse_time(text).or_else(|_| parse_time(&format!("{text}T00:00:00Z")))
}

fn parse_severity(text: &str) -> Result<u32, &'static str> {
    let mut known = (1..).zip(SEVERITIES.iter().skip(1));
    let found = known.find(|(id, name)| **name == text || text.parse() == Ok(*id));
    found
        .map(|(id, _)| id)
        .ok_or("write informational, low, medium, high, critical, fatal, or 1 to 6")
}

fn parse_outcome(text: &str) -> Result<String, &'static str> {
    let code = Code::ALL.iter().find(|code| code.name() == text);
    code.map(|code| code.name().into())
        .ok_or("write the name of a code, such as event.applied")
}

/// Selects a part of a list.
#[derive(Args)]
pub(crate) struct Paging {
    /// Maximum number of rows.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) limit: u32,
    /// Continue from the cursor printed by an earlier listing.
    #[arg(long, hide_short_help = true, value_name = "CURSOR")]
    from: Option<String>,
    /// List all rows, for example to export with --output csv.
    #[arg(long, conflicts_with = "limit")]
    all: bool,
}

impl Paging {
    /// Calls `page` with a cursor and a limit until the list is long enough. `page` returns its
    /// number of rows and the next cursor. The result is the number of all rows and the last
    /// cursor, which is empty at the end of the list.
    pub(crate) async fn read(
        &self,
        mut page: impl AsyncFnMut(String, u32) -> Result<(usize, String), Failure>,
    ) -> Result<(usize, String), Failure> {
        let limit = if self.all {
            usize::MAX
        } else {
            self.limit as usize
        };
        let mut cursor = self.from.clone().unwrap_or_default();
        let mut count = 0;
        let mut empty_pages = 0;

        while count < limit && empty_pages < EMPTY_PAGES_MAX {
            let wanted = u32::try_from(limit - count)
                .unwrap_or(u32::MAX)
                .min(PAGE_MAX);
            let (rows, next) = page(cursor, wanted).await?;
            count = count.saturating_add(rows);
            empty_pages = if rows == 0 { empty_pages + 1 } else { 0 };
            cursor = next;
            if cursor.is_empty() {
                break;
            }
        }
        Ok((count, cursor))
    }
}

/// Adds the cursor that continues a list.
pub(crate) fn with_next(answer: Answer, next: Option<&String>) -> Answer {
    answer.optional(
        "next",
        next.map(|next| format!("more may follow: add --all, or --from {next}")),
    )
}

/// Names the kind of subject in an empty answer, because the command may have guessed the wrong
/// one.
pub(crate) fn with_kind(answer: Answer, kind: &str, rows: usize) -> Answer {
    if rows > 0 || kind.is_empty() {
        return answer;
    }
    let other = if kind == "user" { "host" } else { "user" };
    answer.field(
        "searched",
        format!("only subjects of the kind {kind}; try another, such as --kind {other}"),
    )
}

/// The nodes that have served the pages of a search. A search fails over between two pages.
#[derive(Default)]
pub(crate) struct Sources(BTreeSet<String>);

impl Sources {
    /// Runs [`Cluster::read`], and notes the node that has answered.
    pub(crate) async fn read<T, F>(
        &mut self,
        cluster: &Cluster,
        query: impl Fn(Client) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let named = async |client: Client| Ok((client.name().to_owned(), query(client).await?));
        let (node, page) = cluster.read(named).await?;
        self.0.insert(node);
        Ok(page)
    }
}

/// Says which part of the chain an answer covers, and that only the node vouches for its
/// completeness.
pub(crate) fn with_completeness(
    answer: Answer,
    sources: &Sources,
    as_of: Option<&pb::AsOf>,
) -> Answer {
    let pb::AsOf {
        height,
        time,
        complete_since,
        ..
    } = as_of.cloned().unwrap_or_default();
    let since = complete_since
        .map(|since| format!("{since}; the answer lacks the older part of the range"));
    let completeness = format!(
        "reported by {} and not verified, up to height {height}, {}",
        Vec::from_iter(sources.0.clone()).join(" and "),
        time.unwrap_or_default()
    );
    answer
        .field("completeness", completeness)
        .optional("complete since", since)
}

/// Adds a page of a search to what the earlier pages cover. The client, and not the node, says what
/// is unproven.
pub(crate) fn cover(all: &mut Option<pb::AsOf>, page: Option<pb::AsOf>) {
    let pb::AsOf {
        height,
        time,
        complete_since,
        ..
    } = page.unwrap_or_default();
    let all = all.get_or_insert(pb::AsOf {
        height,
        time,
        unproven: vec!["all".into()],
        ..Default::default()
    });
    all.complete_since = all.complete_since.max(complete_since);
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// Reads a list of `length` rows from a node whose budget allows `budget` rows in a page.
    fn read(limit: u32, all: bool, length: usize, budget: usize) -> (usize, String) {
        let page = async |from: String, wanted: u32| {
            let first: usize = from.parse().unwrap_or(0);
            let end = length.min(first + budget.min(wanted as usize));
            Ok((
                end - first,
                if end == length {
                    String::new()
                } else {
                    end.to_string()
                },
            ))
        };
        Paging {
            limit,
            from: None,
            all,
        }
        .read(page)
        .now_or_never()
        .unwrap()
        .unwrap()
    }

    #[test]
    fn short_pages_are_followed_up_to_the_limit_or_the_end() {
        assert_eq!(read(10, false, 25, 3), (10, "10".into()));
        assert_eq!(read(10, true, 2500, 5000), (2500, String::new()));
    }

    #[test]
    fn endless_empty_pages_end_with_the_cursor() {
        assert_eq!(read(10, true, 25, 0), (0, "0".into()));
    }

    #[test]
    fn date_stands_for_its_midnight_in_utc() {
        assert_eq!(parse_time_or_date("2000-02-29"), Ok(951_782_400_000));
        assert!(parse_time_or_date("2001-02-29").is_err());
    }

    #[test]
    fn severity_is_a_name_or_a_number() {
        assert_eq!(
            ["high", "4", "6"].map(parse_severity),
            [Ok(4), Ok(4), Ok(6)]
        );
        assert!(
            ["unknown", "0", "7"]
                .iter()
                .all(|text| parse_severity(text).is_err())
        );
    }

    #[test]
    fn answer_about_a_pruned_range_says_since_when_it_is_complete() {
        let as_of = pb::AsOf {
            complete_since: at(1000),
            ..Default::default()
        };
        let json = with_completeness(
            Answer::new("none"),
            &Sources(["node-1".into()].into()),
            Some(&as_of),
        )
        .to_json();
        assert!(
            json["complete_since"]
                .as_str()
                .unwrap()
                .starts_with("1970-01-01T00:00:01.000Z")
        );
    }
}
