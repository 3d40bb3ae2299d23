"""Section "Agents": tickets, enrolments, acknowledgements and silence, and their comparison in a trace."""

from cybermesh.event_rules import ENFORCED, ENROL, REPORT
from cybermesh.keys import KeyList
from effects.agent_events import MEDIA_TYPE, Enforcement, Enrolment
from effects.exact import SOURCES, exact_rows
from effects.fleet import Ticket
from effects.sources import SourceReport

from .fixture import CHAIN, DAY, MINUTE, T0, Fixture, assert_equal
from .sample_trace import govern, item, sample_trace
from .traces import result_of

TICKET, PATH = bytes([77]) * 32, "acme/edge/a"
QUIET = 10 * MINUTE


def key_list(number: int) -> KeyList:
    """Returns the keys of an agent."""
    return KeyList.of([(1, bytes([number]) * 32), (3, bytes([number]) * 1952)])


def fields(event_type: str, signer: bytes, path: str, payload: bytes) -> dict:
    """Returns the fields of an agent's event."""
    fixed = {"entity_kind": "agent", "seq": 1, "severity_id": 0, "content_type": MEDIA_TYPE}
    return fixed | {"type": event_type, "producer": signer, "entity_value": path, "payload": payload}


def enrolment(path: str, number: int) -> dict:
    """Returns the fields of an enrolment."""
    signatures = [{"kid": key_list(number).kid(), "alg": algorithm} for algorithm in (1, 3)]
    payload = Enrolment(key_list=key_list(number).encoded(), signatures=signatures)
    return fields(ENROL, TICKET, path, payload.SerializeToString())


def enrol(fixture, path=PATH, number=1) -> str:
    """Enrols an agent with the ticket."""
    return fixture.submit("a1", **enrolment(path, number))


def acknowledge(fixture, path=PATH, age_ms=0, **changed) -> str:
    """Sends an acknowledgement of the first agent."""
    payload = Enforcement(**{"chain": CHAIN} | changed).SerializeToString()
    return fixture.submit(
        "a1", created_at_ms=fixture.now - age_ms, **fields(ENFORCED, key_list(1).kid(), path, payload)
    )


def enrolled(count=2):
    """Returns a fixture with a ticket for `acme/edge`, and one agent."""
    fixture = Fixture().at(0)
    assert_equal(
        fixture.state.fleet.issue_ticket(TICKET, [1, 3], Ticket("acme/edge", count, T0 + DAY, False)), None
    )
    assert_equal(enrol(fixture), "agent.applied")
    return fixture


def transitions(fixture, times) -> list:
    """Makes a block at each of these times, and returns the time and the result of each transition."""
    found = []
    for later in times:
        fixture.at(later).state.end_block(fixture.now)
        found += [(later, to) for _, _, to in fixture.state.fleet.silence.transitions]
    return found


def each_refused_enrolment_has_its_code():
    fixture = enrolled()
    refused = [
        enrol(fixture, path, 2) for path in ("acme/edge", "acme/edge-2/a", PATH, PATH + "/x", "acme/edge/")
    ]
    assert_equal(refused, ["ticket.scope"] * 2 + ["agent.name_taken"] * 2 + ["agent.request"])
    assert_equal([enrol(fixture), enrol(fixture, "acme/edge/ab")], ["agent.repeated", "agent.key"])
    assert_equal(enrol(fixture, "acme/edge/ab", 2), "agent.applied")
    assert_equal(enrol(fixture.at(DAY - 1), "acme/edge/c", 3), "ticket.used_up")
    assert_equal(enrol(fixture.at(DAY), "acme/edge/c", 3), "ticket.expired")
    fixture.state.fleet.withdraw_ticket(TICKET, False)
    assert_equal(enrol(fixture, "acme/edge/c", 3), "ticket.withdrawn")


def only_agents_sign_the_events_of_agents():
    fixture = enrolled()
    assert_equal(fixture.submit("a1", type=ENFORCED), "authn.deny.revoked")
    assert_equal(fixture.submit("a1", producer=TICKET), "authn.deny.revoked")
    assert_equal(fixture.submit("a1", producer=TICKET, type=ENFORCED), "authz.deny.type")


def a_removed_agent_frees_its_path_but_not_its_key():
    fixture = enrolled()
    assert_equal(fixture.state.fleet.remove_agent(PATH, key_list(2).kid()), "governance.key_unknown")
    assert_equal(fixture.state.fleet.remove_agent(PATH, key_list(1).kid()), None)
    assert_equal([acknowledge(fixture), enrol(fixture)], ["authn.deny.revoked", "agent.key"])
    assert_equal(enrol(fixture, PATH, 2), "agent.applied")
    fixture.state.fleet.withdraw_ticket(TICKET, True)
    assert_equal(fixture.state.fleet.agents, {})


def each_refused_acknowledgement_has_its_code():
    fixture = enrolled()
    assert_equal([acknowledge(fixture, chain=TICKET), acknowledge(fixture, height=1)], ["agent.request"] * 2)
    assert_equal(acknowledge(fixture, "acme/edge/b"), "agent.unknown")
    assert_equal([acknowledge(fixture, age_ms=age) for age in (300_001, -300_001)], ["agent.clock"] * 2)
    assert_equal([acknowledge(fixture), acknowledge(fixture)], ["agent.applied", "agent.repeated"])
    assert_equal(acknowledge(fixture.at(MINUTE - 1)), "agent.too_often")
    assert_equal(acknowledge(fixture.at(MINUTE)), "agent.applied")


def a_silent_agent_is_stale_after_two_periods_and_unreachable_after_six():
    fixture = enrolled()
    found = transitions(fixture, range(15_000, 7 * QUIET, 15_000))
    assert_equal(found, [(2 * QUIET, "stale"), (6 * QUIET, "unreachable")])
    assert_equal(fixture.state.due_ms(), None)
    acknowledge(fixture)
    assert_equal(fixture.state.fleet.silence.transitions, [(PATH, "unreachable", "healthy")])


def a_standstill_counts_as_30_seconds():
    found = transitions(enrolled(), range(DAY, DAY + 3 * QUIET, 15_000))
    assert_equal(found, [(DAY + 2 * QUIET - 30_000, "stale")])


def a_silent_source_stays_until_its_key_has_ended():
    fixture = Fixture().at(0)
    report = fields(REPORT, b"", "web-1/sshd", SourceReport(chain=CHAIN, read=1).SerializeToString())
    del report["producer"]
    outcomes = [
        fixture.submit("a1", **report | {"entity_kind": kind}) for kind in ("agent", "source", "source")
    ]
    assert_equal(outcomes, ["agent.request", "agent.applied", "agent.repeated"])
    assert_equal(sum(key[0] == SOURCES for key in exact_rows(fixture.state)), 1)
    found = transitions(fixture, range(0, 8 * DAY, 30_000))
    assert_equal(found, [(2 * QUIET, "stale"), (6 * QUIET, "unreachable")])
    [source] = fixture.state.fleet.silence.sources.values()
    fixture.state.keys[source.last.kid].ended = True
    assert_equal(transitions(fixture, range(8 * DAY, 15 * DAY, 30_000)), [(6 * QUIET + 14 * DAY, "absent")])
    assert_equal(fixture.state.due_ms(), None)


def agent_trace(path: str) -> list:
    """Returns a trace with one ticket and one enrolment."""
    ticket = {
        "kid": TICKET.hex(),
        "algorithms": [1, 3],
        "scope": "acme",
        "count": 1,
        "expires_at_ms": T0 + DAY,
    }
    plain = {
        name: value.hex() if isinstance(value, bytes) else value for name, value in enrolment(path, 1).items()
    }
    items = [govern("issue_ticket", peers=True, groups=[], **ticket), item(1, "a1", "agent.applied", **plain)]
    return sample_trace([(T0, items)])


def transitions_and_rows_of_agents_are_compared():
    assert_equal(result_of(agent_trace(PATH))[:5], "agree")
    for name, other in (("transitions", []), ("due_ms", T0 + 15_001)):
        lines = agent_trace(PATH)
        lines[1]["block"]["after"][name] = other
        assert_equal(result_of(lines).startswith(f"disagree: block 1, after, {name}"), True)
    # The root of the trace fits its own rows, so only the comparison of the rows can notice the other ticket.
    for name, other in (("peers", False), ("count", 2)):
        lines = agent_trace(PATH)
        lines[1]["block"]["items"][0]["governance"][name] = other
        assert_equal(result_of(lines).startswith("disagree: block 1, row 1c"), True)
