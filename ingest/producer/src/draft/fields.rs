//! Reads the fields of an event's JSON form. `proto/event.schema.json` describes them, and the
//! Python kit reads them alike.

use cybermesh_answers::evidence;
use cybermesh_answers::pb::EvidenceContent;
use cybermesh_proto::Digest;
use cybermesh_proto::event_type::FINDING_URN;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::pb::event::v1::{Event, Label, Tlp, Trace};
use cybermesh_service::Failure;

use super::members::Members;

/// The fields of an event.
pub(super) const FIELDS: [&str; 25] = [
    "type",
    "entity_kind",
    "entity_value",
    "severity_id",
    "confidence",
    "confidence_bp",
    "title",
    "labels",
    "payload",
    "evidence",
    "trace",
    "created_at_ms",
    "resource",
    "device_id",
    "tlp",
    "clearance",
    "layer",
    "schema_version",
    "payload_text",
    "payload_hex",
    "content_type",
    "tenant",
    "network",
    "stream",
    "seq",
];
/// The error about an unknown field lists only the first 12 of [`FIELDS`].
const LISTED_FIELDS: usize = 12;
pub(super) const TRACE_FIELDS: [&str; 5] = [
    "correlation_id",
    "user",
    "tenant_user",
    "device",
    "traceparent",
];
pub(super) const EVIDENCE_FIELDS: [&str; 4] = ["summary", "sha256", "location", "supports"];

/// Full confidence, in basis points.
const FULL_BP: u32 = 10_000;

/// Takes all fields but the time and the place in a stream.
pub(super) fn read(members: &mut Members<'_>) -> Result<Event, Failure> {
    members.allow_only(&FIELDS, remedy_of_unknown)?;

    let event_type = members.required("type", "Anomaly.Detected.v1")?;
    let mut event = Event {
        entity_kind: members.required("entity_kind", "ip")?,
        entity_value: members.required("entity_value", "203.0.113.7")?,
        confidence_bp: confidence_bp(members, &event_type)?,
        r#type: event_type,
        schema_version: members.number("schema_version", "from 1")?.unwrap_or(1),
        network: members.string("network")?,
        tenant: members.string("tenant")?,
        resource: members.string("resource")?,
        severity_id: members.number("severity_id", "from 1 to 6")?.unwrap_or(0),
        trace: members.object("trace")?.map(trace).transpose()?,
        layer: members.number("layer", "from 0")?.unwrap_or(0),
        device_id: members.string("device_id")?,
        clearance: members.number("clearance", "from 0")?.unwrap_or(0),
        labels: match members.object("labels")? {
            Some(object) => labels(object)?,
            None => Vec::new(),
        },
        title: members.string("title")?,
        ..Event::default()
    };
    if let Some(word) = members.take::<String>("tlp", "a string")? {
        let unknown = members.mistake(
            "tlp",
            "is invalid",
            "write clear, green, amber, amber_strict or red",
        );
        event.tlp = marking(&word).map_err(|_| unknown)?.into();
    }

    let (payload, content_type) = match members.object("evidence")? {
        Some(fields) => (
            evidence_payload(fields, members, &mut event)?,
            evidence::MEDIA_TYPE.to_owned(),
        ),
        None => payload(members)?,
    };
    let content_sha256 = sha256(&[&payload]).as_bytes().to_vec();
    Ok(Event {
        content_type,
        content_sha256,
        payload: payload.into(),
        ..event
    })
}

fn remedy_of_unknown(name: &str) -> String {
    if TRACE_FIELDS.contains(&name) {
        return format!("write \"trace\": {{\"{name}\": …}}");
    }
    if EVIDENCE_FIELDS.contains(&name) {
        return format!("write \"evidence\": {{\"{name}\": …}}");
    }
    match name {
        "custody" => "only the Python SDK signs a chain of custody".into(),
        "data_base64" => {
            "this record is signed already, so send it to a topic such as ai.anomalies.v1".into()
        }
        _ => format!(
            "put your own fields in `payload`; an event has {}",
            FIELDS[..LISTED_FIELDS].join(", ") + ", …"
        ),
    }
}

/// Takes the confidence, which a sender gives either as a fraction or in basis points.
fn confidence_bp(members: &mut Members<'_>, event_type: &str) -> Result<u32, Failure> {
    let as_fraction = "a number from 0 to 1, such as 0.93";
    let as_points = "a whole number from 0 to 10000, or give a fraction as `confidence`";
    let fraction: Option<f64> =
        members.take("confidence", &format!("{as_fraction}, without quotes"))?;
    let points: Option<u32> = members.take("confidence_bp", as_points)?;

    match (fraction, points) {
        (Some(_), Some(_)) => {
            Err(members.mistake("confidence", "stands beside `confidence_bp`", "keep one"))
        }
        // Adding 0.5 before the cast rounds to the nearest basis point.
        (Some(fraction @ 0.0..=1.0), None) => Ok((fraction * f64::from(FULL_BP) + 0.5) as u32),
        (Some(_), None) => Err(members.mistake(
            "confidence",
            "is out of range",
            format!("write {as_fraction}"),
        )),
        (None, Some(points @ ..=FULL_BP)) => Ok(points),
        (None, Some(_)) => Err(members.mistake(
            "confidence_bp",
            "is out of range",
            format!("write {as_points}"),
        )),
        // A forgotten confidence would be 0, and the anomaly would silently block nothing.
        (None, None) if event_type.starts_with("Anomaly.") => Err(members.mistake(
            "confidence",
            "is missing",
            format!("an anomaly needs {as_fraction}"),
        )),
        (None, None) => Ok(0),
    }
}

fn trace(mut members: Members<'_>) -> Result<Trace, Failure> {
    members.allow_only(&TRACE_FIELDS, |_| {
        format!("`trace` has {}", TRACE_FIELDS.join(", "))
    })?;
    Ok(Trace {
        correlation_id: members.string("correlation_id")?,
        user: members.string("user")?,
        tenant_user: members.string("tenant_user")?,
        device: members.string("device")?,
        traceparent: members.string("traceparent")?,
    })
}

fn labels(mut members: Members<'_>) -> Result<Vec<Label>, Failure> {
    let names: Vec<_> = members.names().map(str::to_owned).collect();
    let mut labels = Vec::new();
    for name in names {
        if let Some(value) = members.take(&name, "a string, and put other values in `payload`")? {
            labels.push(Label { name, value });
        }
    }
    Ok(labels)
}

/// Returns the payload and its media type.
fn payload(members: &mut Members<'_>) -> Result<(Vec<u8>, String), Failure> {
    let json = members.take_text("payload");
    let text: Option<String> = members.take("payload_text", "a string")?;
    let digits: Option<String> = members.take("payload_hex", "a string")?;

    let (payload, default_type) = match (json, text, digits) {
        (None, None, None) => (Vec::new(), ""),
        (Some(json), None, None) => (json.into(), "application/json"),
        (None, Some(text), None) => (text.into(), "text/plain"),
        (None, None, Some(digits)) => {
            let invalid = members.mistake(
                "payload_hex",
                "is invalid",
                "write two hex digits for each byte",
            );
            (
                hex::decode(digits).map_err(|_| invalid)?,
                "application/octet-stream",
            )
        }
        _ => {
            let remedy = "write only one of `payload`, `payload_text` and `payload_hex`";
            return Err(Failure::usage("the event has two payloads", remedy));
        }
    };
    Ok((
        payload,
        members
            .take("content_type", "a string")?
            .unwrap_or_else(|| default_type.to_owned()),
    ))
}

/// Returns the payload of evidence, and makes the supported event the resource. The sender's
/// `payload` becomes `details`.
fn evidence_payload(
    mut fields: Members<'_>,
    members: &mut Members<'_>,
    event: &mut Event,
) -> Result<Vec<u8>, Failure> {
    fields.allow_only(&EVIDENCE_FIELDS, |_| {
        format!("`evidence` has {}", EVIDENCE_FIELDS.join(", "))
    })?;
    if !event.r#type.starts_with(evidence::TYPE_PREFIX) {
        let remedy =
            "send evidence as an event of its own, with a type such as Evidence.Captured.v1";
        return Err(members.mistake(
            "evidence",
            "needs a type that begins with `Evidence.`",
            remedy,
        ));
    }
    for name in ["payload_text", "payload_hex", "content_type"] {
        if members.take_text(name).is_some() {
            return Err(members.mistake(
                name,
                "stands beside `evidence`",
                "put the details in `payload`",
            ));
        }
    }

    if let Some(id) = fields.take::<String>("supports", "a string")? {
        let id = Digest::from_hex(&id).ok_or_else(|| {
            fields.mistake(
                "supports",
                "is invalid",
                "write the 64 hex digits of an event's id",
            )
        })?;
        if !event.resource.is_empty() {
            return Err(members.mistake(
                "resource",
                "stands beside `evidence.supports`",
                "keep one",
            ));
        }
        event.resource = format!("{FINDING_URN}{id}");
    }

    let content = EvidenceContent {
        summary: fields.required("summary", "200 requests for /admin in a minute")?,
        sha256: fields
            .take::<String>("sha256", "a string")?
            .map(|digits| digits.to_ascii_lowercase()),
        location: fields.take("location", "a string")?,
        supports: None,
    };
    if let Err(invalid) = content.check() {
        return Err(fields.mistake(
            invalid.field,
            "is invalid",
            format!("write {}", invalid.expected),
        ));
    }
    Ok(content.payload(members.take_text("payload")).into())
}

/// Parses a TLP marking, such as `amber` or `TLP:AMBER+STRICT`.
pub fn marking(word: &str) -> Result<Tlp, Failure> {
    let name = word.to_uppercase().replace([' ', '+', '-', ':'], "_");
    let name = format!("TLP_{}", name.strip_prefix("TLP_").unwrap_or(&name));
    Tlp::from_str_name(&name).ok_or_else(|| {
        Failure::usage(
            format!("unknown TLP marking {word}"),
            "use clear, green, amber, amber_strict or red",
        )
    })
}

/// Describes the valid values of a field that the nodes would refuse.
pub(super) fn valid_values(field: &str) -> &'static str {
    match field {
        "type" => "a type such as Anomaly.Detected.v1: two capitalized words and a version",
        "schema_version" => "a whole number from 1",
        "entity_kind" => "a kind in lower case, such as ip, cidr, host or user",
        "entity_value" => "1 to 256 printable ASCII characters",
        "resource" => "a URN of at most 256 bytes, such as urn:shop:checkout",
        "severity_id" => "a number from 1 (informational) to 6 (fatal)",
        "labels" => {
            "at most 16 labels and 1,024 bytes, with names of a-z, 0-9 and _, and values of 1 to 256 bytes without \
             control characters; put an attacker's text in `payload`"
        }
        "trace.traceparent" => "the 55 characters of a W3C traceparent",
        "created_at_ms" => "the milliseconds since 1970",
        "tenant" | "network" => "a name of 1 to 64 printable ASCII characters",
        "content_type" => "a media type of 1 to 128 bytes",
        _ => {
            "texts of at most 256 bytes without control characters; put an attacker's text in `payload`"
        }
    }
}
