//! Tests the sink as the client of a chat's webhook, and the example file `chat.toml`.

use std::path::Path;
use std::time::{Duration, Instant};

use hyper::header::HeaderValue;
use serde_json::{Value, json};

use super::*;
use crate::envelope::Envelope;
use crate::sinks::http::{BodyFormat, Endpoint, retry_after};
use crate::task::tests::HEIGHTS;
use crate::{Decryptor, EnvelopeSetting, Format, Route, Routed, parse_settings};

/// Starts a sink that sends two records in a period. Only [`end_period`] ends a period.
async fn start_chat() -> (HttpSink, Shared, TempDir) {
    let (sink, server, directory) = start().await;
    server.lock().unwrap().content_type = "application/json";
    let summary =
        toml::from_str("after = 2\nseconds = 9999\nenvelope.text = '+${record.count}'").unwrap();
    (
        sink.with_format(BodyFormat::Json, Some(summary)),
        server,
        directory,
    )
}

fn end_period(sink: &mut HttpSink) {
    sink.flood.as_mut().unwrap().ends_at = Instant::now();
}

/// Delivers a height with `count` records of one text.
async fn deliver(
    sink: &mut HttpSink,
    height: usize,
    text: &str,
    count: usize,
) -> Result<(), SinkError> {
    let records = records(&vec![("", text); count]);
    let after = sink.position().await?;
    sink.deliver(SinkBatch {
        after,
        heights: &HEIGHTS[height - 1..height],
        records: &records,
    })
    .await
}

#[tokio::test]
async fn lasting_flood_gives_one_summary_in_each_period() {
    let (mut sink, server, _directory) = start_chat().await;
    deliver(&mut sink, 1, "a", 50_000).await.unwrap();
    deliver(&mut sink, 2, "b", 2).await.unwrap();
    for (height, text, count) in [(3, "c", 7), (4, "d", 0), (5, "e", 1)] {
        end_period(&mut sink);
        deliver(&mut sink, height, text, count).await.unwrap();
    }

    assert_eq!(sink.due_at(), None);
    let bodies: Vec<Value> = server
        .lock()
        .unwrap()
        .accepted
        .iter()
        .map(|(_, body)| body.parse().unwrap())
        .collect();
    assert_eq!(
        bodies,
        ["a", "a", "+50000", "+7", "e"].map(|text| json!({ "text": text }))
    );
}

#[tokio::test]
async fn stored_position_passes_counted_records_only_after_their_summary() {
    let (mut sink, server, directory) = start_chat().await;
    let file = PositionFile::new(directory.path().join("a.position"));
    deliver(&mut sink, 1, "a", 5).await.unwrap();
    end_period(&mut sink);
    server.lock().unwrap().status = Box::new(|_, _| Some(500));
    deliver(&mut sink, 2, "b", 5).await.unwrap_err();
    assert_eq!(file.read().await, Ok(None));

    server.lock().unwrap().status = Box::new(|_, _| None);
    deliver(&mut sink, 2, "b", 5).await.unwrap();
    assert_eq!(texts(&server), ["a", "a", "+3"]);
    assert_eq!(file.read().await.unwrap().unwrap().height.get(), 1);
}

#[tokio::test]
async fn retried_dead_letters_are_never_left_to_a_summary() {
    let (mut sink, server, _directory) = start_chat().await;
    let records = records(&[("", "a"); 3]);
    sink.deliver(SinkBatch {
        after: None,
        heights: &[],
        records: &records,
    })
    .await
    .unwrap();
    assert_eq!(texts(&server), ["a"; 3]);
}

#[tokio::test]
async fn no_request_is_sent_until_retry_after_has_passed() {
    let (mut sink, server, _directory) = start_chat().await;
    server.lock().unwrap().retry_after = "900";
    deliver(&mut sink, 1, "busy", 2).await.unwrap_err();
    deliver(&mut sink, 1, "a", 2).await.unwrap_err();
    assert!(texts(&server).is_empty());

    sink.paused_until = Instant::now();
    deliver(&mut sink, 1, "a", 2).await.unwrap();
    assert_eq!(texts(&server), ["a", "a"]);
}

#[tokio::test]
async fn server_error_with_retry_after_pauses_the_sink() {
    for status in [500, 502] {
        let (mut sink, server, _directory) = start_chat().await;
        server.lock().unwrap().retry_after = "900";
        server.lock().unwrap().status = Box::new(move |_, _| Some(status));
        deliver(&mut sink, 1, "a", 2).await.unwrap_err();
        assert!(sink.paused_until > Instant::now(), "{status}");
    }
}

#[test]
fn retry_after_is_a_bounded_number_of_seconds_or_a_date() {
    for (text, seconds) in [
        ("30", Some(30)),
        ("18446744073709551615", Some(900)),
        ("Thu, 01 Jan 1970 00:02:00 GMT", Some(60)),
        ("Thu, 01 Jan 1970 00:00:30 GMT", None),
        ("Fri, 02 Jan 1970 00:00:00 GMT", Some(900)),
        ("-1", None),
    ] {
        let pause = retry_after(&HeaderValue::from_static(text), 60_000);
        assert_eq!(pause, seconds.map(Duration::from_secs), "{text}");
    }
}

#[tokio::test]
async fn answer_that_echoes_a_part_of_the_url_does_not_reveal_it() {
    let url = Uri::from_static("https://chat/hooks/x7secret9?key=y8secret0");
    let endpoint = Endpoint::new(&Access::default(), None).unwrap();
    let excerpt = endpoint.excerpt(&url, b"no webhook x7secret9 with y8secret0");
    assert!(
        excerpt.contains("no webhook") && !excerpt.contains("secret"),
        "{excerpt}"
    );
}

#[test]
fn missing_variable_of_the_url_is_named() {
    let sink = HttpSink::new(
        "$NO_SUCH_URL",
        Access::default(),
        None,
        PositionFile::new("a".into()),
    );
    assert!(
        sink.err()
            .unwrap()
            .to_string()
            .contains("NO_SUCH_URL is not set")
    );
}

/// Returns the message of `chat.toml` about a record, or an empty text.
fn announcement(record: &Value) -> String {
    let file = include_str!(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../deploy/forward/chat.toml"
    ));
    let mut text = String::new();
    for sink in parse_settings(file, Path::new(".")).unwrap() {
        let EnvelopeSetting::Inline(template) = sink.envelope else {
            panic!("the envelope is no table")
        };
        let format = Format::Template(Envelope::try_from(template).unwrap());
        let route = Route {
            selection: sink.selection,
            format,
            proof: false,
            decryptor: Decryptor::default(),
        };
        match route.apply(record.clone(), 0) {
            Routed::Deliver { body, .. } => text.push_str(body["text"].as_str().unwrap()),
            Routed::DeadLetter { reason, .. } => panic!("{reason}"),
            Routed::Skip(_) => {}
        }
    }
    text
}

#[test]
fn example_file_announces_blocks_but_no_entry_of_a_list() {
    for (origin, action, lifted, expected) in [
        (
            "policy",
            "deny",
            false,
            "Rule: deny ip `192.0.2.1` for `acme` until noon: `(at)all`",
        ),
        (
            "shared",
            "deny",
            false,
            "Rule: deny ip `192.0.2.1` for `acme` until noon: partners have blocked it",
        ),
        ("list", "deny", false, ""),
        ("requested", "allow", false, ""),
        ("requested", "deny", true, ""),
    ] {
        let rule = json!({
            "kind": "ip", "value": "192.0.2.1", "scope": "acme", "expires_at": "noon", "reason": "@all",
            "origin": origin, "action": action, "lifted": lifted,
        });
        assert_eq!(
            announcement(&json!({ "topic": "control.policy.v1", "rule": rule })),
            expected
        );
    }
}

#[test]
fn example_file_leads_with_the_attack_and_defangs_it() {
    let audit = json!({ "kind": "rule", "method": "propose", "object": "ip 192.0.2.1", "reason": "deny, by a policy" });
    for (target, expected) in [
        (json!("@here"), "`(at)all` on `(at)here`. Waiting"),
        (Value::Null, "`(at)all`. Waiting"),
    ] {
        let attack = json!({ "title": "@all", "target": target });
        let text =
            announcement(&json!({ "topic": "control.audit.v1", "audit": audit, "attack": attack }));
        assert!(text.starts_with(expected), "{text}");
    }
}

#[test]
fn example_file_announces_silence_and_its_end() {
    for (is_source, from, to, expected) in [
        (
            true,
            "healthy",
            "stale",
            "Source `acme/a` is stale: it has stopped reporting.",
        ),
        (
            false,
            "unreachable",
            "healthy",
            "Agent `acme/a` is healthy again.",
        ),
        (true, "absent", "healthy", ""),
        (false, "stale", "absent", ""),
    ] {
        let agent = json!({ "path": "acme/a", "is_source": is_source, "from": from, "to": to });
        assert_eq!(
            announcement(&json!({ "topic": "control.agents.v1", "agent": agent })),
            expected
        );
    }
}
