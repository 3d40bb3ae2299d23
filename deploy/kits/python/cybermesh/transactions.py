"""Decodes and verifies governance transactions, redrives and outbound records.

Malformed input is refused as `governance.*`, `redrive.*` or `record.*`. A wrong chain gives `chain.other`, a bad
signature gives `authn.deny.*`, and a record outside the decision's outbox gives `proof.*`.
"""

from copy import copy

from . import hashes, trees
from .access import (
    ALL_PERMISSIONS,
    ALL_TENANTS,
    api_keys_are_valid,
    is_agent_path,
    is_path,
    is_principal,
    is_short_name,
    is_tenant,
)
from .consensus import Decision, Validator
from .events import SignedEvent, decode_event, event_id
from .event_rules import UNNUMBERED, is_type_pattern
from .keys import KeyList
from .limits import (
    ADMINISTRATORS_MAX,
    API_KEYS_MAX,
    DECISION_BYTES_MAX,
    GOVERNANCE_BYTES_MAX,
    GRANTS_MAX,
    GROUPS_MAX,
    INHERITS_MAX,
    ITEM_BYTES_MAX,
    KEY_TYPES_MAX,
    KIB,
    MIGRATED_BYTES_MAX,
    NAME_BYTES_MAX,
    NUMBER_MAX,
    PARAMETERS_MAX,
    PERIODS_MAX,
    POLICY_BYTES_MAX,
    PROOF_STEPS_MAX,
    READER_KEY_BYTES,
    RIGHTS_CHANGES_MAX,
    SIGNATURES_MAX,
    STANDING_MAX,
    TICKET_AGENTS_MAX,
    VALUE_BYTES_MAX,
)
from .messages import (
    CONTROL_RECORD,
    EVENT,
    GOVERNANCE_TRANSACTION,
    LEAF,
    MIGRATION,
    REDRIVE,
    SIGNED_GOVERNANCE,
    SIGNED_REDRIVE,
    decode_strict,
    name_is_valid,
    text_is_clean,
    value_is_valid,
)
from .payload import TxLeaf
from .protobuf import encode
from .refusal import Refusal, ensure
from .schema import ascending, decode_canonical
from .signatures import check_all_keys, check_by_keys, halves

RECORD_BYTES_MAX = 256 * KIB
VALUE_MAX = 128 * KIB
KEY_MAX = 512
ROLE_PRODUCER = 1
ROLES = (ROLE_PRODUCER, 2, 3)
POLICY_MODES = (1, 2, 3, 4)


class SignedGovernance:
    """A decoded governance transaction whose signatures have not been verified yet."""

    def __init__(self, data: bytes):
        codes = (GOVERNANCE_BYTES_MAX, "governance.too_large", "governance.malformed")
        wrapper = decode_strict(SIGNED_GOVERNANCE, data, *codes)
        self.bytes = wrapper.transaction
        self.transaction = decode_strict(GOVERNANCE_TRANSACTION, self.bytes, *codes)
        check_rules("governance.field", _governance_rules(self.transaction))
        self.halves = halves(wrapper.signatures, 2 * ADMINISTRATORS_MAX)

    def id(self) -> bytes:
        """Returns the transaction id, which does not cover the signatures."""
        return hashes.tagged(hashes.GOVERNANCE_ID, self.bytes)

    def verify(self, chain: bytes, threshold: int, administrators) -> None:
        """Verifies that all signers are administrators of this chain and reach the threshold.

        One administrator can revoke a principal, a ticket or an agent, whatever the threshold is.
        """
        ensure(self.transaction.chain == chain, "chain.other", "a transaction for another chain")
        signers = sorted({half.kid for half in self.halves})
        revocations = self.transaction.revoke_principal, self.transaction.withdraw_ticket, self.transaction.remove_agent
        needed = 1 if any(revocations) else threshold
        ensure(len(signers) >= needed, "governance.quorum", f"{len(signers)} administrators, not {needed}")
        known = {key_list.kid(): key_list for key_list in administrators}
        message = hashes.pae(hashes.GOVERNANCE, self.bytes)
        for kid in signers:
            ensure(kid in known, "authn.deny.unknown_key", f"{kid.hex()} is not an administrator")
            check_all_keys(known[kid], [half for half in self.halves if half.kid == kid], message)


class SignedRedrive:
    """A decoded redrive whose signatures and proof have not been verified yet.

    `event` is the event as it takes effect. If `redrive.migration` is set, then `redrive.operator` has signed its schema
    version, labels and payload, and the producer has not.
    """

    def __init__(self, data: bytes):
        codes = (ITEM_BYTES_MAX, "redrive.too_large", "redrive.malformed")
        wrapper = decode_strict(SIGNED_REDRIVE, data, *codes)
        self.bytes, self.signatures = wrapper.redrive, wrapper.signatures
        self.redrive = decode_strict(REDRIVE, self.bytes, *codes)
        check_rules("redrive.field", _redrive_rules(self.redrive))
        self.event = SignedEvent.decode(self.redrive.origin).event
        if self.redrive.migration is not None:
            _migrate(self.event, self.redrive.migration, len(self.redrive.origin))
        halves(self.signatures, SIGNATURES_MAX)

    def id(self) -> bytes:
        """Returns the redrive's id, which does not cover the signatures."""
        return hashes.tagged(hashes.REDRIVE_ID, self.bytes)

    def verify(self, chain: bytes, operator: KeyList) -> None:
        """Verifies that the operator signed the redrive for this chain."""
        ensure(self.redrive.chain == chain, "chain.other", "a redrive for another chain")
        named = self.redrive.operator == operator.kid()
        ensure(named, "authn.deny.other_key", "the redrive names another operator")
        check_by_keys(operator, self.signatures, hashes.pae(hashes.REDRIVE, self.bytes))


def record_from_bytes(data: bytes):
    """Decodes and validates a control record."""
    record = decode_strict(CONTROL_RECORD, data, RECORD_BYTES_MAX, "record.too_large", "record.malformed")
    check_rules("record.field", _record_rules(record))
    return record


def check_record(record, decision: Decision) -> None:
    """Verifies that a record is in a decision's outbox. The caller must verify the decision."""
    ensure(record.height == decision.height, "record.height", f"a record of height {record.height}")
    check_in_outbox(record, decision.outbox)


def check_in_outbox(record, outbox) -> None:
    """Verifies a record's inclusion proof against an outbox root."""
    ensure(all(len(step) == 32 for step in record.path), "record.field", "path")
    covered = copy(record.leaf)
    if covered.event:
        covered.event = event_id(trees.as_code("record.field", decode_event, covered.event))
    leaf = trees.leaf_hash(encode(LEAF, covered))
    trees.verify_inclusion(leaf, record.index, outbox.count, record.path, outbox.root)


def check_rules(code: str, rules) -> None:
    """Refuses with `code` at the first field that is not valid."""
    for name, valid in rules:
        ensure(valid, code, name)


def _governance_rules(transaction):
    yield "chain", len(transaction.chain) == 32
    yield "valid_until_height", transaction.valid_until_height <= NUMBER_MAX
    yield "nonce", len(transaction.nonce) == 16
    yield "reason", text_is_clean(transaction.reason, 1, VALUE_BYTES_MAX)
    if transaction.register_key is not None:
        key = transaction.register_key
        yield "role", key.role in ROLES
        yield "key_list", decodes(KeyList, key.key_list)
        yield "tenant", is_tenant(key.tenant)
        yield "subject", name_is_valid(key.subject)
        has_types = key.role != ROLE_PRODUCER or bool(key.types)
        yield "types", has_types and _types_are_valid(key.types)
        yield "groups", _groups_are_valid(key.groups)
        yield "standing_bp", key.standing_bp <= STANDING_MAX
    elif transaction.renew_key is not None:
        yield "kid", len(transaction.renew_key.kid) == 32
        yield "overlap_heights", transaction.renew_key.overlap_heights <= NUMBER_MAX
        yield "key_list", decodes(KeyList, transaction.renew_key.key_list)
    elif transaction.revoke_key is not None:
        yield "kid", len(transaction.revoke_key.kid) == 32
    elif transaction.change_validators is not None:
        add, remove = transaction.change_validators.add, transaction.change_validators.remove
        yield "add and remove", bool(add or remove) and len(add) <= 16 and len(remove) <= 128
        yield "remove", all(map(name_is_valid, remove))
        yield "add", all(decodes(Validator, one) for one in add)
    elif transaction.amend_key is not None:
        key = transaction.amend_key
        yield "kid", len(key.kid) == 32
        yield "types", _types_are_valid(key.types)
        yield "groups", _groups_are_valid(key.groups)
        yield "standing_bp", key.standing_bp <= STANDING_MAX
    elif transaction.change_administrators is not None:
        change = transaction.change_administrators
        yield "key_lists", 1 <= len(change.key_lists) <= ADMINISTRATORS_MAX
        yield "key_lists", all(decodes(KeyList, one) for one in change.key_lists)
        yield "key_lists", ascending([decode_canonical(KeyList, one).kid() for one in change.key_lists])
        yield "threshold", 1 <= change.threshold <= len(change.key_lists)
    elif transaction.change_parameters is not None:
        parameters = transaction.change_parameters.parameters
        names = [one.name for one in parameters]
        yield "parameters", 1 <= len(names) <= PARAMETERS_MAX and ascending(names)
        yield "name", all(map(name_is_valid, names))
        yield "value", all(one.value <= NUMBER_MAX for one in parameters)
    elif transaction.set_rights is not None:
        yield from _rights_rules(transaction.set_rights.roles, transaction.set_rights.principals)
    elif transaction.revoke_principal is not None:
        yield "name", is_principal(transaction.revoke_principal.name)
    elif transaction.issue_ticket is not None:
        ticket = transaction.issue_ticket
        yield "key_list", decodes(KeyList, ticket.key_list)
        yield "scope", is_path(ticket.scope)
        yield "count", 1 <= ticket.count <= TICKET_AGENTS_MAX
        yield "expires_at_ms", ticket.expires_at_ms <= NUMBER_MAX
    elif transaction.withdraw_ticket is not None:
        yield "kid", len(transaction.withdraw_ticket.kid) == 32
    elif transaction.remove_agent is not None:
        yield "path", is_agent_path(transaction.remove_agent.path)
        yield "kid", len(transaction.remove_agent.kid) == 32
    elif transaction.set_policy is not None:
        yield "policy", 1 <= len(transaction.set_policy.policy) <= POLICY_BYTES_MAX
        yield "revision", transaction.set_policy.revision <= NUMBER_MAX
        yield "mode", transaction.set_policy.mode in POLICY_MODES
    elif transaction.set_reader is not None:
        yield from _reader_rules(transaction.set_reader)
    elif transaction.upgrade is not None:
        yield "version", transaction.upgrade.version > 0
    else:
        yield "action", False


def _reader_rules(reader):
    yield "tenant", is_tenant(reader.tenant)
    yield "name", is_short_name(reader.name)
    yield "revision", reader.revision <= NUMBER_MAX
    yield "periods", len({period.key for period in reader.periods}) == len(reader.periods) <= PERIODS_MAX
    end = 0
    for period in reader.periods:
        yield "periods", end <= period.from_ms < period.until_ms <= NUMBER_MAX and len(period.key) == READER_KEY_BYTES
        end = period.until_ms


def _rights_rules(roles, principals):
    yield "roles and principals", 1 <= len(roles) + len(principals) <= RIGHTS_CHANGES_MAX
    yield "roles", ascending([role.name for role in roles])
    yield "principals", ascending([principal.name for principal in principals])
    for role in roles:
        yield "name", is_short_name(role.name)
        yield "revision", role.revision <= NUMBER_MAX
        yield "permissions", role.permissions <= ALL_PERMISSIONS
        yield "inherits", len(role.inherits) <= INHERITS_MAX and ascending(role.inherits)
        yield "inherits", all(map(is_short_name, role.inherits))
    for principal in principals:
        yield "name", is_principal(principal.name)
        yield "revision", principal.revision <= NUMBER_MAX
        yield "grants", len(principal.grants) <= GRANTS_MAX
        for grant in principal.grants:
            yield "role", is_short_name(grant.role)
            yield "tenant", grant.tenant == ALL_TENANTS or is_tenant(grant.tenant)
            yield "device", not grant.device or value_is_valid(grant.device)
            yield "expires_at_ms", grant.expires_at_ms <= NUMBER_MAX
        yield "api_keys", len(principal.api_keys) <= API_KEYS_MAX
        yield "api_keys", all(len(one) == 32 for one in principal.api_keys)
        yield "api_keys", api_keys_are_valid(principal.name, principal.api_keys)


def _types_are_valid(types) -> bool:
    return len(types) <= KEY_TYPES_MAX and ascending(types) and all(map(is_type_pattern, types))


def _groups_are_valid(groups) -> bool:
    return len(groups) <= GROUPS_MAX and ascending(groups) and all(map(is_short_name, groups))


def _redrive_rules(redrive):
    yield "chain", len(redrive.chain) == 32
    yield "operator", len(redrive.operator) == 32
    yield "origin", _accepts(SignedEvent.decode, redrive.origin)
    if redrive.rejection is not None:
        yield "history_size", redrive.rejection.history_size <= NUMBER_MAX
        yield "decision", decodes(Decision, redrive.rejection.decision)
        yield "leaf", decodes(TxLeaf, redrive.rejection.leaf)
        yield "path", _is_path(redrive.rejection.tx_path) and _is_path(redrive.rejection.history_path)
    elif redrive.gap is not None:
        yield "index or height", max(redrive.gap.index, redrive.gap.height) <= NUMBER_MAX
        yield "leaf", len(redrive.gap.leaf) <= DECISION_BYTES_MAX
        yield "path", _is_path(redrive.gap.path)
    else:
        yield "proof", False


def _migrate(event, migration, origin_bytes: int) -> None:
    check_rules("redrive.migration", _migration_rules(event, migration, origin_bytes))
    event.schema_version, event.labels, event.payload = migration.schema_version, migration.labels, migration.payload
    event.content_sha256 = hashes.sha256(event.payload)
    ensure(_accepts(decode_event, encode(EVENT, event)), "redrive.migration", "the migrated event is invalid")


def _migration_rules(event, migration, origin_bytes: int):
    yield "type", event.type not in (*UNNUMBERED, "Person.Erase.v1")
    yield "type", not event.type.startswith(("Rule.", "Verdict.", "Evidence."))
    yield "encryption", event.encryption is None
    yield "custody", not event.custody
    yield "schema_version", migration.schema_version > event.schema_version
    yield "size", origin_bytes + len(encode(MIGRATION, migration)) <= MIGRATED_BYTES_MAX


def _record_rules(record):
    yield "leaf", record.leaf is not None
    yield "topic", text_is_clean(record.leaf.topic, 1, NAME_BYTES_MAX)
    yield "seq", 1 <= record.leaf.seq <= NUMBER_MAX
    yield "height or index", max(record.height, record.index) <= NUMBER_MAX
    yield "key", len(record.leaf.key) <= KEY_MAX
    yield "value", len(record.leaf.value) <= VALUE_MAX
    yield "path", len(record.path) <= PROOF_STEPS_MAX


def _is_path(path) -> bool:
    return len(path) <= PROOF_STEPS_MAX and all(len(step) == 32 for step in path)


def decodes(kind, data: bytes) -> bool:
    """Returns whether the bytes are a canonical message of this kind."""
    return _accepts(lambda one: decode_canonical(kind, one), data)


def _accepts(reader, data: bytes) -> bool:
    try:
        reader(data)
    except Refusal:
        return False
    return True
