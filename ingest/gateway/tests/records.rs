//! Tests the mapping of ordinary records: filters, patterns, several subjects, templates and
//! transforms.

use cybermesh_gateway::{BatchKeys, Mapped, Mapping, Settings};
use cybermesh_kafka::source::Record;
use cybermesh_producer::UnsignedEvent;
use cybermesh_proto::event::BareEvent;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{Digest, Kid, Refusal};

/// The required fields, with the record's `who` as the subject. More fields and tables may follow.
pub(crate) const EVENT: &str = "[source.event]
type = 'Login.Fail.v1'\nentity_kind = 'user'\nentity_value = '${record.who}'\nseverity_id = 2\nconfidence_bp = 1\n";
/// 2026-09-21T14:13:20Z.
pub(crate) const NOW_MS: u64 = 1_790_000_000_000;

/// Parses a file with these keys at its top, and one source with these keys.
pub(crate) fn parse(top: &str, source: &str) -> Result<Mapping, Refusal> {
    let text = format!(
        "network = 'n'\ntenant = 'acme'\n{top}\n[[source]]\nfile = 'log'\nnumber = 2\n{source}"
    );
    Ok(Settings::parse(&text)?.direct.remove(0).mapping)
}

pub(crate) fn record(value: impl Into<Vec<u8>>) -> Record {
    Record {
        value: Some(value.into()),
        time_ms: NOW_MS,
        ..Record::default()
    }
}

/// Maps a record, and validates its events as a node does.
pub(crate) fn events(mapping: &Mapping, record: &Record) -> Result<Vec<Event>, Refusal> {
    let validated = |fields| {
        BareEvent::decode(
            BatchKeys::default()
                .number(fields, Kid(Digest::ZERO), 0, 1, |_| Ok(()))?
                .bytes,
        )
        .map(|bare| bare.event().clone())
    };
    mapping.events(record)?.into_iter().map(validated).collect()
}

pub(crate) fn only_event(mapping: &Mapping, value: impl Into<Vec<u8>>) -> Event {
    let [event] = events(mapping, &record(value)).unwrap().try_into().unwrap();
    event
}

pub(crate) fn labels(event: &Event) -> String {
    event
        .labels
        .iter()
        .map(|label| format!("{}={}", label.name, label.value))
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn json_record_gives_the_same_bytes_as_ever() {
    let source = r#"[source.event]
        type = "Scan.Detect.v1"
        entity_kind = '${record.kind == "name" ? "host" : "ip"}'
        entity_value = "${record.?src.?ip.or(record.?who)}"
        severity_id = '${{"low": 2, "high": 4}[?record.level].orValue(1)}'
        confidence_bp = "${record.score * 10000.0}"
        created_at = "${record.when}"
        tlp = "amber+strict""#;
    let text = format!(
        "network = 'effects'\ntenant = 'acme'\n[[source]]\nfile = 'log'\nnumber = 2\n{source}"
    );
    let value =
        r#"{"kind":"name","who":"evil.example","level":"high","score":0.87,"when":1790000000.25}"#;
    let event = only_event(&Settings::parse(&text).unwrap().direct[0].mapping, value);
    assert_eq!(
        (event.entity_kind.as_str(), event.entity_value.as_str()),
        ("host", "evil.example")
    );
    assert_eq!(
        (event.severity_id, event.confidence_bp, event.tlp),
        (4, 8700, 4)
    );
    assert_eq!(
        (event.created_at_ms, &event.payload[..]),
        (1_790_000_000_250, value.as_bytes())
    );
    // If this hash changes, old records map to different events, and the mapping's `VERSION` must
    // be increased.
    let hash = sha256(&[&UnsignedEvent::new(event, Kid(Digest::ZERO), 131, 7)
        .unwrap()
        .bytes])
    .to_string();
    assert_eq!(
        hash,
        "b5068dccb0a610cb711e419546e7a3ba094b5ea0d0779a93879f7e4b4e10ed6b"
    );
}

#[test]
fn cloud_event_maps_alike_in_structured_and_in_binary_mode() {
    let fields = "type = 'Login.Fail.v1'\nentity_kind = 'user'\nseverity_id = 3\nconfidence_bp = '${record.data.bp}'";
    let mapping = parse(
        "",
        &format!("preset = 'cloudevents'\n[source.event]\n{fields}"),
    )
    .unwrap();
    let whole = r#"{"specversion":"1.0","id":"a-1","subject":"mallory","time":"2026-09-21T14:13:20.5+02:00","data":{"bp":7}}"#;
    let mut parts = record(r#"{"bp":7}"#);
    let attributes = [
        "specversion=1.0",
        "id=a-1",
        "subject=mallory",
        "time=2026-09-21T12:13:20.500Z",
    ];
    let header =
        |(name, value): (&str, &str)| (format!("ce_{name}"), Some(value.as_bytes().to_vec()));
    parts.headers = attributes
        .iter()
        .map(|attribute| header(attribute.split_once('=').unwrap()))
        .collect();
    for record in [record(whole), parts] {
        let event = events(&mapping, &record).unwrap().remove(0);
        assert_eq!(
            (event.entity_value.as_str(), event.confidence_bp),
            ("mallory", 7)
        );
        assert_eq!(
            (
                event.created_at_ms,
                event.trace.unwrap().correlation_id.as_str()
            ),
            (1_789_992_800_500, "a-1")
        );
    }
}

#[test]
fn filtered_record_names_its_filter() {
    let source = format!(
        "patterns = ['^(?<what>\\w+)(?: (?<who>\\w+))?$']\nwhen = 'record.what == \"failed\"'\n{EVENT}"
    );
    let mapping = parse("", &source).unwrap();
    for (line, filter) in [
        ("- -", "no pattern matches"),
        (
            "accepted bob",
            "not a record that the preset or `when` selects",
        ),
        ("failed", "the record has no subject"),
    ] {
        assert_eq!(
            mapping.map(&record(line), None),
            Ok(Mapped::Filtered(filter)),
            "{line}"
        );
    }
    let event = only_event(&mapping, "failed bob\r\n");
    assert_eq!(
        (event.entity_value.as_str(), event.content_type.as_str()),
        ("bob", "text/plain")
    );
}

#[test]
fn first_matching_pattern_reads_the_message_of_a_journal_entry() {
    let patterns = "patterns = ['^user (?<who>.)', '^(?<who>u.*)']";
    let mapping = parse(
        "",
        &format!("{patterns}\n{EVENT}device_id = '${{record._HOSTNAME}}'"),
    )
    .unwrap();
    for (message, who) in [
        (r#""user x""#, "x"),
        (r#""u y""#, "u y"),
        ("[117,27]", r"u\u{1b}"),
    ] {
        let event = only_event(
            &mapping,
            format!(r#"{{"MESSAGE":{message},"_HOSTNAME":"web","who":"forged"}}"#),
        );
        assert_eq!(
            (event.entity_value.as_str(), event.device_id.as_str()),
            (who, "web")
        );
    }
    assert_eq!(
        events(&mapping, &record(r#"{"MESSAGE":null,"who":"forged"}"#)),
        Ok(Vec::new())
    );
}

#[test]
fn json_member_cannot_pass_for_the_group_of_a_pattern() {
    let mapping = parse(
        "",
        &format!("patterns = ['^user( (?<who>.))?$', '^other$']\n{EVENT}"),
    )
    .unwrap();
    for line in [
        r#"{"who":"x"}"#,
        r#"{"MESSAGE":"user","who":"x"}"#,
        r#"{"MESSAGE":"other","who":"x"}"#,
    ] {
        assert_eq!(events(&mapping, &record(line)), Ok(Vec::new()), "{line}");
    }
}

#[test]
fn each_gives_one_event_for_each_of_the_first_16_items_with_a_subject() {
    let mapping = parse(
        "",
        &format!(
            "each = 'record.all'\n{}",
            EVENT.replace("record.who", "item")
        ),
    )
    .unwrap();
    let subjects = |all: serde_json::Value| -> Vec<_> {
        let events = events(
            &mapping,
            &record(serde_json::json!({ "all": all }).to_string()),
        )
        .unwrap();
        events.into_iter().map(|event| event.entity_value).collect()
    };
    assert_eq!(subjects(serde_json::json!(["a", null, "b"])), ["a", "b"]);
    assert_eq!(
        subjects((0..100).collect()),
        (0..16).map(|number| number.to_string()).collect::<Vec<_>>()
    );
    assert_eq!(
        events(&mapping, &record(r#"{"all":1}"#)).unwrap_err().note,
        "each is not a list"
    );
}

#[test]
fn every_way_to_read_a_record_sees_all_its_members() {
    for (expression, expected) in [
        ("record.?a_record.orValue(0)", "5"),
        ("record['b']", "6"),
        ("record . b", "6"),
        ("size(record)", "3"),
        ("record.size()", "3"),
        ("\"b\" in record", "true"),
    ] {
        let mapping = parse("", &format!("{EVENT}title = '''${{{expression}}}'''")).unwrap();
        assert_eq!(
            only_event(&mapping, r#"{"who":"x","a_record":5,"b":6}"#).title,
            expected,
            "{expression}"
        );
    }
}

#[test]
fn transforms_bring_payload_and_labels_to_the_schema_of_the_source() {
    let transforms = r#"
        [[transform]]
        type = "Login.Fail.v1"
        from = 1
        to = 2
        payload = '{"user": data.name}'
        [[transform]]
        type = "Login.Fail.v1"
        from = 2
        to = 3
        payload = '{"user": {"name": data.user}}'
        labels = { migrated = "yes" }"#;
    let mapping = parse(
        "",
        &format!("schema = 3\n{EVENT}schema_version = '${{record.v}}'\n{transforms}"),
    )
    .unwrap();
    for value in [
        r#"{"who":"x","v":1,"name":"bob"}"#,
        r#"{"who":"x","v":2,"user":"bob"}"#,
    ] {
        let event = only_event(&mapping, value);
        assert_eq!(
            (event.schema_version, labels(&event).as_str()),
            (3, "migrated=yes")
        );
        assert_eq!(&event.payload[..], br#"{"user":{"name":"bob"}}"#);
    }
    let refusal = events(&mapping, &record(r#"{"who":"x","v":4}"#)).unwrap_err();
    assert!(refusal.note.starts_with("schema failed"), "{refusal}");
}

#[test]
fn layer_and_clearance_are_mapped_and_never_default_silently() {
    let mapping = parse(
        "",
        &format!("{EVENT}layer = 3\nclearance = '${{record.c}}'"),
    )
    .unwrap();
    let event = only_event(&mapping, r#"{"who":"a","c":2}"#);
    assert_eq!((event.layer, event.clearance), (3, 2));
    let refusal = events(&mapping, &record(r#"{"who":"a"}"#)).unwrap_err();
    assert_eq!(
        refusal.note,
        "clearance gets no non-negative number from ${record.c}"
    );
}

#[test]
fn fingerprint_changes_with_each_input_of_an_event() {
    let transform = |to| {
        format!("schema = 2\n{EVENT}[[transform]]\ntype = 'Login.Fail.v1'\nfrom = 1\nto = {to}")
    };
    let files = [
        ("time_zone = 'UTC'", EVENT.to_owned()),
        ("time_zone = '+01:00'", EVENT.to_owned()),
        (
            "time_zone = 'UTC'\nhome_networks = ['10.0.0.0/8']",
            EVENT.to_owned(),
        ),
        ("time_zone = 'UTC'\nevent_bytes = 9000", EVENT.to_owned()),
        ("time_zone = 'UTC'", format!("patterns = ['a']\n{EVENT}")),
        ("time_zone = 'UTC'", format!("when = 'true'\n{EVENT}")),
        ("time_zone = 'UTC'", format!("each = '[1]'\n{EVENT}")),
        ("time_zone = 'UTC'", format!("payload = false\n{EVENT}")),
        (
            "time_zone = 'UTC'",
            format!("{EVENT}[source.labels]\na = 1"),
        ),
        ("time_zone = 'UTC'", transform(2)),
        ("time_zone = 'UTC'", transform(3)),
    ];
    let fingerprints = || {
        files
            .iter()
            .map(|(top, source)| parse(top, source).unwrap().fingerprint())
    };
    assert!(fingerprints().eq(fingerprints()));
    assert_eq!(
        fingerprints()
            .collect::<std::collections::BTreeSet<_>>()
            .len(),
        files.len()
    );
}

#[test]
fn mapping_of_the_reference_refuses_a_record_without_its_required_fields() {
    let page = include_str!("../../../docs/reference/gateway.md")
        .split_once("### Required fields")
        .unwrap()
        .1;
    let source = page
        .split("```")
        .nth(1)
        .unwrap()
        .strip_prefix("toml")
        .unwrap();
    let mapping = Settings::parse(&format!("network = 'n'\ntenant = 'acme'{source}"))
        .unwrap()
        .sources
        .remove(0)
        .mapping;

    assert_eq!(
        only_event(&mapping, r#"{"user": "ann", "order": "7", "amount": 12.5}"#).entity_value,
        "ann"
    );
    for (value, name) in [
        (r#"{"user": "ann", "amount": 1}"#, "order"),
        (r#"{"user": "ann", "order": "7"}"#, "amount"),
        (
            r#"{"user": "ann", "order": "7", "amount": "many"}"#,
            "require",
        ),
    ] {
        let note = events(&mapping, &record(value)).unwrap_err().note;
        assert!(note.contains(name), "{note}");
    }
}
