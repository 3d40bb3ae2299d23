"""Section 13: offers and shared rules. The tenants `acme` and `bolt` share with `cask`."""

from unittest.mock import patch

from effects.exact import exact_rows
from effects.policies import DISABLED, Policy
from effects.requests import SWITCH
from effects.rules import HELD_BY_POLICY

from .fixture import DAY, HOUR, IP, T0, Fixture, assert_equal, key, kid, policy_file, urn
from .lists import entry
from .requested import lift, request_rule


def sharing(count: int, action="block", **fields):
    """Returns a fixture in which each finding makes a rule, and `cask` acts on `count` offers."""
    fixture = Fixture(keys=[key("b2", tenant="cask")])
    for tenant in ("acme", "bolt"):
        fixture.with_policy("event.title == ''", tenant=tenant, share_with=["cask"])
    clause = {"partners": ["acme", "bolt"], "count": count, "for": "4h"} | (
        {"within": "1h"} if count > 1 else {}
    )
    return fixture.with_policy("true", action, clause, tenant="cask", **fields)


def partners_at(fixture, later: int):
    """Ends the block, begins another, and returns the partners of the shared rule, or None."""
    fixture.state.end_block(fixture.now)
    exact_rows(fixture.state)
    rule = fixture.at(later).state.rules.active.get((*IP, "shared", "cask", "deny"))
    return rule and rule.cause.partners


def two_offers_make_a_rule_only_within_the_window():
    for later, partners in ((HOUR, ("acme", "bolt")), (HOUR + 1, None)):
        fixture = sharing(2)
        fixture.submit("a1")
        assert_equal(partners_at(fixture, later), None)
        request_rule(fixture, "bob")
        assert_equal(partners_at(fixture, later + 1), partners)
        assert_equal(partners_at(fixture, later + 4 * HOUR), None)
        assert_equal(fixture.at(3 * DAY).state.expiries(), [])


def each_withdrawal_ends_the_shared_rule_after_the_source_rule_has_expired():
    for withdraw in (
        lambda fixture: lift(fixture, "ops", 1),
        lambda fixture: request_rule(fixture, "ops", "Allow"),
        lambda fixture: fixture.submit("ana", type="Verdict.Refute.v1", resource=urn(1)),
        lambda fixture: fixture.state.revoke(kid("a1"), stolen=True),
        lambda fixture: fixture.state.set_policy(Policy(policy_file(tenant="acme"), DISABLED), 1),
        lambda fixture: fixture.state.set_policy(Policy(policy_file(tenant="acme"), "enabled"), 1),
    ):
        fixture = sharing(1)
        fixture.submit("a1")
        assert_equal((partners_at(fixture, 2 * HOUR), fixture.automatic()), (("acme",), None))
        withdraw(fixture)
        assert_equal(partners_at(fixture, 2 * HOUR + 1), None)


def restricted_or_overridden_rule_makes_no_offer():
    for prepare in (
        lambda fixture: fixture.submit("a2", title="secret", tlp=3),
        lambda fixture: fixture.submit("a2", clearance=1),
        lambda fixture: entry(fixture, "AllowList", ("cidr", "203.0.113.0/24")),
        lambda fixture: request_rule(fixture, "ops", "Allow", priority=101),
        lambda fixture: request_rule(fixture, "ops", "Suspend", SWITCH),
    ):
        fixture = sharing(1)
        prepare(fixture)
        fixture.submit("a1")
        assert_equal((bool(fixture.automatic()), fixture.state.offers), (True, {}))


def remaining_offer_makes_the_rule_again_without_a_budget():
    fixture = sharing(1, max_blocks=1)
    fixture.submit("a1")
    fixture.at(1).submit("b1")
    assert_equal(partners_at(fixture, 2), ("bolt",))
    lift(fixture, "bob", 1)
    assert_equal(partners_at(fixture, 3), ("acme",))


def offers_from_before_the_lift_of_the_receiver_do_not_count():
    fixture = sharing(2)
    fixture.submit("a1")
    fixture.submit("b1")
    assert_equal(lift(fixture.at(1), "b2", 1, tenant="cask"), "event.applied")
    request_rule(fixture.at(2), "bob")
    assert_equal(partners_at(fixture, 3), None)


def later_offer_leaves_a_pending_rule_unchanged():
    fixture = sharing(1, "propose")
    fixture.submit("a1")
    fixture.at(1).submit("b1")
    [pending] = fixture.at(2).state.rules.pending.values()
    assert_equal((pending.held, pending.rule.made_ms), (HELD_BY_POLICY, T0 + 1))


def partner_has_limited_offers_and_a_quarter_of_the_room():
    fixture = sharing(1)
    fixture.state.parameters["rules_max"] = 8
    with patch("effects.offers.HOURLY_MAX", 3):
        for number in range(5):
            fixture.submit("a1", ("ip", f"198.51.100.{number}"))
    assert_equal(
        (len(fixture.state.offers), fixture.at(1).state.rules.shared("cask", False)), (3, (2, {"acme": 2}))
    )


def overridden_rules_use_up_the_offers_of_their_key_only():
    fixture = sharing(1)
    entry(fixture, "AllowList")
    with patch("effects.offers.KEY_HOURLY_MAX", 1):
        for name, about in (("a1", IP), ("a1", ("ip", "198.51.100.1")), ("a2", ("ip", "198.51.100.2"))):
            fixture.submit(name, about)
    assert_equal([offer.key[1] for offer in fixture.state.offers.values()], ["198.51.100.2"])


def rule_with_enough_partners_left_keeps_its_times():
    fixture = sharing(1)
    fixture.submit("a1")
    fixture.submit("b1")
    assert_equal(partners_at(fixture, 1), ("acme", "bolt"))
    lift(fixture, "bob", 1)
    assert_equal(partners_at(fixture, 2), ("acme",))
    assert_equal(fixture.state.rules.active[(*IP, "shared", "cask", "deny")].made_ms, T0 + 1)


def restricted_64_keeps_the_deny_of_its_address_private():
    fixture = sharing(1)
    fixture.submit("a1", ("cidr", "2001:db8::/64"), tlp=3)
    for address in ("2001:db8::1", "2001:db8:1::1"):
        request_rule(fixture, "ops", about=("ip", address))
    assert_equal([offer.key[1] for offer in fixture.state.offers.values()], ["2001:db8:1::1"])
