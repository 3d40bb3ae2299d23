"""Roles and principals (`docs/spec/governance.md`, section 11)."""

from effects.rights import Grant, Principal, Rights, Role

from .fixture import T0, assert_equal

STALE = "governance.stale_revision"
API_KEYS = (bytes([1]) * 32,)


def grants(*roles) -> tuple:
    """Returns a grant of each role, which expired long ago."""
    return tuple(Grant(role, "acme", 0, None, None, 1) for role in roles)


def the_genesis_has_the_revision_1():
    rights = Rights([("key:ci", grants("viewer"), API_KEYS)])
    assert_equal(rights.principal("key:ci"), Principal(1, grants("viewer"), API_KEYS, 0))
    assert_equal((rights.role("viewer"), rights.revision), (Role(1, 7), 0))


def a_role_is_replaced_only_at_its_revision():
    rights = Rights()
    found = [rights.set_rights({"hunter": Role(revision, 3)}, {}) for revision in (1, 0, 0, 2)]
    assert_equal(found, [STALE, None, STALE, STALE])
    assert_equal(rights.set_rights({"hunter": Role(1, 0)}, {}), None)
    assert_equal((rights.role("hunter"), rights.revision), (Role(2, 0), 2))


def the_administrator_is_fixed_at_any_revision():
    rights = Rights()
    for revision in (0, 1):
        assert_equal(rights.set_rights({"administrator": Role(revision, 127)}, {}), "governance.role_fixed")
    assert_equal(rights.revision, 0)


def the_revision_is_checked_before_the_roles():
    rights, wanted = Rights(), grants("viewer", "hunter")
    assert_equal(rights.set_rights({}, {"cert:a": Principal(1, wanted, ())}), STALE)
    assert_equal(rights.set_rights({}, {"cert:a": Principal(0, wanted, ())}), "governance.role_unknown")
    assert_equal((rights.principals, rights.revision), ({}, 0))
    rights.set_rights({"hunter": Role(0, 0)}, {})
    assert_equal(rights.set_rights({}, {"cert:a": Principal(0, wanted, ())}), None)
    assert_equal(rights.principal("cert:a"), Principal(1, wanted, (), 0))


def a_revocation_keeps_the_grants_and_outlasts_later_changes():
    rights = Rights([("key:ci", grants("viewer"), API_KEYS)])
    rights.revoke_principal("key:ci", T0)
    assert_equal(rights.principal("key:ci"), Principal(2, grants("viewer"), API_KEYS, T0, suspended=True))
    assert_equal(rights.set_rights({}, {"key:ci": Principal(1, (), API_KEYS)}), STALE)
    assert_equal(rights.set_rights({}, {"key:ci": Principal(2, (), API_KEYS)}), None)
    assert_equal((rights.principal("key:ci"), rights.revision), (Principal(3, (), API_KEYS, T0), 2))


def a_revocation_creates_the_row_and_always_counts():
    rights = Rights()
    for count in (1, 2):
        rights.revoke_principal("user:sso/ann", T0)
        assert_equal(
            (rights.principal("user:sso/ann"), rights.revision), (Principal(count, (), (), T0), count)
        )


def inheritance_has_no_cycle_and_the_roles_have_a_limit():
    rights = Rights()
    assert_equal(rights.set_rights({"a": Role(0, 0, ("b",))}, {}), "governance.role_unknown")
    assert_equal(rights.set_rights({"a": Role(0, 0, ("b",)), "b": Role(0, 0, ("viewer",))}, {}), None)
    assert_equal(rights.set_rights({"viewer": Role(1, 0, ("a",))}, {}), "governance.role_cycle")
    assert_equal(
        rights.set_rights({f"r{number}": Role() for number in range(247)}, {}), "governance.role_limit"
    )
    assert_equal(rights.set_rights({f"r{number}": Role() for number in range(246)}, {}), None)
