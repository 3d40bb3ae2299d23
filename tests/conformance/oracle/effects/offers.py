"""Makes and withdraws the offers of a tenant's blocks (section 13, "Offers")."""

from typing import NamedTuple

from .access import ALL_TENANTS, is_tenant
from .encoding import key_of
from .protection import family_of
from .rules import REQUESTED, SUSPEND, Rule, is_entry
from .slots import BUDGETS_SPACE, DAY_MS, new_budget
from .subjects import contains, network

OFFERS_SPACE = 42
HOURLY_MAX, KEY_HOURLY_MAX, MATCHING_MAX = 2_000, 1_500, 64


class Offer(NamedTuple):
    """A rule with its key, and the receivers at the time when it was made."""

    key: tuple
    rule: Rule
    receivers: list

    @property
    def expires_ms(self) -> int:
        """The time at which the offer expires."""
        return self.rule.made_ms + 2 * DAY_MS


def offer_key(tenant: str, name) -> bytes:
    """Returns the key in the state of an offer."""
    return key_of(OFFERS_SPACE, tenant, "\0".join(name).encode())


def follow(state, key, now: int) -> None:
    """Makes or withdraws the offer for a new or renewed rule."""
    rule, name, tenant = state.rules.active[key], key[:2], key[3]
    if (key[2], rule.action) == (REQUESTED, "allow"):
        state.reached["offers withdrawn by an allow"] += withdraw(state, tenant, name, now)
    receivers = state.policies.receivers(tenant)
    if not (
        rule.is_shareable and rule.action == "deny" and network(name) and is_tenant(tenant) and receivers
    ):
        return
    of_tenant = key_of(BUDGETS_SPACE, tenant, f"/\0{family_of(name)}\0".encode())
    limits = {
        of_tenant: HOURLY_MAX,
        of_tenant + (rule.by if key[2] == REQUESTED else rule.cause.payer): KEY_HOURLY_MAX,
    }
    if any(state.budgets.get(budget, new_budget()).total(now) >= most for budget, most in limits.items()):
        return
    for budget in limits:
        state.budgets.setdefault(budget, new_budget()).add(now, now)
    if not _is_blocked(state.rules, tenant, name, now):
        state.reached["overridden offers"] += 1
        return

    withdraw(state, tenant, name, now)
    state.offers[offer_key(tenant, name)] = Offer(key, rule, receivers)
    queue(state, receivers, name, now)
    state.reached["offers"] += 1


def withdraw(state, tenant: str, name, now: int) -> bool:
    """Withdraws an offer, and returns whether there was one."""
    offer = state.offers.pop(offer_key(tenant, name), None)
    if offer is not None:
        queue(state, offer.receivers, name, now)
    return offer is not None


def queue(state, receivers: list, name, now: int) -> None:
    """Lets a later block settle these receivers."""
    state.queued |= {(now + 1, (receiver, *name)) for receiver in receivers}


def _is_blocked(rules, tenant: str, name, now: int) -> bool:
    """Returns whether the winning rule blocks (section 7)."""
    stored = [key for key in rules.active if key[3] in (ALL_TENANTS, tenant)]
    if sum(key[4] == SUSPEND or contains(key[:2], name) for key in stored) > MATCHING_MAX:
        return False
    binding = [key for key in stored if rules.active[key].expires_ms > now]
    counting = [key for key in binding if contains(key[:2], name)]
    # With an allow list, as with a kill switch, only an operator's rule can block.
    if any(key[4] == SUSPEND for key in binding) or any(
        is_entry(key) and key[4] == "allow" for key in counting
    ):
        counting = [key for key in counting if key[2] == REQUESTED]
    _, blocks = max(((rules.active[key].priority, key[4] != "allow") for key in counting), default=(0, False))
    return blocks
