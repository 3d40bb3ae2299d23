"""The names, scopes, first roles and first principals of access control."""

import re

from .limits import (
    API_KEYS_MAX,
    EVENT_TEXT_MAX,
    GRANTS_MAX,
    NAME_BYTES_MAX,
    NUMBER_MAX,
    SCOPE_BYTES_MAX,
    SEGMENTS_MAX,
    VALUE_BYTES_MAX,
)
from .messages import name_is_valid, value_is_valid
from .refusal import ensure
from .schema import HASH, U32, U64, ListOf, Maybe, Record, Text, ascending

ALL_TENANTS = "*"
ADMINISTRATOR = "administrator"
# A role stores the sum of its permissions.
CHAIN, EVENTS, RULES, SUBMIT, NODE, AUDIT, RECORDS = 1, 2, 4, 8, 16, 32, 64
ALL_PERMISSIONS = CHAIN + EVENTS + RULES + SUBMIT + NODE + AUDIT + RECORDS
FIRST_ROLES = {
    ADMINISTRATOR: ALL_PERMISSIONS,
    "agent": CHAIN + RULES + SUBMIT,
    "analyst": CHAIN + EVENTS + RULES + SUBMIT,
    "auditor": CHAIN + EVENTS + RULES + NODE + AUDIT + RECORDS,
    "bridge": CHAIN + SUBMIT + RECORDS,
    "operator": CHAIN + EVENTS + RULES + SUBMIT + NODE,
    "producer": CHAIN + SUBMIT,
    "viewer": CHAIN + EVENTS + RULES,
}

SHORT_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")
PRINCIPAL = re.compile(rf"(spiffe://|cert:|(user|group):{SHORT_NAME.pattern}/).+|key:{SHORT_NAME.pattern}")


def is_short_name(text: str) -> bool:
    """Returns whether a text can name a role, an issuer or an API key."""
    return SHORT_NAME.fullmatch(text) is not None


def is_tenant(text: str) -> bool:
    """Returns whether a text can name a tenant."""
    return name_is_valid(text) and text != ALL_TENANTS and "/" not in text


def is_path(text: str) -> bool:
    """Returns whether a text is a scope other than `*`: a tenant, and perhaps further segments."""
    tenant, *segments = text.split("/")
    is_short = len(text) <= SCOPE_BYTES_MAX and len(segments) < SEGMENTS_MAX
    return is_short and is_tenant(tenant) and all(map(is_short_name, segments))


def is_agent_path(text: str) -> bool:
    """Returns whether a text can be the path of an agent, which lies below a tenant."""
    return is_path(text) and "/" in text


def tenant_of(scope: str) -> str:
    """Returns the first segment of a scope: a tenant, or `*`."""
    return scope.partition("/")[0]


def is_principal(name: str) -> bool:
    """Returns whether the state can store a principal of this name."""
    return value_is_valid(name) and PRINCIPAL.fullmatch(name) is not None


def api_keys_are_valid(principal: str, api_keys) -> bool:
    """Returns whether the hashes ascend, and belong to a principal that an API key can name."""
    return ascending(api_keys) and (not api_keys or principal.startswith("key:"))


class Grant(Record):
    """One role of a first principal, with the limits within which it applies."""

    FIELDS = {
        "role": Text(NAME_BYTES_MAX),
        "tenant": Text(NAME_BYTES_MAX),
        "clearance": U32,
        "layer": Maybe(U32),
        "device": Maybe(Text(EVENT_TEXT_MAX)),
        "expires_ms": Maybe(U64),
    }

    def check(self) -> None:
        code = "genesis.principals"
        ensure(self.role in FIRST_ROLES, code, "a grant of an unknown role")
        ensure(self.tenant == ALL_TENANTS or is_tenant(self.tenant), code, "a grant for an invalid tenant")
        ensure(self.device != "", code, "a grant for an empty device")
        if self.expires_ms is not None:
            ensure(1 <= self.expires_ms <= NUMBER_MAX, code, "a grant with an invalid expiry")


class FirstPrincipal(Record):
    """A principal of the genesis, with the SHA-256 of each API key."""

    FIELDS = {
        "name": Text(VALUE_BYTES_MAX),
        "grants": ListOf(Grant, GRANTS_MAX),
        "api_keys": ListOf(HASH, API_KEYS_MAX),
    }

    def check(self) -> None:
        ensure(is_principal(self.name), "genesis.principals", "an invalid name of a principal")
        for grant in self.grants:
            grant.check()
        ensure(api_keys_are_valid(self.name, self.api_keys), "genesis.principals", "invalid API keys")
