"""Sections 5, 7 and 12: the entries of lists, and wildcards."""

from hashlib import sha256

from effects.rules import HELD_APPROVAL, HELD_LIFT, HELD_TOO_WIDE, row_key
from effects.subjects import normalize

from .fixture import HOUR, IP, T0, Fixture, assert_equal, kid
from .requested import lift, request_rule

APPLIED = "event.applied"
WIDE = ("cidr", "198.18.0.0/15")


def entry(fixture, verb="DenyList", about=IP, **changed) -> str:
    """Sets an entry of the list `feed`."""
    return request_rule(fixture, "ops", verb, about, **{"list": "feed", "reason": ""} | changed)


def approve(fixture, name: str, action: int) -> str:
    """Approves the only pending rule."""
    [(key, pending)] = fixture.state.rules.pending.items()
    wanted = sha256(pending.row(key)).digest()
    return request_rule(fixture, name, "Approve", key[:2], ttl_ms=0, action=action, pending=wanted)


def renewal_keeps_the_height_and_the_later_expiry():
    fixture = Fixture()
    entry(fixture)
    entry(fixture.at(5), ttl_ms=1)
    [(key, rule)] = fixture.state.rules.active.items()
    assert_equal((rule.height, rule.expires_ms, rule.priority), (0, T0 + HOUR, 100))
    assert_equal(row_key(key), b"\x0bacme\0ip\x00203.0.113.9\0\x03\x01feed")


def only_its_own_list_removes_an_entry():
    fixture = Fixture()
    entry(fixture)
    assert_equal([lift(fixture, "ops", 1), entry(fixture, list="other", ttl_ms=0)], ["rule.unknown"] * 2)
    assert_equal((entry(fixture, ttl_ms=0), fixture.state.rules.active), (APPLIED, {}))


def invalid_or_spared_entry_is_rejected():
    fixture = Fixture().with_policy(tenant="acme", never_block=[IP[1]])
    for changed in (
        {"scope": "*"},
        {"list": ""},
        {"list": "x" * 33},
        {"priority": 1},
        {"reason": "x"},
        {"action": 1},
    ):
        assert_equal(entry(fixture, **changed), "rule.request")
    assert_equal(request_rule(fixture, "ops", list="feed"), "rule.request")
    assert_equal(entry(fixture, about=("user", "eve")), "rule.subject")
    assert_equal(
        [entry(fixture, scope="acme/edge"), entry(fixture, "AllowList")], ["rule.protected", APPLIED]
    )


def each_kind_of_list_has_its_own_room_and_32_names():
    small = Fixture(rules_max=5)
    for fixture, verb, room in ((small, "DenyList", 5), (small, "AllowList", 2), (Fixture(), "DenyList", 32)):
        found = [entry(fixture, verb, list=str(number)) for number in range(room + 1)]
        assert_equal(found, [APPLIED] * room + ["rule.full"])
    assert_equal(request_rule(small, "ops"), APPLIED)


def wide_allow_needs_four_eyes_to_begin_and_end_but_not_to_last():
    fixture = Fixture(approvals=2)
    entry(fixture, "AllowList", WIDE)
    assert_equal((fixture.pending(), approve(fixture, "ana", 2)), ({WIDE[1]: HELD_APPROVAL}, APPLIED))
    assert_equal((entry(fixture, "AllowList", WIDE), fixture.pending()), (APPLIED, {}))
    entry(fixture, "AllowList", WIDE, ttl_ms=0)
    assert_equal((fixture.pending(), approve(fixture, "ana", 2)), ({WIDE[1]: HELD_LIFT}, APPLIED))
    assert_equal(fixture.state.rules.all_keys(), [])


def review_ends_the_entries_of_a_stolen_key():
    fixture = Fixture()
    entry(fixture, "AllowList")
    fixture.state.revoke(kid("ops"), stolen=True)
    fixture.state.end_block(fixture.now)
    assert_equal(fixture.state.rules.active, {})


def wildcard_needs_two_labels_and_spares_protected_names():
    assert_equal(normalize("host", "*.A.example."), ("host", "*.a.example"))
    assert_equal({normalize("host", name) for name in ("*.example", "*.*.a.example", "*a.b.example")}, {None})
    fixture = Fixture(protected=[("host", "x.a.example"), ("host", "*.b.example")]).with_policy("true")
    found = [entry(fixture, about=("host", name)) for name in ("*.a.example", "x.b.example", "b.example")]
    assert_equal(found, ["rule.protected", "rule.protected", APPLIED])
    fixture.submit("a1", ("host", "*.c.example"))
    assert_equal(fixture.pending(), {"*.c.example": HELD_TOO_WIDE})
