//! Tests the gateway's mapping with standard formats, hostile records and invalid configuration files.

use cybermesh_gateway::{Origin, Settings, Stream};
use cybermesh_ingest::source::Record;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{Code, Digest, Kid, Refusal};
use proptest::prelude::*;

const PLAIN: &str = r#"
type = "Scan.Detect.v1"
entity_kind = { at = "/kind", table = { address = "ip", name = "host" }, otherwise = "ip" }
entity_value = { at = ["/src/ip", "/who"] }
severity_id = { at = "/level", table = { low = 2, high = 4 }, otherwise = 1 }
confidence_bp = { at = "/score", times = 10_000 }
created_at = { at = "/when", times = 1000 }
tlp = "amber+strict"
"#;

fn settings(format: &str, rules: &str) -> Result<Settings, Refusal> {
    let head =
        "network = 'effects'\ntenant = 'acme'\n[[source]]\ntopic = 'ids'\nnumber = 2\nto = 'ai.anomalies.v1'";
    Settings::parse(&format!("{head}\nformat = '{format}'\n[source.event]\n{rules}"))
}

fn record(value: impl Into<Vec<u8>>) -> Record {
    Record { offset: 9, value: Some(value.into()), time_ms: 1_790_000_000_000, ..Record::default() }
}

/// Maps a record, and returns the event both decoded and encoded.
fn map_record(settings: &Settings, record: &Record) -> Result<(Event, Vec<u8>), Refusal> {
    let source = &settings.sources[0];
    let author = Origin { producer: Kid(Digest::ZERO), mapping: source.mapping.fingerprint() };
    let mut stream = Stream::new(source.stream(3).unwrap(), author, 7);
    let bytes = stream.next_event(record, &source.mapping);
    assert_eq!(
        stream.checkpoint().next_seq,
        7 + u64::from(bytes.is_ok()),
        "only a mapped record may use a sequence number"
    );
    let bytes = bytes?;
    Ok((SignedEvent::decode_unsigned(&bytes).unwrap(), bytes))
}

#[test]
fn json_record_is_mapped_by_its_rules() {
    let settings = settings("json", PLAIN).unwrap();
    let value = r#"{"kind":"name","who":"evil.example","level":"high","score":0.87,"when":1790000000.25}"#;
    let (event, bytes) = map_record(&settings, &record(value)).unwrap();
    assert_eq!((event.stream, event.seq), (131, 7));
    assert_eq!((event.entity_kind.as_str(), event.entity_value.as_str()), ("host", "evil.example"));
    assert_eq!((event.severity_id, event.confidence_bp, event.tlp), (4, 8700, 4));
    assert_eq!((event.created_at_ms, &event.payload[..]), (1_790_000_000_250, value.as_bytes()));
    // If this hash changes, old records map to different events, and the mapping's `VERSION` must be
    // increased.
    let hash = sha256(&[&bytes]).to_string();
    assert_eq!(hash, "b5068dccb0a610cb711e419546e7a3ba094b5ea0d0779a93879f7e4b4e10ed6b");
}

#[test]
fn findings_of_ocsf_and_cloud_events_need_few_rules() {
    let ocsf = settings("ocsf", "").unwrap();
    let value = r#"{"class_uid":2004,"time":1790000000001,"severity_id":5,"confidence_score":90,
        "device":{"ip":"10.0.0.1","uid":"srv-1"},"evidences":[{"src_endpoint":{"ip":"203.0.113.7"}}]}"#;
    let (event, _) = map_record(&ocsf, &record(value)).unwrap();
    assert_eq!((event.entity_value.as_str(), event.device_id.as_str()), ("203.0.113.7", "srv-1"));
    assert_eq!((event.severity_id, event.confidence_bp, event.created_at_ms), (5, 9000, 1_790_000_000_001));

    let rules =
        "type = 'Login.Fail.v1'\nentity_kind = 'user'\nseverity_id = 3\nconfidence_bp = { at = '/data/bp' }";
    let cloud = settings("cloudevents", rules).unwrap();
    let whole = r#"{"specversion":"1.0","id":"a-1","subject":"mallory","time":"2026-09-21T14:13:20.5+02:00","data":{"bp":7}}"#;
    let mut parts = record(r#"{"bp":7}"#);
    let attributes = ["specversion=1.0", "id=a-1", "subject=mallory", "time=2026-09-21T12:13:20.500Z"];
    let header = |(name, value): (&str, &str)| (format!("ce_{name}"), Some(value.as_bytes().to_vec()));
    parts.headers = attributes.iter().map(|one| header(one.split_once('=').unwrap())).collect();
    for record in [record(whole), parts] {
        let (event, _) = map_record(&cloud, &record).unwrap();
        assert_eq!((event.entity_value.as_str(), event.confidence_bp), ("mallory", 7));
        assert_eq!(
            (event.created_at_ms, event.trace.unwrap().correlation_id.as_str()),
            (1_789_992_800_500, "a-1")
        );
    }
}

#[test]
fn labels_and_title_are_mapped_and_a_hostile_value_cannot_hide_its_record() {
    let rules = "title = { at = '/text' }\n[source.labels]\nuser = { at = '/user' }\nservice = 'ssh'";
    let settings = settings("json", &format!("{PLAIN}{rules}")).unwrap();
    let mapped = |text: &str| {
        let value = serde_json::json!({ "who": "203.0.113.7", "score": 1, "user": text, "text": text });
        let (event, _) = map_record(&settings, &record(value.to_string())).unwrap();
        let labels = event.labels.iter().map(|label| format!("{}={}", label.name, label.value));
        (labels.collect::<Vec<_>>().join(" "), event.title)
    };
    assert_eq!(mapped("root"), ("service=ssh user=root".into(), "root".into()));
    assert_eq!(mapped(""), ("service=ssh".into(), String::new()));
    assert_eq!(mapped("a\n\u{202e}b"), ("service=ssh user=a??b".into(), "a??b".into()));
    let kept = "€".repeat(85);
    assert_eq!(mapped(&"€".repeat(1000)), (format!("service=ssh user={kept}"), kept));
}

#[test]
fn a_hostile_record_is_refused_and_uses_no_number() {
    let settings = settings("json", PLAIN).unwrap();
    let with = |score: &str, who: &str| format!(r#"{{"who":{who},"score":{score}}}"#).into_bytes();
    assert!(map_record(&settings, &record(with("1", r#""10.0.0.1""#))).is_ok());
    let cases: [(&str, Vec<u8>, Code); 12] = [
        ("nothing", Vec::new(), Code::EventMalformed),
        ("half an object", br#"{"who":"#.to_vec(), Code::EventMalformed),
        ("excessive nesting", [br#"{"a":"#.to_vec(), vec![b'['; 100_000]].concat(), Code::EventMalformed),
        ("no UTF-8", b"{\"who\":\"\xff\"}".to_vec(), Code::EventMalformed),
        ("an oversized record", vec![b' '; 2 << 20], Code::EventTooLarge),
        ("an oversized event", with("1", &format!(r#""{}""#, "a".repeat(70_000))), Code::EventTooLarge),
        ("a list for a name", with("1", r#"["10.0.0.1"]"#), Code::EventField),
        ("a control character", with("1", r#""10.0.0.1\u202e""#), Code::EventField),
        ("a score above 1", with("1.5", r#""a""#), Code::EventField),
        ("a negative score", with("-1", r#""a""#), Code::EventField),
        ("an overflowing score", with("1e308", r#""a""#), Code::EventField),
        ("a non-numeric score", with(r#""NaN""#, r#""a""#), Code::EventField),
    ];
    for (what, value, code) in cases {
        assert_eq!(map_record(&settings, &record(value)).unwrap_err().code, code, "{what}");
    }
}

#[test]
fn invalid_configuration_is_refused_with_its_reason() {
    let rest = "\nentity_kind = 'ip'\nentity_value = 'a'\nconfidence_bp = 1";
    let cases = [
        ("type = 'A.B.v1'".to_owned(), "entity_kind has no rule"),
        (format!("type = 'A.B.v1'\nseverity_id = {{ at = 'level' }}{rest}"), "severity_id has level"),
        (format!("type = 'A.B.v1'\nseverity_id = {{ at = [] }}{rest}"), "severity_id has no JSON pointer"),
        (format!("type = 'A.B.v1'\nseverity_id = {{ att = '/a' }}{rest}"), "expected a string, a number, or"),
        (format!("{PLAIN}[source.labels]\nUser = 'a'"), "the label User needs a name"),
        (format!("{PLAIN}[source.labels]\nuser = {{ at = 'a' }}"), "the label user has a"),
        (
            ('a'..='q').fold(format!("{PLAIN}[source.labels]"), |text, name| format!("{text}\n{name} = 1")),
            "at most 16",
        ),
        ("sevrity_id = 1".to_owned(), "unknown variant `sevrity_id`"),
    ];
    for (rules, why) in cases {
        let refusal = settings("json", &rules).unwrap_err();
        assert!(refusal.note.contains(why), "{rules}: {refusal}");
    }
    let source = |topic: &str, number: u32, to: &str| {
        format!("[[source]]\ntopic = '{topic}'\nnumber = {number}\nto = '{to}'\nformat = 'ocsf'\n")
    };
    for (sources, why) in [
        (source("a", 0, "ai.anomalies.v2"), "must be one of"),
        (source("ai.evidence.v1", 0, "ai.evidence.v1"), "signed already"),
        (source("a", 0, "ai.evidence.v1") + &source("b", 0, "ai.evidence.v1"), "a and b have the same"),
        (source("a", 0, "ai.evidence.v1") + &source("a", 1, "ai.evidence.v1"), "same topic"),
    ] {
        let refusal = Settings::parse(&format!("network = 'n'\ntenant = 't'\n{sources}")).unwrap_err();
        assert!(refusal.note.contains(why), "{sources}: {refusal}");
    }
}

#[test]
fn layer_and_clearance_are_mapped_and_never_default_silently() {
    let settings = settings("json", &format!("{PLAIN}layer = 3\nclearance = {{ at = '/c' }}")).unwrap();
    let (event, _) = map_record(&settings, &record(r#"{"who":"a","score":1,"c":2}"#)).unwrap();
    assert_eq!((event.layer, event.clearance), (3, 2));
    let refusal = map_record(&settings, &record(r#"{"who":"a","score":1}"#)).unwrap_err();
    assert_eq!(refusal.note, "clearance has no usable value at /c");
}

#[test]
fn invalid_redis_or_http_source_is_refused_without_quoting_a_password() {
    let (redis, listen) = ("redis = 'redis://:secret@bus'", "listen = '127.0.0.1:1'");
    for (top, source, why) in [
        ("", "redis = 'in'", "needs `redis`"),
        ("redis = 'http://:secret@bus'", "redis = 'in'", "must begin with redis://"),
        ("", redis, "names the stream"),
        ("redis = 'redis://:secret@bus", "redis = 'in'", "line 3"),
        (redis, "redis = 'in'\nto = 'ai.evidence.v1'", "`to` applies only"),
        (redis, "redis = 'in'\ntopic = 'in'", "exactly one of"),
        ("", "http = '/in'", "source /in needs `listen = "),
        (listen, "http = 'in'", "begins with /"),
        (listen, "http = '/in'\nbegin = 'oldest'", "`begin` does not apply"),
    ] {
        let text =
            format!("network = 'n'\ntenant = 't'\n{top}\n[[source]]\nnumber = 0\nformat = 'ocsf'\n{source}");
        let refusal = Settings::parse(&text).unwrap_err();
        assert!(refusal.note.contains(why) && !refusal.note.contains("secret"), "{text}: {refusal}");
    }
}

proptest! {
    #[test]
    fn mapping_of_arbitrary_records_is_deterministic(
        value in prop::collection::vec(any::<u8>(), 0..64),
        who in ".{0,40}",
        score in any::<f64>(),
        when in prop_oneof![any::<u64>().prop_map(|one| one.to_string()), "\"[0-9TZ:.+-]{0,30}\""],
    ) {
        let settings = settings("json", PLAIN).unwrap();
        let who = serde_json::to_string(&who).unwrap();
        let generated = format!(r#"{{"who":{who},"score":{},"when":{when}}}"#, serde_json::to_string(&score).unwrap());
        for record in [record(value), record(generated)] {
            prop_assert_eq!(map_record(&settings, &record), map_record(&settings, &record));
        }
    }
}
