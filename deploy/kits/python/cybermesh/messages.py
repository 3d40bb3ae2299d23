"""The protobuf messages of `proto/cybermesh/**.proto`, with strict decoding and text validation."""

from .limits import NAME_BYTES_MAX, VALUE_BYTES_MAX
from .protobuf import (
    BOOL,
    BYTES,
    ENUM,
    MESSAGE,
    STRING,
    UINT32,
    UINT64,
    Field,
    Message,
    DecodeError,
    decode,
)
from .refusal import Refusal, ensure

SIGNATURE = Message(
    "Signature",
    Field(1, "kid", BYTES),
    Field(2, "alg", ENUM),
    Field(3, "sig", BYTES),
)

TRACE = Message(
    "Trace",
    Field(1, "correlation_id", STRING),
    Field(2, "user", STRING),
    Field(3, "tenant_user", STRING),
    Field(4, "device", STRING),
    Field(5, "traceparent", STRING),
)

ENCRYPTION = Message(
    "Encryption",
    Field(1, "scheme", UINT32),
    Field(2, "recipient", BYTES),
    Field(3, "encapsulation", BYTES),
    Field(4, "reader", STRING),
    Field(5, "person", STRING),
)

CUSTODY_HOP = Message(
    "CustodyHop",
    Field(1, "kid", BYTES),
    Field(2, "at_ms", UINT64),
    Field(3, "note", STRING),
    Field(4, "signatures", MESSAGE, SIGNATURE, repeated=True),
)

LABEL = Message("Label", Field(1, "name", STRING), Field(2, "value", STRING))

EVENT = Message(
    "Event",
    Field(1, "type", STRING),
    Field(2, "schema_version", UINT32),
    Field(3, "network", STRING),
    Field(4, "tenant", STRING),
    Field(5, "producer", BYTES),
    Field(6, "stream", UINT32),
    Field(7, "seq", UINT64),
    Field(8, "created_at_ms", UINT64),
    Field(9, "entity_kind", STRING),
    Field(10, "entity_value", STRING),
    Field(11, "resource", STRING),
    Field(12, "severity_id", UINT32),
    Field(13, "confidence_bp", UINT32),
    Field(14, "trace", MESSAGE, TRACE),
    Field(15, "layer", UINT32),
    Field(16, "device_id", STRING),
    Field(17, "clearance", UINT32),
    Field(18, "tlp", ENUM),
    Field(19, "content_type", STRING),
    Field(20, "payload", BYTES),
    Field(21, "content_sha256", BYTES),
    Field(22, "encryption", MESSAGE, ENCRYPTION),
    Field(23, "custody", MESSAGE, CUSTODY_HOP, repeated=True),
    Field(24, "labels", MESSAGE, LABEL, repeated=True),
    Field(25, "title", STRING),
)

BUNDLE = Message(
    "Bundle",
    Field(1, "events", BYTES, repeated=True),
    Field(2, "signatures", MESSAGE, SIGNATURE, repeated=True),
    Field(3, "nonces", BYTES),
)

SIGNED_EVENT = Message(
    "SignedEvent",
    Field(1, "event", BYTES),
    Field(2, "signatures", MESSAGE, SIGNATURE, repeated=True),
    Field(3, "nonce", BYTES),
    Field(4, "index", UINT32),
    Field(5, "others", UINT32),
    Field(6, "path", BYTES),
)

ATTRIBUTE = Message("Attribute", Field(1, "name", STRING), Field(2, "value", STRING))

ENROLMENT = Message(
    "Enrolment",
    Field(1, "key_list", BYTES),
    Field(2, "attributes", MESSAGE, ATTRIBUTE, repeated=True),
    Field(3, "signatures", MESSAGE, SIGNATURE, repeated=True),
)

ENFORCEMENT_FAILURE = Message(
    "EnforcementFailure",
    Field(1, "output", STRING),
    Field(2, "kind", STRING),
    Field(3, "value", STRING),
    Field(4, "reason", STRING),
)

ENFORCEMENT = Message(
    "Enforcement",
    Field(1, "chain", BYTES),
    Field(2, "height", UINT64),
    Field(3, "changed_height", UINT64),
    Field(4, "outputs", STRING, repeated=True),
    Field(5, "kinds", STRING, repeated=True),
    Field(6, "failed", UINT32),
    Field(7, "failures", MESSAGE, ENFORCEMENT_FAILURE, repeated=True),
    Field(8, "paused_until_ms", UINT64),
    Field(9, "exceptions", UINT32),
)

AGENT_LOGIN = Message(
    "AgentLogin",
    Field(1, "path", STRING),
    Field(2, "node", STRING),
    Field(3, "at_ms", UINT64),
    Field(4, "signatures", MESSAGE, SIGNATURE, repeated=True),
)

REGISTER_KEY = Message(
    "RegisterKey",
    Field(1, "role", ENUM),
    Field(2, "key_list", BYTES),
    Field(3, "tenant", STRING),
    Field(4, "subject", STRING),
    Field(5, "types", STRING, repeated=True),
    Field(6, "ed25519_only", BOOL),
    Field(7, "standing_bp", UINT32),
    Field(9, "all_tenants", BOOL),
    Field(10, "groups", STRING, repeated=True),
)

AMEND_KEY = Message(
    "AmendKey",
    Field(1, "kid", BYTES),
    Field(2, "types", STRING, repeated=True),
    Field(3, "ed25519_only", BOOL),
    Field(4, "standing_bp", UINT32),
    Field(6, "all_tenants", BOOL),
    Field(7, "groups", STRING, repeated=True),
)

CHANGE_ADMINISTRATORS = Message(
    "ChangeAdministrators",
    Field(1, "threshold", UINT32),
    Field(2, "key_lists", BYTES, repeated=True),
)

PARAMETER = Message("Parameter", Field(1, "name", STRING), Field(2, "value", UINT64))

CHANGE_PARAMETERS = Message("ChangeParameters", Field(1, "parameters", MESSAGE, PARAMETER, repeated=True))

RENEW_KEY = Message(
    "RenewKey",
    Field(1, "kid", BYTES),
    Field(2, "key_list", BYTES),
    Field(3, "overlap_heights", UINT64),
)

REVOKE_KEY = Message("RevokeKey", Field(1, "kid", BYTES), Field(2, "stolen", BOOL))

CHANGE_VALIDATORS = Message(
    "ChangeValidators",
    Field(1, "remove", STRING, repeated=True),
    Field(2, "add", BYTES, repeated=True),
)

SET_ROLE = Message(
    "SetRole",
    Field(1, "name", STRING),
    Field(2, "revision", UINT64),
    Field(3, "permissions", UINT32),
    Field(4, "inherits", STRING, repeated=True),
)

GRANT = Message(
    "Grant",
    Field(1, "role", STRING),
    Field(2, "tenant", STRING),
    Field(3, "clearance", UINT32),
    Field(4, "layer", UINT32, optional=True),
    Field(5, "device", STRING),
    Field(6, "expires_at_ms", UINT64),
)

SET_PRINCIPAL = Message(
    "SetPrincipal",
    Field(1, "name", STRING),
    Field(2, "revision", UINT64),
    Field(3, "grants", MESSAGE, GRANT, repeated=True),
    Field(4, "api_keys", BYTES, repeated=True),
    Field(5, "suspended", BOOL),
)

SET_RIGHTS = Message(
    "SetRights",
    Field(1, "roles", MESSAGE, SET_ROLE, repeated=True),
    Field(2, "principals", MESSAGE, SET_PRINCIPAL, repeated=True),
)

REVOKE_PRINCIPAL = Message("RevokePrincipal", Field(1, "name", STRING))

ISSUE_TICKET = Message(
    "IssueTicket",
    Field(1, "key_list", BYTES),
    Field(2, "scope", STRING),
    Field(3, "count", UINT32),
    Field(4, "expires_at_ms", UINT64),
    Field(5, "peers", BOOL),
)

WITHDRAW_TICKET = Message("WithdrawTicket", Field(1, "kid", BYTES), Field(2, "with_agents", BOOL))

REMOVE_AGENT = Message("RemoveAgent", Field(1, "path", STRING), Field(2, "kid", BYTES))

SET_POLICY = Message("SetPolicy", Field(1, "policy", BYTES), Field(2, "revision", UINT64), Field(3, "mode", ENUM))

READER_PERIOD = Message("ReaderPeriod", Field(1, "from_ms", UINT64), Field(2, "until_ms", UINT64), Field(3, "key", BYTES))

SET_READER = Message(
    "SetReader",
    Field(1, "tenant", STRING),
    Field(2, "name", STRING),
    Field(3, "revision", UINT64),
    Field(4, "periods", MESSAGE, READER_PERIOD, repeated=True),
)

UPGRADE = Message("Upgrade", Field(1, "version", UINT32), Field(2, "force", BOOL))

GOVERNANCE_TRANSACTION = Message(
    "GovernanceTransaction",
    Field(1, "chain", BYTES),
    Field(2, "valid_until_height", UINT64),
    Field(3, "nonce", BYTES),
    Field(4, "reason", STRING),
    Field(10, "register_key", MESSAGE, REGISTER_KEY, choice="action"),
    Field(11, "renew_key", MESSAGE, RENEW_KEY, choice="action"),
    Field(12, "revoke_key", MESSAGE, REVOKE_KEY, choice="action"),
    Field(13, "change_validators", MESSAGE, CHANGE_VALIDATORS, choice="action"),
    Field(14, "amend_key", MESSAGE, AMEND_KEY, choice="action"),
    Field(15, "change_administrators", MESSAGE, CHANGE_ADMINISTRATORS, choice="action"),
    Field(16, "change_parameters", MESSAGE, CHANGE_PARAMETERS, choice="action"),
    Field(17, "set_rights", MESSAGE, SET_RIGHTS, choice="action"),
    Field(18, "revoke_principal", MESSAGE, REVOKE_PRINCIPAL, choice="action"),
    Field(19, "issue_ticket", MESSAGE, ISSUE_TICKET, choice="action"),
    Field(20, "withdraw_ticket", MESSAGE, WITHDRAW_TICKET, choice="action"),
    Field(21, "remove_agent", MESSAGE, REMOVE_AGENT, choice="action"),
    Field(22, "set_policy", MESSAGE, SET_POLICY, choice="action"),
    Field(23, "set_reader", MESSAGE, SET_READER, choice="action"),
    Field(24, "upgrade", MESSAGE, UPGRADE, choice="action"),
)

SIGNED_GOVERNANCE = Message(
    "SignedGovernance",
    Field(1, "transaction", BYTES),
    Field(2, "signatures", MESSAGE, SIGNATURE, repeated=True),
)

REJECTION_PROOF = Message(
    "RejectionProof",
    Field(1, "leaf", BYTES),
    Field(2, "tx_path", BYTES, repeated=True),
    Field(3, "decision", BYTES),
    Field(4, "history_size", UINT64),
    Field(5, "history_path", BYTES, repeated=True),
)

GAP_PROOF = Message(
    "GapProof",
    Field(1, "leaf", BYTES),
    Field(2, "index", UINT64),
    Field(3, "height", UINT64),
    Field(4, "path", BYTES, repeated=True),
)

MIGRATION = Message(
    "Migration",
    Field(1, "schema_version", UINT32),
    Field(2, "labels", MESSAGE, LABEL, repeated=True),
    Field(3, "payload", BYTES),
)

REDRIVE = Message(
    "Redrive",
    Field(1, "chain", BYTES),
    Field(2, "operator", BYTES),
    Field(3, "origin", BYTES),
    Field(4, "attempt", UINT32),
    Field(5, "migration", MESSAGE, MIGRATION),
    Field(10, "rejection", MESSAGE, REJECTION_PROOF, choice="proof"),
    Field(11, "gap", MESSAGE, GAP_PROOF, choice="proof"),
)

SIGNED_REDRIVE = Message(
    "SignedRedrive",
    Field(1, "redrive", BYTES),
    Field(2, "signatures", MESSAGE, SIGNATURE, repeated=True),
)

LEAF = Message(
    "Leaf",
    Field(1, "topic", STRING),
    Field(2, "partition", UINT32),
    Field(3, "seq", UINT64),
    Field(4, "key", BYTES),
    Field(5, "value", BYTES),
    Field(6, "event", BYTES),
)

CONTROL_RECORD = Message(
    "ControlRecord",
    Field(1, "leaf", MESSAGE, LEAF),
    Field(2, "height", UINT64),
    Field(3, "index", UINT64),
    Field(4, "path", BYTES, repeated=True),
)

SUBJECT = Message("Subject", Field(1, "kind", STRING), Field(2, "value", STRING))

RULE_CAUSE = Message(
    "RuleCause",
    Field(1, "policy", STRING),
    Field(2, "revision", UINT64),
    Field(3, "clause", STRING),
    Field(4, "count", UINT32),
    Field(5, "offence", UINT32),
    Field(6, "distinct", BOOL),
    Field(7, "span_ms", UINT64),
    Field(8, "score_bp", UINT32),
    Field(9, "producers", UINT32),
    Field(10, "migrated", BOOL),
    Field(11, "keys", BYTES, repeated=True),
    Field(12, "partners", STRING, repeated=True),
)

RULE_RECORD = Message(
    "RuleRecord",
    Field(1, "subject", MESSAGE, SUBJECT),
    Field(2, "action", ENUM),
    Field(3, "scope", STRING),
    Field(4, "origin", ENUM),
    Field(5, "lifted", BOOL),
    Field(6, "priority", UINT32),
    Field(7, "made_at_ms", UINT64),
    Field(8, "expires_at_ms", UINT64),
    Field(9, "reason", STRING),
    Field(10, "rests_on", BYTES, repeated=True),
    Field(11, "row_key", BYTES),
    Field(12, "row_value", BYTES),
    Field(13, "nonce", BYTES),
    Field(14, "cause", MESSAGE, RULE_CAUSE),
    Field(15, "ending", ENUM),
    Field(16, "list", STRING),
)

AGENT_RECORD = Message(
    "AgentRecord",
    Field(1, "agent", STRING),
    Field(2, "from_", ENUM),
    Field(3, "to", ENUM),
    Field(4, "at_ms", UINT64),
    Field(5, "row_key", BYTES),
    Field(6, "row_value", BYTES),
    Field(7, "nonce", BYTES),
    Field(8, "is_source", BOOL),
)


def decode_strict(kind: Message, data: bytes, bytes_max: int, too_large: str, malformed: str):
    """Decodes a canonical message. The size check comes first, so oversized input is never parsed."""
    ensure(len(data) <= bytes_max, too_large, f"{len(data)} bytes, a {kind.name} has at most {bytes_max}")
    try:
        return decode(kind, data)
    except DecodeError as error:
        raise Refusal(malformed, f"invalid or non-canonical {kind.name}: {error}") from None


def name_is_valid(text: str) -> bool:
    """Returns whether a name has 1 to 64 printable ASCII characters. ASCII rules out Unicode look-alikes."""
    return 1 <= len(text) <= NAME_BYTES_MAX and _is_printable(text)


def value_is_valid(text: str) -> bool:
    """Returns whether a subject value is printable ASCII, so that no Unicode look-alike can evade a rule."""
    return 1 <= len(text) <= VALUE_BYTES_MAX and _is_printable(text)


def text_is_clean(text: str, bytes_min: int, bytes_max: int) -> bool:
    """Returns whether text is safe to log: bounded in UTF-8 bytes, without invisible or reordering characters."""
    fits = bytes_min <= len(text.encode("utf-8")) <= bytes_max
    return fits and not any(_hides(ord(one)) for one in text)


def _is_printable(text: str) -> bool:
    return all(" " <= one <= "~" for one in text)


# The ranges of control, format and separator characters. The list is fixed because all verifiers must agree,
# regardless of their Unicode version.
HIDING = (
    (0x0000, 0x001F),
    (0x007F, 0x009F),
    (0x00AD, 0x00AD),
    (0x0600, 0x0605),
    (0x061C, 0x061C),
    (0x06DD, 0x06DD),
    (0x070F, 0x070F),
    (0x0890, 0x0891),
    (0x08E2, 0x08E2),
    (0x180E, 0x180E),
    (0x200B, 0x200F),
    (0x2028, 0x202E),
    (0x2060, 0x206F),
    (0xFDD0, 0xFDEF),
    (0xFEFF, 0xFEFF),
    (0xFFF9, 0xFFFB),
    (0x110BD, 0x110BD),
    (0x110CD, 0x110CD),
    (0x13430, 0x1343F),
    (0x1BCA0, 0x1BCA3),
    (0x1D173, 0x1D17A),
    (0xE0001, 0xE0001),
    (0xE0020, 0xE007F),
    (0xE0100, 0xE01EF),
)


def _hides(code: int) -> bool:
    # The last two code points of every plane are noncharacters.
    return code & 0xFFFE == 0xFFFE or any(first <= code <= last for first, last in HIDING)
