"""Scopes and the first roles."""

from cybermesh.event_rules import is_short_name
from cybermesh.limits import SCOPE_BYTES_MAX
from cybermesh.messages import name_is_valid

SEGMENTS_MAX, ROLES_MAX = 8, 256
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
