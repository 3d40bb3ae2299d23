"""Roles and principals (`docs/governance.md`, section 11). Each action returns its refusal, or None."""

from dataclasses import dataclass, replace

from cybermesh.access import ADMINISTRATOR, FIRST_ROLES


@dataclass(frozen=True)
class Role:
    """A role. The defaults describe a missing row."""

    revision: int = 0
    permissions: int = 0


@dataclass(frozen=True)
class Grant:
    """One role of a principal. The executor reads only `role`."""

    role: str
    tenant: str
    clearance: int
    layer: int | None
    device: str | None
    expires_ms: int | None


@dataclass(frozen=True)
class Principal:
    """A principal. The defaults describe a missing row."""

    revision: int = 0
    grants: tuple = ()
    api_keys: tuple = ()
    issued_after_ms: int = 0


class Rights:
    """The roles and principals by name, and the number of their changes."""

    def __init__(self, principals=()):
        """Takes the (name, grants, API keys) of each principal of the genesis."""
        self.roles = {name: Role(1, permissions) for name, permissions in FIRST_ROLES.items()}
        self.principals = {name: Principal(1, grants, api_keys) for name, grants, api_keys in principals}
        self.revision = 0

    def role(self, name: str) -> Role:
        """Returns a role's row, which may be missing."""
        return self.roles.get(name, Role())

    def principal(self, name: str) -> Principal:
        """Returns a principal's row, which may be missing."""
        return self.principals.get(name, Principal())

    def set_role(self, name: str, revision: int, permissions: int):
        """Creates or replaces a role."""
        if name == ADMINISTRATOR:
            return "governance.role_fixed"
        if revision != self.role(name).revision:
            return "governance.stale_revision"
        self.roles[name] = Role(revision + 1, permissions)
        self.revision += 1
        return None

    def set_principal(self, name: str, revision: int, grants: tuple, api_keys: tuple):
        """Creates a principal, or replaces its grants and API keys."""
        if revision != self.principal(name).revision:
            return "governance.stale_revision"
        if any(grant.role not in self.roles for grant in grants):
            return "governance.role_unknown"
        self._change_principal(name, grants=grants, api_keys=api_keys)
        return None

    def revoke_principal(self, name: str, now: int) -> None:
        """Revokes the credentials of a principal. The grants stay."""
        self._change_principal(name, api_keys=(), issued_after_ms=now)

    def _change_principal(self, name: str, **changed) -> None:
        old = self.principal(name)
        self.principals[name] = replace(old, revision=old.revision + 1, **changed)
        self.revision += 1
