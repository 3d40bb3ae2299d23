//! Turns a client's filter into a query of the index. Every query of events contains the test of
//! the client's grants.

use std::ops::Range;

use cybermesh_answers::evidence::TYPE_PREFIX;
use cybermesh_answers::{Timestamp, argument, ms, parse_scope, parse_subject};
use cybermesh_api::pb;
use cybermesh_executor::tree::TreeView as _;
use cybermesh_model::rows::{KeyRow, Space, decode, keys};
use cybermesh_model::subject::Subject;
use cybermesh_proto::access::{ALL_TENANTS, Label, Permission};
use cybermesh_proto::event_type::{is_event_type, is_evidence, is_exempt};
use cybermesh_proto::{Code, Digest, Height, Refusal};
use cybermesh_state::ItemPosition;
use cybermesh_state::search::{Condition, Query, Table, events};

use crate::chain::ReadError;
use crate::reads::ClientView;
use crate::reads::rows::nameless;

/// A repeated field has at most 32 values, because a search compares each with each value of a
/// dictionary.
const VALUES_MAX: usize = 32;
/// The highest severity of OCSF is 6 ("fatal").
const SEVERITY_MAX: u32 = 6;
/// Severity 99 means "other". Filters rank it as severity 2 ("low"), which has the same default
/// weight.
const SEVERITY_OTHER: u32 = 99;
const SEVERITY_LOW: u32 = 2;

/// Returns the severity that a filter compares with its minimum.
pub(crate) const fn severity_rank(severity: u32) -> u32 {
    if severity == SEVERITY_OTHER {
        SEVERITY_LOW
    } else {
        severity
    }
}

/// Parses a position of the form `<height>-<index>`.
pub(crate) fn parse_position(text: &str) -> Option<ItemPosition> {
    let (height, index) = text.split_once('-')?;
    Some(ItemPosition {
        height: Height::new(height.parse().ok()?),
        index: index.parse().ok()?,
    })
}

/// Parses the `page_token` of a request, which is empty for the first page.
pub(crate) fn parse_cursor(from: &str) -> Result<Option<ItemPosition>, Refusal> {
    match parse_position(from) {
        None if !from.is_empty() => Err(argument(
            "page_token: expected the `next_page_token` of the previous page",
        )),
        position => Ok(position),
    }
}

/// Returns the `next_page_token` of an answer.
pub(crate) fn format_cursor(next: ItemPosition) -> String {
    format!("{}-{}", next.height, next.index)
}

/// Returns the times of a filter in ms.
pub(super) fn times(filter: &pb::Filter) -> Result<Range<u64>, Refusal> {
    match filter.until {
        None => Ok(ms(filter.since)..u64::MAX),
        until if filter.since <= until => Ok(ms(filter.since)..ms(until)),
        _ => Err(argument("since: the time is later than `until`; swap them")),
    }
}

/// Names a filter for the audit log. The times come first, because the log cuts off the end of a
/// long text.
pub(crate) fn describe(filter: &pb::Filter) -> String {
    let time = |time: Option<Timestamp>| time.map(|time| time.to_string()).unwrap_or_default();
    let labels = filter.labels.iter().map(|label| {
        let (name, value) = label.split_once('=').unwrap_or(("", label));
        format!("{name}={}", nameless(value))
    });

    let fields = [
        ("since", time(filter.since)),
        ("until", time(filter.until)),
        (
            "subject",
            format!("{} {}", filter.kind, nameless(&filter.subject))
                .trim()
                .to_owned(),
        ),
        ("case", nameless(&filter.correlation_id).to_owned()),
        ("title", nameless(&filter.title).to_owned()),
        (
            "only",
            if filter.findings {
                "findings".into()
            } else {
                String::new()
            },
        ),
        (
            "only",
            if filter.evidence {
                "evidence".into()
            } else {
                String::new()
            },
        ),
        ("producer", filter.producers.join(",")),
        ("type", filter.types.join(",")),
        (
            "severity",
            if filter.severity == 0 {
                String::new()
            } else {
                filter.severity.to_string()
            },
        ),
        ("outcome", filter.outcomes.join(",")),
        ("resource", nameless(&filter.resource).to_owned()),
        ("label", labels.collect::<Vec<_>>().join(",")),
    ];
    let set = fields.iter().filter(|(_, value)| !value.is_empty());
    set.map(|(name, value)| format!("{name} {value}"))
        .collect::<Vec<_>>()
        .join(", ")
}

impl ClientView {
    /// Returns the query for the events that the client may read and that match a filter, apart
    /// from its title.
    pub(crate) fn query_of_events(&self, filter: &pb::Filter) -> Result<Query, ReadError> {
        let tenants = self.searched_tenants(&filter.tenant)?;
        let mut conditions = conditions(filter)?;
        if !filter.producers.is_empty() {
            conditions.push(Condition::one_of(
                events::PRODUCER,
                self.keys_of(&filter.producers)?,
            ));
        }
        // The grants come first, so the work of a search does not depend on the values in a segment
        // that is all hidden.
        let grants = self.checked.grants.clone();
        conditions.insert(
            0,
            events::visible(move |label| grants.allow(Permission::Events, label)),
        );
        let times_ms = times(filter)?;
        Ok(Query {
            table: Table::Events,
            tenants,
            times_ms,
            newest: self.certified.height,
            conditions,
        })
    }

    /// Returns the named tenant, or else all tenants of the client.
    pub(crate) fn searched_tenants(&self, tenant: &str) -> Result<Vec<String>, Refusal> {
        let tenants = self.scopes(Permission::Events, self.engine.state.current().tree());
        if parse_scope(tenant)?.is_none_or(|named| named == ALL_TENANTS) {
            return Ok(tenants.into_iter().collect());
        }
        self.rights
            .decide(&self.checked, Permission::Events, Label::Tenant(tenant))?;
        if tenants.contains(tenant) {
            Ok(vec![tenant.to_owned()])
        } else {
            Err(Refusal::new(
                Code::ApiNotFound,
                format!("the chain has no tenant {tenant:.64}"),
            ))
        }
    }

    /// Returns the IDs of the named keys. The name of an owner stands for all of its keys,
    /// including revoked ones.
    pub(crate) fn keys_of(&self, producers: &[String]) -> Result<Vec<Vec<u8>>, ReadError> {
        let mut kids = Vec::new();
        let mut owners = Vec::new();
        for producer in producers {
            match Digest::from_hex(producer) {
                Some(kid) => kids.push(kid.as_bytes().to_vec()),
                None => owners.push(producer.as_str()),
            }
        }
        if owners.is_empty() {
            return Ok(kids);
        }

        let mut unknown = owners.clone();
        let state = self.engine.state.current();
        for (key, value) in state
            .tree()
            .rows_from(&keys::single(Space::Keys), Digest::ZERO)
        {
            let owner = self.owner_of(&decode::<KeyRow>(&key, &value)?)?;
            if owners.contains(&owner.as_str()) {
                kids.push(keys::name_of(&key).to_vec());
                unknown.retain(|name| *name != owner.as_str());
            }
        }

        match unknown.first() {
            Some(name) => Err(argument(format!(
                "producer: no key has the owner `{name:.64}`; see `cybermesh gateway list`, or select a detector with \
                 --label detector=NAME"
            )).into()),
            None => Ok(kids),
        }
    }
}

/// Returns the conditions that need no state, with the most selective first.
pub(crate) fn conditions(filter: &pb::Filter) -> Result<Vec<Condition>, Refusal> {
    let pb::Filter {
        producers,
        types,
        outcomes,
        labels,
        kind,
        subject,
        severity,
        ..
    } = filter;
    if [producers, types, outcomes, labels]
        .iter()
        .any(|values| values.len() > VALUES_MAX)
    {
        return Err(argument(format!(
            "filter: expected at most {VALUES_MAX} producers, types, outcomes and labels each"
        )));
    }
    if let Some(label) = labels.iter().find(|label| !label.contains('=')) {
        return Err(argument(format!(
            "label: write name=value instead of `{label:.64}`"
        )));
    }
    if let Some(name) = types.iter().find(|name| !is_event_type(name)) {
        return Err(argument(format!(
            "type: write a whole type such as Login.Fail.v1 instead of `{name:.64}`"
        )));
    }
    cybermesh_answers::check_kind(kind)?;

    let mut conditions = Vec::new();
    match (kind.is_empty(), subject.is_empty()) {
        (true, true) => {}
        (false, true) => {
            let kind = kind.clone();
            conditions.push(Condition::new(events::SUBJECT, move |_, found| {
                let found = str::from_utf8(found)
                    .ok()
                    .and_then(|text| text.split_once(' '));
                found.is_some_and(|found| has_kind(found, &kind))
            }));
        }
        (_, false) => {
            let named = parse_subject(subject, kind)?;
            let names = [named.of_attacker(), named]
                .map(|Subject { kind, value }| format!("{kind} {value}"));
            conditions.push(Condition::one_of(events::SUBJECT, names));
        }
    }

    for (column, text) in [
        (events::CASE, &filter.correlation_id),
        (events::RESOURCE, &filter.resource),
    ] {
        if !text.is_empty() {
            conditions.push(Condition::one_of(column, [text.as_str()]));
        }
    }
    if !labels.is_empty() {
        conditions.push(events::labelled(labels.clone()));
    }
    if !types.is_empty() {
        conditions.push(Condition::one_of(events::TYPE, types.clone()));
    }
    if filter.findings {
        conditions.push(Condition::new(events::TYPE, |_, name| {
            str::from_utf8(name).is_ok_and(|name| !is_exempt(name) && !is_evidence(name))
        }));
    }
    if filter.evidence {
        conditions.push(Condition::new(events::TYPE, |_, name| {
            name.starts_with(TYPE_PREFIX.as_bytes())
        }));
    }
    if !outcomes.is_empty() {
        let numbers: Result<Vec<_>, _> = outcomes.iter().map(|name| outcome_number(name)).collect();
        conditions.push(Condition::one_of(events::OUTCOME, numbers?));
    }

    match *severity {
        0 => {}
        least @ 1..=SEVERITY_MAX => {
            conditions.push(events::severity(move |found| severity_rank(found) >= least));
        }
        _ => {
            return Err(argument(
                "severity: expected a number from 1 (informational) to 6 (fatal)",
            ));
        }
    }
    Ok(conditions)
}

/// Returns whether a filter for a kind selects a subject. A /64 stands for an IPv6 attacker, and so
/// counts as an address.
pub(crate) fn has_kind((kind, value): (&str, &str), wanted: &str) -> bool {
    kind == wanted || wanted == "ip" && kind == "cidr" && value.ends_with("/64")
}

fn outcome_number(name: &str) -> Result<[u8; 2], Refusal> {
    match Code::ALL.iter().find(|code| code.name() == name) {
        Some(code) => Ok(code.number().to_be_bytes()),
        None => Err(argument(format!(
            "outcome: `{name:.64}` is no code; write one such as event.applied"
        ))),
    }
}
