//! Tests how the JSON form of an event is read, and what its errors say.

use serde_json::Value;

use super::*;

const ANOMALY: &str =
    r#""type": "Anomaly.Detected.v1", "entity_kind": "ip", "entity_value": "203.0.113.7""#;

/// Reads an anomaly with these further members, for a key of the tenant `acme` in the network
/// `net`.
fn adopt(more: &str) -> Result<Event, Failure> {
    let draft = Draft::parse(format!("{{{ANOMALY}, {more}}}").as_bytes())?;
    Ok(draft.of_tenant("net", "acme")?.into_event(1))
}

/// Asserts that an anomaly with these further members is refused, and that the error with its
/// remedy contains `expected`.
#[track_caller]
fn assert_mistake(more: &str, expected: &str) {
    let failure = adopt(more).unwrap_err();
    let message = format!("{}; {}", failure.what, failure.next_step());
    assert!(message.contains(expected), "{message}");
}

#[test]
fn event_files_are_read_as_the_python_kit_reads_them() {
    let fixture: Value = serde_json::from_str(include_str!(
        "../../../../tests/conformance/event_files.json"
    ))
    .unwrap();
    for case in fixture["cases"].as_array().unwrap() {
        let mut fields = fixture["base"].as_object().unwrap().clone();
        fields.extend(case["with"].as_object().unwrap().clone());
        let draft = Draft::parse(&serde_json::to_vec(&fields).unwrap());
        let event = draft
            .and_then(|draft| draft.complete(Kid(Digest::ZERO), None))
            .ok();
        let hash =
            event.map(|event| cybermesh_proto::hash::sha256(&[&event.encode_to_vec()]).to_string());
        assert_eq!(hash.as_deref(), case["sha256"].as_str(), "{case}");
    }
}

#[track_caller]
fn assert_describes(schema: &Value, fields: &[&str]) {
    let described: Vec<_> = schema["properties"].as_object().unwrap().keys().collect();
    let mut read = fields.to_vec();
    read.sort_unstable();
    assert_eq!(described, read);
}

#[test]
fn schema_has_the_fields_that_the_parser_reads() {
    let schema: Value =
        serde_json::from_str(include_str!("../../../../proto/event.schema.json")).unwrap();
    assert_describes(&schema, &fields::FIELDS);
    assert_describes(&schema["properties"]["trace"], &fields::TRACE_FIELDS);
    assert_describes(&schema["properties"]["evidence"], &fields::EVIDENCE_FIELDS);
}

#[test]
fn anomaly_needs_exactly_one_valid_confidence() {
    assert_mistake(
        r#""severity_id": 5"#,
        "`confidence` is missing; an anomaly needs a number from 0 to 1",
    );
    assert_mistake(
        r#""confidence": 93"#,
        "`confidence` is out of range; write a number from 0 to 1",
    );
    assert_mistake(
        r#""confidence": "0.9""#,
        "is invalid; write a number from 0 to 1, such as 0.93, without quotes",
    );
    assert_mistake(
        r#""confidence": 1, "confidence_bp": 1"#,
        "`confidence` stands beside `confidence_bp`",
    );
    assert_mistake(
        r#""confidence_bp": 0.93"#,
        "`confidence_bp` is invalid; write a whole number from 0 to 10000, or",
    );
}

#[test]
fn mistake_in_a_number_names_its_range_or_unit() {
    assert_mistake(
        r#""confidence": 1, "severity_id": 5.0"#,
        "from 1 to 6, without quotes or a decimal point",
    );
    assert_mistake(
        r#""confidence": 1, "created_at_ms": "2027-01-04""#,
        "of milliseconds since 1970",
    );
    assert_mistake(
        r#""confidence": 1, "created_at_ms": 1800000000"#,
        "write milliseconds, not seconds",
    );
}

#[test]
fn nan_and_infinity_get_a_message_of_their_own() {
    assert_mistake(
        r#""confidence": NaN"#,
        "`confidence` has NaN or Infinity, which JSON lacks; write a number",
    );
    assert_mistake(
        r#""confidence": 1, "payload": {"z": [1, -Infinity]}"#,
        "`payload` has NaN or Infinity",
    );
}

#[test]
fn unknown_field_is_named_with_the_place_for_its_content() {
    assert_mistake(
        r#""confidence": 1, "severity": 5"#,
        "`severity` is unknown; put your own fields in `payload`",
    );
    assert_mistake(
        r#""confidence": 1, "correlation_id": "a""#,
        r#"is unknown; write "trace": {"correlation_id": …}"#,
    );
    assert_mistake(
        r#""confidence": 1, "trace": {"case": "a"}"#,
        "`trace.case` is unknown",
    );
    assert_mistake(
        r#""confidence": 1, "custody": []"#,
        "only the Python SDK signs a chain of custody",
    );
}

#[test]
fn labels_need_valid_names_and_strings_as_values() {
    assert_mistake(
        r#""confidence": 1, "labels": {"port": 22}"#,
        "`labels.port` is invalid; write a string",
    );
    assert_mistake(
        r#""confidence": 1, "labels": {"Port": "22"}"#,
        "`labels` is invalid; write at most 16 labels",
    );
}

#[test]
fn sender_cannot_choose_its_stream_number_tenant_or_network() {
    assert_mistake(
        r#""confidence": 1, "seq": 1"#,
        "the signer sets the field `seq` itself",
    );
    assert_mistake(
        r#""confidence": 1, "stream": 0"#,
        "the signer sets the field `stream` itself",
    );
    assert_mistake(
        r#""confidence": 1, "tenant": "globex""#,
        "the key signs only for the tenant acme",
    );
    assert_mistake(
        r#""confidence": 1, "network": "other""#,
        "the key signs only for the network net",
    );
}

#[test]
fn evidence_needs_its_own_type() {
    assert_mistake(
        r#""confidence": 1, "evidence": {"summary": "a"}"#,
        "needs a type that begins with `Evidence.`",
    );
}

#[test]
fn repeated_member_and_broken_json_are_refused() {
    assert_mistake(
        r#""confidence": 1, "confidence": 0"#,
        "`confidence` appears twice",
    );
    assert_mistake(r#""confidence": 1} {"#, "text follows the object");
    assert_mistake(r#""confidence": 1,"#, "the object is broken");
}

#[track_caller]
fn assert_payload_is_kept(json: &str) {
    let event = adopt(&format!(r#""payload": {json} , "confidence": 0.5"#)).unwrap();
    assert_eq!(&event.payload[..], json.as_bytes());
    assert_eq!(event.content_type, "application/json");
}

#[test]
fn payload_keeps_the_text_of_any_json() {
    // A parser would round these numbers, drop the repeated name, and refuse the lone surrogate and
    // the depth.
    assert_payload_is_kept(r#"{"id": 123456789012345678901234567890, "id": 1e999}"#);
    assert_payload_is_kept("0.10");
    assert_payload_is_kept(r#""\ud800""#);
    assert_payload_is_kept(&("[".repeat(500) + &"]".repeat(500)));
}

fn draft(event_type: &str, kind: &str, value: &str) -> Draft {
    let json = serde_json::json!({"type": event_type, "entity_kind": kind, "entity_value": value});
    Draft::parse(json.to_string().as_bytes()).unwrap()
}

/// Returns the subject for which the chain counts an event, if the signer has no home network.
fn subject(draft: Draft) -> String {
    let event = draft.sparing(|_| false).into_event(1);
    Subject::parse(&event.entity_kind, &event.entity_value)
        .unwrap()
        .value
        .to_string()
}

#[test]
fn findings_evidence_and_proposals_count_for_the_ipv6_prefix() {
    assert_eq!(
        subject(draft("Scan.Seen.v1", "ip", "2001:db8:0:1::7")),
        "2001:db8:0:1::/64"
    );
    assert_eq!(
        subject(draft("Evidence.Captured.v1", "ip", "2001:db8:0:1::7")),
        "2001:db8:0:1::/64"
    );
    assert_eq!(
        subject(draft("Policy.Proposed.v1", "ip", "2001:db8:0:1::7")),
        "2001:db8:0:1::/64"
    );
}

#[test]
fn command_keeps_its_ipv6_address() {
    assert_eq!(
        subject(draft("Rule.Deny.v1", "ip", "2001:db8:0:1::7")),
        "2001:db8:0:1::7"
    );
    assert_eq!(
        subject(draft("Verdict.Refute.v1", "ip", "2001:db8:0:1::7")),
        "2001:db8:0:1::7"
    );
}

#[test]
fn address_in_a_home_network_is_not_widened() {
    let at_home = draft("Scan.Seen.v1", "ip", "2001:db8:0:1::7").sparing(|_| true);
    assert_eq!(subject(at_home), "2001:db8:0:1::7");
}

#[test]
fn explicit_prefix_and_private_address_are_not_widened() {
    assert_eq!(
        subject(draft("Scan.Seen.v1", "cidr", "2001:db8:0:1::7/128")),
        "2001:db8:0:1::7"
    );
    assert_eq!(subject(draft("Scan.Seen.v1", "ip", "fd00::7")), "fd00::7");
}
