"""Charges events to their quotas (section 11, "Quotas")."""

NS_PER_MS = 1_000_000
FREE_AT_MAX = (1 << 63) - 1
HOUR_MS = 3_600_000
HOST_RATE = 1_048_576, 60_000
REMEDIES = ("Rule.Lift.v1", "Rule.Suspend.v1")


def default_account(tenant: str, kid: bytes) -> tuple:
    """Returns a key's account for the default quota."""
    return tenant, ("", ""), 0, kid, False


def charge(state, event, facts, size: int, is_command: bool, now: int) -> None:
    """Charges an event to the first matching quota for its producer, to the first for its tenant, and to the default."""
    if event.type in REMEDIES:
        return
    needs_default, is_host = True, state.keys[event.producer].host is not None
    policies = [] if is_host else state.policies.enabled(event.tenant)
    quotas = [(one, *entry) for one in policies for entry in enumerate(one.quotas)]
    for per, kid in (("producer", event.producer), ("tenant", None)):
        matching = (entry for entry in quotas if entry[2].per == per and facts.value(entry[2].condition))
        policy, position, quota = next(matching, (None, None, None))
        if quota is None or (quota.events is None and quota.bytes is None):
            continue
        account = event.tenant, policy.id, position, event.producer if is_command else kid, is_command
        events, meter = state.usage.get(account, (None, None))
        state.usage[account] = _charged(events, quota.events, 1, now), _charged(meter, quota.bytes, size, now)
        if per == "producer" and quota.bytes is not None:
            needs_default = False

    if needs_default:
        account = default_account(event.tenant, event.producer)
        _, meter = state.usage.get(account, (None, None))
        rate = HOST_RATE if is_host else (state.parameters["key_bytes_per_hour"], HOUR_MS)
        state.usage[account] = None, _charged(meter, rate, size, now)


def _charged(meter, rate, amount: int, now: int):
    """Returns the meter (rate, free_at in ns, period, the amounts of two periods) after a charge, or None without a limit."""
    if rate is None:
        return None
    limit, period_ms = rate
    _, free_at, last, amounts = meter if meter is not None and meter[0] == rate else (rate, 0, 0, (0, 0))
    free_at = min(max(free_at, now * NS_PER_MS) + amount * period_ms * NS_PER_MS // limit, FREE_AT_MAX)
    period = now // period_ms
    by_period = {last - 1: amounts[0], last: amounts[1]}
    return rate, free_at, period, (by_period.get(period - 1, 0), by_period.get(period, 0) + amount)
