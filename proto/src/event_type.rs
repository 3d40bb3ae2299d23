//! The grammar of event types, `Entity.Action.vN`, and of the patterns that a key may sign.

use crate::limits::EVENT_TEXT_MAX;

/// The event type and the name of each verdict.
pub const VERDICTS: [(&str, &str); 3] = [
    ("Verdict.Confirm.v1", "confirmed"),
    ("Verdict.Refute.v1", "refuted"),
    ("Verdict.FalsePositive.v1", "false_positive"),
];

/// The resource of a verdict is this prefix and the id of its finding.
pub const FINDING_URN: &str = "urn:cybermesh:event:";

/// Returns whether a text is an event type: two words of letters and digits that begin with a
/// capital, and a version from 1 to 99,999.
#[must_use]
pub fn is_event_type(text: &str) -> bool {
    let mut parts = text.split('.');
    match [parts.next(), parts.next(), parts.next(), parts.next()] {
        [Some(entity), Some(action), Some(version), None] => {
            text.len() <= EVENT_TEXT_MAX
                && is_word(entity)
                && is_word(action)
                && is_version(version)
        }
        _ => false,
    }
}

/// Returns whether a text is `*`, `Entity.*` or a whole event type.
#[must_use]
pub fn is_type_pattern(text: &str) -> bool {
    match text.strip_suffix(".*") {
        Some(entity) => text.len() <= EVENT_TEXT_MAX && is_word(entity),
        None => text == "*" || is_event_type(text),
    }
}

/// The prefixes of privileged event types: verdicts of analysts, and rule requests of operators.
pub const RESERVED: [&str; 2] = ["Verdict.", "Rule."];

/// The type by which an operator lifts a rule.
pub const RULE_LIFT: &str = "Rule.Lift.v1";
/// The types by which an operator takes rules back: the lift of a rule, and the kill switch.
pub const REMEDIES: [&str; 2] = [RULE_LIFT, "Rule.Suspend.v1"];

/// The type of the event by which a ticket enrols an agent.
pub const AGENT_ENROL: &str = "Agent.Enrol.v1";
/// The type of an agent's acknowledgement.
pub const AGENT_ENFORCED: &str = "Agent.Enforced.v1";
/// The type of the report by which a source of a gateway shows that it lives. Every producer key
/// may sign it.
pub const SOURCE_REPORT: &str = "Source.Report.v1";

/// The type of the event that records the erasure of a person. Its subject is the person's
/// pseudonym.
pub const PERSON_ERASE: &str = "Person.Erase.v1";

/// The type by which a detector proposes a block. It adds to no score, and only a clause that
/// proposes counts it.
pub const PROPOSAL: &str = "Policy.Proposed.v1";

/// Returns whether events of this type are only recorded and published, and change no score and no
/// subject.
#[must_use]
pub fn is_evidence(event_type: &str) -> bool {
    event_type.starts_with("Evidence.") || event_type == PERSON_ERASE
}

/// Returns whether a type has a reserved prefix.
#[must_use]
pub fn is_reserved(event_type: &str) -> bool {
    RESERVED.iter().any(|word| event_type.starts_with(word))
}

/// Returns whether the clauses of policies never see events of this type, so that they cannot lock
/// out operators or agents.
#[must_use]
pub fn is_exempt(event_type: &str) -> bool {
    is_reserved(event_type) || is_unnumbered(event_type)
}

/// Returns whether events of this type use no sequence number. Such an event is alone in its
/// bundle, and has no record and no entry in a search.
#[must_use]
pub fn is_unnumbered(event_type: &str) -> bool {
    [AGENT_ENROL, AGENT_ENFORCED, SOURCE_REPORT].contains(&event_type)
}

/// Returns whether a key with these patterns may sign events of this type. The caller checks the
/// key's role.
#[must_use]
pub fn may_sign<'a>(patterns: impl IntoIterator<Item = &'a str>, event_type: &str) -> bool {
    event_type == SOURCE_REPORT || is_covered(patterns, event_type)
}

/// Returns whether any of these patterns covers this type.
#[must_use]
pub fn is_covered<'a>(patterns: impl IntoIterator<Item = &'a str>, event_type: &str) -> bool {
    patterns
        .into_iter()
        .any(|pattern| match pattern.strip_suffix('*') {
            // The pattern `*` does not cover reserved types. A key must be granted those types
            // explicitly.
            Some("") => !is_reserved(event_type),
            Some(prefix) => event_type.starts_with(prefix),
            None => pattern == event_type,
        })
}

fn is_word(word: &str) -> bool {
    word.starts_with(|first: char| first.is_ascii_uppercase())
        && word.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

fn is_version(word: &str) -> bool {
    let number = word.strip_prefix('v').unwrap_or_default();
    (1..=5).contains(&number.len())
        && !number.starts_with('0')
        && number.bytes().all(|byte| byte.is_ascii_digit())
}
