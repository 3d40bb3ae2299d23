use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;

use cybermesh_proto::event::event_id;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{Height, ItemId};
use prometheus::Registry;

use super::exporter::{Exporter, QUEUE_SPANS_MAX};
use super::otlp::Span;
use super::sampler::Sampler;
use super::settings::{Sampling, Settings};
use super::span::{SpanStage, Trace};

const SAMPLED: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
const UNSAMPLED: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00";
const ENDPOINT: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4318/");

fn settings(variables: &[(&str, &str)]) -> Result<Option<Settings>, crate::InvalidValue> {
    let environment = |name: &str| {
        variables
            .iter()
            .rfind(|pair| pair.0 == name)
            .map(|pair| pair.1.to_owned())
    };
    Settings::read(&[("service.name", "cybermesh-node")], environment)
}

fn sampler(name: Option<&str>, argument: Option<&str>) -> Sampler {
    Sampler::new(Sampling::parse(name.map(Into::into), argument.map(Into::into)).unwrap())
}

fn event(number: u32) -> ItemId {
    ItemId(sha256(&[&number.to_be_bytes()]))
}

fn trace(height: u64, traceparent: &str) -> Trace {
    sampler(Some("always_on"), None)
        .sample(Height::new(height), 0, event(0), "acme", traceparent)
        .unwrap()
}

#[test]
fn gateway_puts_an_event_with_a_payload_into_the_trace_of_its_id() {
    let event = Event {
        tenant: "acme".into(),
        payload: vec![7; 9].into(),
        ..Event::default()
    };
    let bytes = prost::Message::encode_to_vec(&event);
    let trace = sampler(Some("always_on"), None)
        .sample_unsigned(&bytes, 0)
        .unwrap();
    assert_eq!(trace.id, event_id(&bytes).0.as_bytes()[..16]);
}

#[test]
fn tracing_is_off_without_an_endpoint_and_with_either_switch() {
    for variables in [
        &[("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")][..],
        &[(ENDPOINT.0, "")],
        &[ENDPOINT, ("OTEL_SDK_DISABLED", "TRUE")],
        &[ENDPOINT, ("OTEL_TRACES_EXPORTER", "none")],
    ] {
        assert!(settings(variables).unwrap().is_none(), "{variables:?}");
    }
}

#[test]
fn specific_variables_override_general_ones() {
    let general = [
        ENDPOINT,
        (
            "OTEL_EXPORTER_OTLP_HEADERS",
            "authorization=Basic%20YQ==, x-team = soc",
        ),
        ("OTEL_RESOURCE_ATTRIBUTES", "service.name=mesh,site=a%2Cb"),
    ];
    let read = settings(&general).unwrap().unwrap();
    assert_eq!(read.url, "http://collector:4318/v1/traces");
    assert_eq!(read.headers["authorization"], "Basic YQ==");
    assert_eq!(read.headers["x-team"], "soc");
    assert_eq!(
        [&read.resource["service.name"], &read.resource["site"]],
        ["mesh", "a,b"]
    );

    let specific = [
        ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "https://other/in"),
        ("OTEL_EXPORTER_OTLP_TRACES_HEADERS", "key=1"),
        ("OTEL_SERVICE_NAME", "validator"),
    ];
    let read = settings(&[general, specific].concat()).unwrap().unwrap();
    assert_eq!(read.url, "https://other/in");
    assert_eq!(
        (read.headers.len(), read.resource["service.name"].as_str()),
        (1, "validator")
    );
}

#[test]
fn invalid_variable_is_named_without_its_value() {
    for (name, value) in [
        (ENDPOINT.0, "secret:4318"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "secret"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "key=secret%0D%0Aother: 1"),
        ("OTEL_RESOURCE_ATTRIBUTES", "secret"),
        ("OTEL_TRACES_SAMPLER", "xray"),
        ("OTEL_TRACES_SAMPLER_ARG", "1.5"),
        ("OTEL_TRACES_SAMPLER_ARG", "NaN"),
    ] {
        let error = settings(&[
            ENDPOINT,
            ("OTEL_TRACES_SAMPLER", "traceidratio"),
            (name, value),
        ])
        .err()
        .unwrap()
        .0;
        assert!(
            error.starts_with(&format!("{name} must")) && !error.contains(value),
            "{error}"
        );
    }
}

#[test]
fn standard_samplers_choose_by_flag_and_trace_id() {
    // The low half of the trace id is 0.64 of its range.
    for (name, argument, expected) in [
        (None, None, [true, false, false]),
        (Some("parentbased_always_on"), None, [true, false, true]),
        (
            Some("parentbased_traceidratio"),
            Some("0"),
            [true, false, false],
        ),
        (Some("always_on"), None, [true, true, true]),
        (Some("always_off"), None, [false, false, false]),
    ] {
        let mut sampler = sampler(name, argument);
        let chosen = [SAMPLED, UNSAMPLED, ""]
            .map(|parent| sampler.sample(Height::ZERO, 0, event(0), "a", parent));
        assert_eq!(chosen.map(|trace| trace.is_some()), expected, "{name:?}");
    }
    for (ratio, expected) in [("0.63", false), ("0.65", true)] {
        let trace = sampler(Some("traceidratio"), Some(ratio)).sample(
            Height::ZERO,
            0,
            event(0),
            "a",
            SAMPLED,
        );
        assert_eq!(trace.is_some(), expected, "{ratio}");
    }
}

#[test]
fn malformed_traceparent_counts_as_none() {
    for malformed in [
        SAMPLED.to_uppercase(),
        SAMPLED.replacen("00", "ff", 1),
        SAMPLED.replace('-', "_"),
        SAMPLED.replace("4bf92f3577b34da6a3ce929d0e0e4736", &"0".repeat(32)),
        SAMPLED.replace("00f067aa0ba902b7", &"0".repeat(16)),
        SAMPLED.replace("4b", "é"),
    ] {
        assert_eq!(trace(1, &malformed), trace(1, ""), "{malformed}");
    }
}

#[test]
fn flood_gets_100_traces_in_each_second_and_spares_other_tenants() {
    let mut sampler = sampler(None, None);
    let mut traces = |time_us, tenant| {
        (0..70)
            .filter_map(|number| {
                sampler.sample(Height::ZERO, time_us, event(number), tenant, SAMPLED)
            })
            .count()
    };
    let counts = [
        traces(1_000_000, "a"),
        traces(1_500_000, "a"),
        traces(1_999_999, "b"),
        traces(1_999_999, "a"),
    ];
    assert_eq!((counts, traces(2_000_000, "a")), ([70, 30, 70, 0], 70));
    assert_eq!([sampler.take_limited(), sampler.take_limited()], [110, 0]);
}

#[test]
fn gateway_and_node_continue_the_same_root_and_a_redrive_gets_new_spans() {
    let span = |height, parent, stage| trace(height, parent).span(stage, "", 0).0;
    for parent in [SAMPLED, ""] {
        let (root, queue) = (
            span(7, parent, SpanStage::Producer),
            span(7, parent, SpanStage::Queue),
        );
        assert_eq!(
            span(0, parent, SpanStage::Gateway).parent_span_id,
            root.span_id
        );
        assert_eq!(queue.parent_span_id, root.span_id);
        assert_ne!(span(8, parent, SpanStage::Queue).span_id, queue.span_id);
    }
    assert_eq!(
        trace(7, SAMPLED).traceparent(SpanStage::Producer, ""),
        SAMPLED
    );
    assert!(
        event(0)
            .to_string()
            .starts_with(&hex::encode(trace(7, "").id))
    );
}

#[test]
fn span_never_ends_before_its_start() {
    assert_eq!(
        trace(1, "")
            .span(SpanStage::Queue, "", 5)
            .ended(3)
            .0
            .end_time_unix_nano,
        5000
    );
}

/// Exports one more span than the queue holds to a collector with these answers. Returns the heads
/// of the requests, and the numbers of exported and dropped spans. Each answer ends `missing_bytes`
/// before its announced length.
fn export(statuses: &[u16], missing_bytes: usize) -> (Vec<String>, u64, u64) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let settings = settings(&[
        (ENDPOINT.0, &url),
        ("OTEL_EXPORTER_OTLP_HEADERS", "x-key=a%20b"),
    ]);
    let exporter = Exporter::new(settings.unwrap().unwrap(), &Registry::new()).unwrap();
    for _ in 0..=QUEUE_SPANS_MAX {
        exporter.push(Span::default());
    }
    let answer = move |status: &u16| {
        let (mut stream, mut head) = (BufReader::new(listener.accept().unwrap().0), String::new());
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(stream.read_line(&mut head).unwrap(), 0);
        }
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "))
            .unwrap();
        stream
            .read_exact(&mut vec![0; length.parse().unwrap()])
            .unwrap();
        let answer = format!(
            "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {missing_bytes}\r\n\r\n"
        );
        stream.get_mut().write_all(answer.as_bytes()).unwrap();
        head
    };
    let heads = std::thread::scope(|scope| {
        let collector = scope.spawn(move || statuses.iter().map(answer).collect());
        exporter.export();
        collector.join().unwrap()
    });
    (heads, exporter.exported.get(), exporter.dropped.get())
}

#[test]
fn full_queue_drops_a_span_and_the_others_arrive_with_the_headers() {
    let (heads, exported, dropped) = export(&[200; 8], 0);
    assert_eq!((exported, dropped), (8192, 1));
    assert!(
        heads
            .iter()
            .all(|head| head.starts_with("POST /v1/traces ") && head.contains("x-key: a b\r\n"))
    );
}

#[test]
fn success_with_an_unreadable_body_counts_as_delivered() {
    let (_, exported, dropped) = export(&[200; 8], 5);
    assert_eq!((exported, dropped), (8192, 1));
}

#[test]
fn failed_request_drops_and_counts_the_remaining_spans() {
    for status in [503, 302] {
        let (_, exported, dropped) = export(&[200, status], 0);
        assert_eq!((exported, dropped), (1024, 7169), "{status}");
    }
}
