"""Roles and principals (`docs/spec/governance.md`, section 11). Each action returns its refusal, or None."""

from dataclasses import dataclass, replace
from graphlib import CycleError, TopologicalSorter

from .access import ADMINISTRATOR, FIRST_ROLES, ROLES_MAX


@dataclass(frozen=True)
class Role:
    """A role. The defaults describe a missing row."""

    revision: int = 0
    permissions: int = 0
    inherits: tuple = ()


@dataclass(frozen=True)
class Grant:
    """One role of a principal. The executor reads only `role` and `tenant`."""

    role: str
    tenant: str
    clearance: int
    layer: int | None
    device: str | None
    expires_ms: int | None
    types: tuple = ()


@dataclass(frozen=True)
class Principal:
    """A principal. The defaults describe a missing row."""

    revision: int = 0
    grants: tuple = ()
    api_keys: tuple = ()
    issued_after_ms: int = 0
    suspended: bool = False


class Rights:
    """The roles and principals by name, and the number of their changes."""

    def __init__(self, principals=()):
        """Takes the (name, grants, API keys) of each principal of the genesis."""
        self.roles = {name: Role(1, permissions) for name, permissions in FIRST_ROLES.items()}
        self.principals = {name: Principal(1, grants, api_keys) for name, grants, api_keys in principals}
        self.revision = 0
        # The tenants that any grant has ever named.
        self.tenants = {grant.tenant for _, grants, _ in principals for grant in grants}

    def role(self, name: str) -> Role:
        """Returns a role's row, which may be missing."""
        return self.roles.get(name, Role())

    def principal(self, name: str) -> Principal:
        """Returns a principal's row, which may be missing."""
        return self.principals.get(name, Principal())

    def set_rights(self, roles: dict, principals: dict):
        """Creates or replaces all given rows, or none. Each row carries the revision that it replaces."""
        after = self.roles | {name: replace(role, revision=role.revision + 1) for name, role in roles.items()}
        if refusal := next(self._refusals(roles, principals, after), None):
            return refusal
        self.roles = after
        for name, new in principals.items():
            revoked_ms = self.principal(name).issued_after_ms
            self.principals[name] = replace(new, revision=new.revision + 1, issued_after_ms=revoked_ms)
            self.tenants |= {grant.tenant for grant in new.grants}
        self.revision += 1
        return None

    def _refusals(self, roles: dict, principals: dict, after: dict):
        for name, role in sorted(roles.items()):
            if name == ADMINISTRATOR:
                yield "governance.role_fixed"
            if role.revision != self.role(name).revision:
                yield "governance.stale_revision"
        if len(after) > ROLES_MAX:
            yield "governance.role_limit"
        if any(parent not in after for role in roles.values() for parent in role.inherits):
            yield "governance.role_unknown"
        try:
            TopologicalSorter({name: role.inherits for name, role in after.items()}).prepare()
        except CycleError:
            yield "governance.role_cycle"
        for name, principal in sorted(principals.items()):
            if principal.revision != self.principal(name).revision:
                yield "governance.stale_revision"
            if any(grant.role not in after for grant in principal.grants):
                yield "governance.role_unknown"

    def revoke_principal(self, name: str, now: int) -> None:
        """Revokes the credentials of a principal. The grants and API keys stay."""
        old = self.principal(name)
        has_keys = name.startswith("key:")
        revoked_ms = old.issued_after_ms if has_keys and old.suspended else now
        changed = {"issued_after_ms": revoked_ms, "suspended": old.suspended or has_keys}
        self.principals[name] = replace(old, revision=old.revision + 1, **changed)
        self.revision += 1
