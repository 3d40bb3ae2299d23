"""Parses a trace: a genesis line, then one line for each block with its items, outcomes, changed rows and root.

A missing, mistyped or unknown value raises `TraceError`.
"""

import json

from .access import ALL_TENANTS
from .errors import TraceError
from .fleet import Ticket
from .keys import Key
from .parameters import check, check_all
from .policies import MODES, Policy
from .rights import Grant, Principal, Role
from .state import Event

# The limit covers a block of 16 MiB with its changed rows.
LINE_MAX = 256 * 1024 * 1024
TABLES = ("streams", "roles", "principals", "audit")
RIGHTS_ACTIONS = ("set_rights", "revoke_principal")
FLEET_ACTIONS = ("issue_ticket", "withdraw_ticket", "remove_agent")


def lines(file):
    """Yields each line as (kind, content). Only the first line is a genesis."""
    number = 0
    while line := file.readline(LINE_MAX):
        number += 1
        try:
            plain = json.loads(line)
        except (ValueError, RecursionError) as error:
            raise TraceError(f"line {number}: {error}") from None
        wanted = "genesis" if number == 1 else "block"
        if not isinstance(plain, dict) or plain.keys() != {wanted}:
            raise TraceError(f"line {number}: no {wanted}")
        yield wanted, take(plain, wanted, dict)


def take(plain, name: str, kind):
    """A field of exactly this type."""
    if not isinstance(plain, dict) or type(plain.get(name)) is not kind:
        raise TraceError(f"{name} must be of type {kind.__name__}")
    return plain[name]


def take_optional(plain, name: str, kind):
    """A field that is null, or of exactly this type."""
    return None if name in plain and plain[name] is None else take(plain, name, kind)


def take_bytes(plain, name: str, length=None) -> bytes:
    """A field of hex digits."""
    try:
        found = bytes.fromhex(take(plain, name, str))
    except ValueError:
        raise TraceError(f"{name} is not valid hex") from None
    if length is not None and len(found) != length:
        raise TraceError(f"{name} must have {length} bytes")
    return found


def take_list(plain, name: str, kind) -> list:
    """A field that is a list of values of one type."""
    found = take(plain, name, list)
    if any(type(one) is not kind for one in found):
        raise TraceError(f"{name} must be a list of {kind.__name__}")
    return found


def read_genesis(plain):
    """Returns the parameters, protected subjects, keys, principals, chain id, policy files and versions of a genesis."""
    parameters = take(plain, "parameters", dict)
    check_all(parameters)
    protected = [
        (take(one, "kind", str), take(one, "value", str)) for one in take_list(plain, "protected", dict)
    ]
    keys = [read_key(one) for one in take_list(plain, "keys", dict)]
    principals = [
        (take(one, "name", str), *_grants_and_keys(one)) for one in take_list(plain, "principals", dict)
    ]
    validators = [
        take_bytes({"validators": one}, "validators", 32) for one in take(plain, "validators", list)
    ]
    chain, policies = take_bytes(plain, "chain", 32), take_list(plain, "policies", str)
    return (
        parameters,
        protected,
        keys,
        principals,
        chain,
        policies,
        (take(plain, "protocol", int), validators),
    )


def _grants_and_keys(plain):
    grants = tuple(map(_grant, take_list(plain, "grants", dict)))
    return grants, tuple(
        take_bytes({"api_keys": one}, "api_keys", 32) for one in take(plain, "api_keys", list)
    )


def _grant(plain) -> Grant:
    return Grant(
        role=take(plain, "role", str),
        tenant=take(plain, "tenant", str),
        clearance=take(plain, "clearance", int),
        layer=take_optional(plain, "layer", int),
        device=take_optional(plain, "device", str),
        expires_ms=take_optional(plain, "expires_ms", int),
        types=tuple(take_list(plain, "types", str)),
    )


def read_key(plain) -> Key:
    """A key as it is registered."""
    key = Key(
        kid=take_bytes(plain, "kid", 32),
        tenant=take(plain, "tenant", str),
        types=take_list(plain, "types", str),
        algorithms=take_list(plain, "algorithms", int),
        demand=take(plain, "demand", str),
        standing_bp=take(plain, "standing_bp", int),
        all_tenants=take(plain, "all_tenants", bool),
        owner=take(plain, "owner", str),
        groups=take_list(plain, "groups", str),
    )
    _check_key(key)
    return key


def _check_key(key: Key) -> None:
    if key.tenant == ALL_TENANTS:
        raise TraceError("a key of the tenant `*`")
    if key.demand not in ("whole", "ed25519") or not 0 <= key.standing_bp <= 10_000:
        raise TraceError(f"invalid demand {key.demand} or standing {key.standing_bp}")


def read_event(plain) -> Event:
    """An event of a block."""
    kinds = {"id": 32, "producer": 32, "payload": None}
    values = {name: take_bytes(plain, name, length) for name, length in kinds.items()}
    values["algorithms"] = take_list(plain, "algorithms", int)
    for name, kind in Event.__annotations__.items():
        if name not in values:
            values[name] = take(plain, name, kind)
    event = Event(**values)
    if not (event.severity_id in range(7) or event.severity_id == 99) or event.seq < 1:
        raise TraceError(f"invalid severity {event.severity_id} or seq {event.seq}")
    return event


def change_rights(rights, plain, now: int):
    """Applies one of `RIGHTS_ACTIONS`, and returns its refusal, or None."""
    if take(plain, "action", str) == "revoke_principal":
        return rights.revoke_principal(take(plain, "name", str), now)
    roles = {take(one, "name", str): _role(one) for one in take_list(plain, "roles", dict)}
    principals = {take(one, "name", str): _principal(one) for one in take_list(plain, "principals", dict)}
    return rights.set_rights(roles, principals)


def change_fleet(fleet, plain):
    """Applies one of `FLEET_ACTIONS`, and returns its refusal, or None."""
    action, kid = take(plain, "action", str), take_bytes(plain, "kid", 32)
    if action == "remove_agent":
        return fleet.remove_agent(take(plain, "path", str), kid)
    if action == "withdraw_ticket":
        return fleet.withdraw_ticket(kid, take(plain, "with_agents", bool))
    kinds = {"scope": str, "count": int, "expires_at_ms": int, "peers": bool}
    ticket = Ticket(*(take(plain, name, kind) for name, kind in kinds.items()))
    ticket.groups = take_list(plain, "groups", str)
    return fleet.issue_ticket(kid, take_list(plain, "algorithms", int), ticket)


def change_policy(state, plain):
    """Applies `set_policy`, and returns its refusal, or None."""
    mode = take(plain, "mode", str)
    if mode not in MODES:
        raise TraceError(f"unknown mode {mode}")
    return state.set_policy(Policy(take(plain, "file", str), mode), take(plain, "revision", int))


def change_reader(state, plain):
    """Applies `set_reader`, and returns its refusal, or None."""
    kinds = {"tenant": str, "name": str, "revision": int, "periods": int}
    return state.readers.set(*(take(plain, name, kind) for name, kind in kinds.items()), state.tenants())


def report(versions, plain, now: int) -> str:
    """Applies a log report, and returns its outcome."""
    author, seq, oldest, newest = (take(plain, name, int) for name in ("author", "seq", "min", "max"))
    return versions.report(author, seq, (oldest, newest), now)


def _role(plain) -> Role:
    inherits = tuple(take_list(plain, "inherits", str))
    return Role(take(plain, "revision", int), take(plain, "permissions", int), inherits)


def _principal(plain) -> Principal:
    suspended = take(plain, "suspended", bool)
    return Principal(take(plain, "revision", int), *_grants_and_keys(plain), suspended=suspended)


def govern(state, plain) -> None:
    """Applies a governance action as it is given."""
    action = take(plain, "action", str)
    if action == "register_key":
        key = read_key(plain)
        state.keys[key.kid] = key
    elif action == "change_parameters":
        changed = take(plain, "parameters", dict)
        check(changed)
        state.parameters |= changed
    elif action in ("revoke_key", "amend_key"):
        kid = take_bytes(plain, "kid", 32)
        if kid not in state.keys:
            raise TraceError(f"{action} of a key that is not registered")
        if action == "amend_key":
            _amend(state.keys[kid], plain)
            state.conduct[kid].refuted.counts.clear()
        else:
            state.revoke(kid, take(plain, "stolen", bool))
    else:
        raise TraceError(f"unknown governance action {action}")


def _amend(key: Key, plain) -> None:
    key.types, key.demand = take_list(plain, "types", str), take(plain, "demand", str)
    key.standing_bp = take(plain, "standing_bp", int)
    key.all_tenants, key.groups = take(plain, "all_tenants", bool), take_list(plain, "groups", str)
    _check_key(key)


def read_writes(plain) -> list:
    """Returns the exact keys and values that a height writes. None deletes a row."""
    return [
        (
            take_bytes(write, "key"),
            None if take_optional(write, "value", str) is None else take_bytes(write, "value"),
        )
        for write in take_list(plain, "writes", dict)
    ]


def table(after, name: str) -> list:
    """The rows of one table that a block says it changed."""
    return take_list(after, name, dict) if name in after else []


def row_key(name: str, row):
    """Returns the key of a row."""
    if name in ("roles", "principals"):
        return take(row, "name", str)
    return take_bytes(row, "kid", 32), take(row, "stream", int)
