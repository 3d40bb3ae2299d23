//! Every search and top list equals a filter over the events that the client may read, by gRPC and
//! by HTTP.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use cybermesh_answers::{at, ms};
use cybermesh_api::pb;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::message::pb::event::v1::{Encryption, Event};
use cybermesh_proto::reader::{ENCAPSULATION_BYTES, SCHEME};
use cybermesh_proto::wire::decode_canonical;
use serde_json::{Value, json};

use crate::api::access::client::{Client, OK, OUTSIDE_LIMITS, answer};
use crate::api::access::log::{expect_line, serve_with_log};
use crate::api::access::model::rule;
use crate::api::access::search_model::{FILTERS, Row, World, time_of};
use crate::api::access::server::{frozen, serve, settings};
use crate::api::test_node::Node;

/// Returns the members of a listed event that [`Row::summary`] has.
fn summary(event: &Value) -> Value {
    let paths = [
        "/id",
        "/height",
        "/index",
        "/time",
        "/outcome/code",
        "/producer_name",
    ];
    paths
        .iter()
        .map(|path| event.pointer(path).unwrap().clone())
        .collect()
}

fn query_of(filter: &pb::Filter) -> String {
    let mut pairs = vec![
        ("since", ms(filter.since).to_string()),
        (
            "until",
            filter
                .until
                .map_or("2200-01-01T00:00:00Z".into(), |time| time.to_string()),
        ),
        ("tenant", filter.tenant.clone()),
        ("severity", filter.severity.to_string()),
        ("resource", filter.resource.clone()),
        ("title", filter.title.clone()),
        ("kind", filter.kind.clone()),
        ("subject", filter.subject.clone()),
        ("correlation_id", filter.correlation_id.clone()),
    ];
    for (name, values) in [
        ("producer", &filter.producers),
        ("type", &filter.types),
        ("outcome", &filter.outcomes),
        ("label", &filter.labels),
    ] {
        pairs.extend(values.iter().map(|value| (name, value.clone())));
    }
    let encoded = pairs
        .iter()
        .map(|(name, value)| format!("{name}={}", value.replace('=', "%3D").replace(' ', "+")));
    encoded.collect::<Vec<_>>().join("&")
}

/// Reads all pages, and requires that each cursor is the position of the next event.
async fn grpc_pages(
    grpc: &mut pb::query_client::QueryClient<super::client::Connection>,
    mut request: pb::ListEventsRequest,
) -> Vec<pb::Item> {
    let mut events = Vec::new();
    loop {
        let page = grpc
            .list_events(request.clone())
            .await
            .unwrap()
            .into_inner();
        let first = page
            .events
            .first()
            .map(|event| format!("{}-{}", event.height, event.index));
        assert!(
            request.page_token.is_empty() || first == Some(request.page_token),
            "{first:?}"
        );
        assert!(page.events.len() <= request.page_size as usize);
        events.extend(page.events);
        if page.next_page_token.is_none() {
            return events;
        }
        request.page_token = page.next_page_token.unwrap();
    }
}

async fn http_pages(client: &Client, path: &str) -> Vec<Value> {
    let (mut events, mut from) = (Vec::new(), String::new());
    loop {
        let page = client.get(&format!("{path}{from}")).await.json().await;
        assert_eq!(page["as_of"]["unproven"][0], "all", "{path}: {page}");
        events.extend(page["events"].as_array().unwrap().iter().map(summary));
        let Some(next) = page["next_page_token"].as_str() else {
            return events;
        };
        from = format!("&page_token={next}");
    }
}

async fn expect_searches(world: &mut World) {
    let mut with_events = 0;
    for member in world.members().await {
        let mut grpc = member.client.queries().await;
        for filter in world.filters(&member) {
            let limit = *world.rng.pick(&[7, 19, 1000]);
            let mut expected = world.expected(&member, &filter);
            with_events += usize::from(!expected.is_empty());
            for oldest_first in [true, false] {
                let path = format!(
                    "/v1/events?{}&page_size={limit}&oldest_first={oldest_first}",
                    query_of(&filter)
                );
                let summaries: Vec<_> = expected.iter().map(|row| row.summary()).collect();
                assert_eq!(
                    http_pages(&member.client, &path).await,
                    summaries,
                    "{path} {:?}",
                    member.grants
                );
                let filter = Some(filter.clone());
                let found = grpc_pages(
                    &mut grpc,
                    pb::ListEventsRequest {
                        filter,
                        page_size: limit,
                        oldest_first,
                        ..Default::default()
                    },
                );
                assert!(
                    found
                        .await
                        .into_iter()
                        .eq(expected.iter().map(|row| row.found())),
                    "{path} {:?}",
                    member.grants
                );
                expected.reverse();
            }
        }
    }
    assert!(
        with_events > 2 * FILTERS,
        "only {with_events} searches found an event"
    );
}

/// Returns the first `limit` groups, each with its key, its size and its newest event.
fn groups_of<'a>(
    rows: &[&'a Row],
    by: pb::Group,
    step_ms: u64,
    limit: usize,
) -> Vec<(String, u64, Option<&'a Row>)> {
    let mut groups = BTreeMap::new();
    for &row in rows {
        let key = match by {
            pb::Group::Subjects => row.subject.clone(),
            pb::Group::Types => row.event.r#type.clone(),
            pb::Group::Titles => row.title().into(),
            pb::Group::Targets => "web-1".into(),
            pb::Group::Producers => row.kid.clone(),
            _ => (time_of(row.height) / step_ms * step_ms).to_string(),
        };
        let (count, newest) = groups.entry(key).or_insert((0, None));
        *count += 1;
        *newest = Some(row).filter(|_| by != pb::Group::Time);
    }
    let mut groups: Vec<_> = groups
        .into_iter()
        .map(|(key, (count, newest))| (key, count, newest))
        .collect();
    if by != pb::Group::Time {
        groups.sort_by_key(|(_, count, _)| Reverse(*count));
    }
    groups.truncate(limit);
    groups
}

async fn expect_top_lists(world: &mut World) {
    use pb::Group::{Producers, Subjects, Targets, Time, Titles, Types};
    for member in world.members().await {
        let mut grpc = member.client.queries().await;
        for filter in world.filters(&member) {
            let (groups_max, step_ms) = (
                *world.rng.pick(&[2, 100]),
                *world.rng.pick(&[1, 2500, 60_000]),
            );
            for (by, name) in [
                (Subjects, "subjects"),
                (Types, "types"),
                (Producers, "producers"),
                (Time, "time"),
                (Titles, "titles"),
                (Targets, "targets"),
            ] {
                let mut rows = world.expected(&member, &filter);
                rows.retain(|row| match by {
                    Titles => !row.title().is_empty(),
                    Targets => row.event.labels.iter().any(|label| label.name == "target"),
                    _ => true,
                });
                let limit = if by == Time { 100 } else { groups_max };
                let expected = groups_of(&rows, by, step_ms, limit as usize);
                let path = format!(
                    "/v1/top/{name}?{}&limit={limit}&step_ms={step_ms}",
                    query_of(&filter)
                );
                let list = member.client.get(&path).await.json().await;
                assert_eq!(
                    list["events"],
                    rows.len(),
                    "{path} {:?}: {list}",
                    member.grants
                );
                let shown = list["groups"].as_array().unwrap().iter().map(|group| {
                    json!([
                        group["key"],
                        group["events"],
                        group["newest"]
                            .is_object()
                            .then(|| summary(&group["newest"]))
                    ])
                });
                let wanted = expected
                    .iter()
                    .map(|(key, count, newest)| json!([key, count, newest.map(Row::summary)]));
                assert_eq!(
                    shown.collect::<Vec<_>>(),
                    wanted.collect::<Vec<_>>(),
                    "{path} {:?}",
                    member.grants
                );

                let request = pb::CountEventsRequest {
                    filter: Some(filter.clone()),
                    by: by.into(),
                    limit,
                    step_ms,
                    newest: 0,
                };
                let reply = grpc.count_events(request).await.unwrap().into_inner();
                let counted = |(key, events, newest): (_, _, Option<&Row>)| pb::Counted {
                    key,
                    events,
                    newest: newest.map(Row::found),
                };
                assert_eq!(reply.events, rows.len() as u64, "{path}");
                assert!(
                    reply
                        .groups
                        .into_iter()
                        .eq(expected.into_iter().map(counted)),
                    "{path} {:?}",
                    member.grants
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_search_equals_a_filter_over_the_readable_events() {
    expect_searches(&mut World::grown(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_takes_every_filter_of_the_list_and_selects_the_same_events() {
    let mut world = World::grown(7);
    let mut with_events = 0;
    for member in world.members().await {
        for filter in world.filters(&member) {
            let expected = world.expected(&member, &filter);
            let expected: Vec<_> = expected
                .iter()
                .map(|row| row.summary()[0].clone())
                .collect();
            with_events += usize::from(!expected.is_empty());

            let path = format!("/v1/events/stream?{}&proof=false", query_of(&filter));
            let messages = member.client.get(&path).await.messages().await;
            let streamed: Vec<_> = messages
                .iter()
                .map(|message| message.data["id"].clone())
                .collect();
            assert_eq!(streamed, expected, "{path} {:?}", member.grants);
        }
    }
    assert!(
        with_events > 2 * FILTERS,
        "only {with_events} streams had an event"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn every_top_list_equals_a_count_of_the_readable_events() {
    expect_top_lists(&mut World::grown(2)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pruned_node_answers_for_the_kept_events_and_says_since_when() {
    let mut world = World::grown(3);
    // The floor lies inside the merged segments.
    world.node.prune(5, 5);
    world.rows.retain(|row| row.height >= 5);
    let member = world.members().await.remove(0);
    let complete_ms = time_of(4) + 1;
    for (since_ms, expected) in [
        (0, json!(at(complete_ms))),
        (time_of(4), json!(at(complete_ms))),
        (complete_ms, Value::Null),
    ] {
        let rows: Vec<_> = world.rows.iter().map(Row::summary).collect();
        assert_eq!(
            http_pages(
                &member.client,
                &format!("/v1/events?since={since_ms}&oldest_first=true")
            )
            .await,
            rows
        );
        assert_eq!(
            member
                .client
                .get(&format!("/v1/top/types?since={since_ms}"))
                .await
                .json()
                .await["events"],
            rows.len()
        );
        for path in [
            "/v1/events?",
            "/v1/top/types?",
            "/v1/events?correlation_id=case-a&oldest_first=true&",
        ] {
            let page = member
                .client
                .get(&format!("{path}since={since_ms}"))
                .await
                .json()
                .await;
            assert_eq!(
                page["as_of"]["complete_since"], expected,
                "{path} since {since_ms}"
            );
        }
    }
    let stream = member
        .client
        .get(&format!("/v1/events/stream?since={}", time_of(4)))
        .await;
    assert_eq!(stream.answer().await, "410 api.pruned");
}

#[tokio::test(flavor = "multi_thread")]
async fn timeline_passes_a_flood_of_hidden_events_without_a_cursor_among_them() {
    let mut world = World::new(4);
    world.accounts.truncate(1);
    let mut of_case = |clearance| {
        world.event(|event| {
            event.clearance = clearance;
            event.trace.as_mut().unwrap().correlation_id = "c".into();
        })
    };
    let rows = (0..1100)
        .map(|number| of_case(if number % 1099 == 0 { 0 } else { 2 }))
        .collect();
    world.decide(rows);
    let member = world.members().await.remove(2);
    let page = member.client.get("/events/c").await.json().await;
    assert_eq!(
        (
            page["events"].as_array().unwrap().len(),
            &page["next_page_token"]
        ),
        (2, &Value::Null)
    );
    assert_eq!(
        member
            .client
            .get("/events/c?page_size=1")
            .await
            .json()
            .await["next_page_token"],
        "2-1099"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_start_at_the_first_height_of_a_time() {
    let mut node = Node::new();
    for seq in 1..=4 {
        node.decide(vec![node.event(seq)]);
    }
    let local = serve(frozen(&node), settings()).await;
    let mut grpc = local.grpc().await;
    let height_of = |decision: &[u8]| decode_canonical::<Decision>(decision).unwrap().height.get();
    for (since_ms, first) in [(1, 1), (time_of(2), 2), (time_of(2) + 1, 3)] {
        for path in ["/v1/events/stream", "/v1/decisions/stream"] {
            let messages = local
                .get(&format!("{path}?since={since_ms}"))
                .await
                .messages()
                .await;
            assert!(
                messages.iter().map(|message| message.height).eq(first..=4),
                "{path} since {since_ms}"
            );
        }
        let mut decisions = grpc
            .decisions(pb::DecisionsRequest {
                from_height: 0,
                since_ms,
            })
            .await
            .unwrap();
        assert_eq!(
            height_of(
                &decisions
                    .get_mut()
                    .message()
                    .await
                    .unwrap()
                    .unwrap()
                    .decisions[0]
            ),
            first
        );
        let mut heights = grpc
            .heights(pb::HeightsRequest {
                since_ms,
                ..Default::default()
            })
            .await
            .unwrap();
        assert_eq!(
            height_of(&heights.get_mut().message().await.unwrap().unwrap().parts[0].decision),
            first
        );
    }
    let resumed = local
        .with_header("last-event-id", "3-4294967295")
        .get("/v1/events/stream?since=1")
        .await;
    assert!(
        resumed
            .messages()
            .await
            .iter()
            .map(|message| message.height)
            .eq([4])
    );
    assert!(
        local
            .get("/v1/events/stream?since=2200-01-01T00:00:00Z")
            .await
            .messages()
            .await
            .is_empty()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn log_names_each_filter_and_the_refusal_of_a_foreign_tenant() {
    let (world, directory) = (World::new(5), tempfile::tempdir().unwrap());
    let (local, _stop) = serve_with_log(&world.node, settings(), directory.path()).await;
    let acme = local.with_token(&world.keys[2].0);
    assert_eq!(
        acme.get("/v1/events?kind=ip&subject=203.0.113.7&producer=ids")
            .await
            .answer()
            .await,
        OK
    );
    assert_eq!(
        acme.get("/v1/top/subjects?since=1000&tenant=acme")
            .await
            .answer()
            .await,
        OK
    );
    let filter = Some(pb::Filter {
        tenant: "globex".into(),
        correlation_id: "c".into(),
        ..Default::default()
    });
    let refused = acme
        .queries()
        .await
        .list_events(pb::ListEventsRequest {
            filter,
            ..Default::default()
        })
        .await;
    assert_eq!(answer(&refused), OUTSIDE_LIMITS);
    for line in [
        json!({ "method": "GET /v1/events", "object": "subject ip 203.0.113.7, producer ids" }),
        json!({ "method": "GET /v1/top/{group}", "object": "by subject since 1970-01-01T00:00:01.000Z", "tenant": "acme" }),
        json!({ "method": "ListEvents", "object": "case ?", "tenant": "globex", "result": "authz.deny.limits" }),
    ] {
        expect_line(&local, line).await;
    }
    // An unknown tenant looks like a foreign one, except to a client of all tenants.
    assert_eq!(
        acme.get("/v1/top/types?tenant=nobody").await.answer().await,
        OUTSIDE_LIMITS
    );
    assert_eq!(
        local
            .get("/v1/top/types?tenant=nobody")
            .await
            .answer()
            .await,
        "404 api.not_found"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn any_address_finds_the_events_and_the_score_of_its_64() {
    let mut node = Node::new();
    for (seq, prefix) in (1..).zip(["2001:db8:1:2::/64", "2001:db8:1::/48"]) {
        let event = node.event_with(seq, |event| {
            event.entity_kind = "cidr".into();
            event.entity_value = prefix.into();
        });
        node.decide(vec![event]);
    }
    let local = serve(frozen(&node), settings()).await;

    for (address, is_inside) in [("2001:db8:1:2::7", true), ("2001:db8:1:3::7", false)] {
        for (path, member) in [
            (format!("/v1/events?subject={address}"), "/events/0"),
            (format!("/v1/subjects/{address}"), "/scores/0"),
            (format!("/v1/state/ip/{address}"), "/score/tenant"),
            (
                format!("/v1/state/ip/{address}?tenant=acme"),
                "/score/tenant",
            ),
        ] {
            let found = local.get(&path).await.json().await;
            assert_eq!(
                found.pointer(member).is_some(),
                is_inside,
                "{path}: {found}"
            );
        }
        let stream = local
            .get(&format!("/v1/events/stream?since=1&entity=ip:{address}"))
            .await;
        assert_eq!(
            stream.messages().await.len(),
            usize::from(is_inside),
            "{address}"
        );
    }

    let attackers = local
        .get("/v1/top/subjects?kind=ip&severity=1")
        .await
        .json()
        .await;
    assert_eq!(attackers["groups"][0]["key"], "cidr 2001:db8:1:2::/64");
    assert_eq!(attackers["events"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn hidden_events_change_neither_the_newest_titles_nor_the_cursors() {
    let mut world = World::new(6);
    world.accounts.truncate(1);
    for (count, clearance) in [(1, 2), (1, 0), (1, 0), (1001, 2)] {
        let change = |event: &mut Event| {
            event.clearance = clearance;
            event.title = "Überfall".into();
        };
        let rows = (0..count).map(|_| world.event(change)).collect();
        world.decide(rows);
    }
    let members = world.members().await;

    for (member, query, events, covers_since) in [
        (0, "titles", 1004, None),
        (0, "titles?newest=1001", 1001, at(time_of(4))),
        (2, "titles?newest=2", 2, None),
        (2, "subjects?newest=1", 1, at(time_of(3))),
        (
            2,
            "time?title=%C3%BCBER&step_ms=1&limit=1",
            1,
            at(time_of(3)),
        ),
    ] {
        let top = members[member]
            .client
            .get(&format!("/v1/top/{query}"))
            .await
            .json()
            .await;
        assert_eq!(
            json!([top["events"], top["covers_since"]]),
            json!([events, covers_since]),
            "{query}"
        );
    }
    for (size, next) in [(1, Some("3-0")), (2, None)] {
        let page = members[2]
            .client
            .get(&format!("/v1/events?title=fall&page_size={size}"))
            .await
            .json()
            .await;
        assert_eq!(page["next_page_token"].as_str(), next);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn search_by_title_pauses_after_its_bytes_and_misses_nothing() {
    let mut node = Node::new();
    node.decide(vec![
        node.event_with(1, |event| event.title = "needle".into()),
    ]);
    let enlarge = |event: &mut Event| {
        event.payload = vec![b' '; 60_000].into();
        event.content_sha256 = cybermesh_proto::hash::sha256(&[&event.payload])
            .as_bytes()
            .to_vec();
    };
    for block in 0..10 {
        node.decide(
            (2..32)
                .map(|seq| node.event_with(30 * block + seq, enlarge))
                .collect(),
        );
    }
    let local = serve(frozen(&node), settings()).await;

    assert_eq!(
        local.get("/v1/events?title=needle").await.json().await["events"],
        json!([])
    );
    assert_eq!(http_pages(&local, "/v1/events?title=needle").await.len(), 1);
    assert!(local.get("/v1/top/titles").await.json().await["covers_since"].is_string());
}

#[tokio::test(flavor = "multi_thread")]
async fn parallel_counts_of_findings_have_encrypted_events_and_no_command() {
    let mut node = Node::new();
    let finding = node.event_with(1, |event| {
        event.title = "Port scan".into();
        event.encryption = Some(Encryption {
            scheme: SCHEME,
            recipient: vec![1; 32],
            encapsulation: vec![2; ENCAPSULATION_BYTES],
            reader: "soc".into(),
            person: String::new(),
        });
    });
    node.decide(vec![finding, rule(&node, 2, "Deny", "acme", "203.0.113.8")]);
    let local = serve(frozen(&node), settings()).await;

    let count = async |query: &str| {
        local.get(&format!("/v1/top/{query}")).await.json().await["events"].clone()
    };
    let queries = [
        "subjects",
        "subjects?findings=true",
        "titles?findings=true",
        "types?title=scan&findings=true",
    ];
    assert_eq!(
        futures::future::join_all(queries.map(count)).await,
        [2, 1, 1, 1]
    );
}
