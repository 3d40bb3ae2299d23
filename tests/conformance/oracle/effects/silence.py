"""The clock that stops with the chain, and the reachability of agents and sources (section "Agents")."""

REACHABILITY = ABSENT, HEALTHY, STALE, UNREACHABLE = "absent", "healthy", "stale", "unreachable"
# The quiet periods without an acknowledgement after which an agent is stale, and unreachable.
STALE_PERIODS, UNREACHABLE_PERIODS = 2, 6
TICK_MS_MAX = 30_000
DEADLINES_MAX = 1_024
WEEK_MS = 7 * 86_400_000


class Silence:
    """Measures how long each agent has been silent. The queue of deadlines is the `queued_ms` of all agents."""

    def __init__(self, agents: dict, parameters: dict, has_ended):
        self.agents, self.parameters = agents, parameters
        # Tells by its id whether a key has ended.
        self.has_ended = has_ended
        # The sources by path, and each (tenant, owner) that has ever had one.
        self.sources, self.owners = {}, set()
        # The time on the clock, and the time of the newest block in which the clock ran.
        self.now_ms, self.set_ms = 0, None
        # A lower bound of the queue. The clock stands while it is None.
        self.next_ms = None
        self.block_ms = 0
        # The (path, from, to) of each change in the current block.
        self.transitions = []

    def begin_block(self, now: int) -> None:
        """Advances the clock, before the items of a block."""
        self.block_ms, self.transitions = now, []
        if self.next_ms is not None:
            self.now_ms += min(max(now - self.set_ms, 0), self._tick_max())
            self.set_ms = now

    def end_block(self) -> None:
        """Handles the deadlines that have come up, after the items of a block."""
        if self.next_ms is None or self.next_ms > self.now_ms:
            return
        for _, path in [entry for entry in self.queue() if entry[0] <= self.now_ms][:DEADLINES_MAX]:
            if path in self.sources:
                self._expire_source(self.sources[path])
                continue
            agent = self.agents[path]
            if agent.deadline_ms <= self.now_ms:
                self.change(agent, STALE if agent.reachability == HEALTHY else UNREACHABLE)
                agent.deadline_ms = self.now_ms + (UNREACHABLE_PERIODS - STALE_PERIODS) * self._quiet_ms()
            agent.queued_ms = None if agent.reachability == UNREACHABLE else agent.deadline_ms
        self.next_ms = min((at_ms for at_ms, _ in self.queue()), default=None)

    def _expire_source(self, source) -> None:
        if source.deadline_ms <= self.now_ms:
            if source.reachability in (HEALTHY, STALE):
                self.change(source, STALE if source.reachability == HEALTHY else UNREACHABLE)
            elif source.reachability == UNREACHABLE and self.has_ended(source.last.kid):
                self.change(source, ABSENT)
            rest_ms = (UNREACHABLE_PERIODS - STALE_PERIODS) * self._quiet_ms()
            source.deadline_ms = self.now_ms + (rest_ms if source.reachability == STALE else WEEK_MS)
            if source.reachability == ABSENT:
                del self.sources[source.path]
        source.queued_ms = source.deadline_ms

    def untimely(self, last, signed_ms: int, now: int):
        """Returns the refusal for the date of an acknowledgement or a report, or None."""
        if last and signed_ms <= last.signed_ms:
            return "agent.repeated"
        if not -self.parameters["max_age_ms"] <= signed_ms - now <= self.parameters["ahead_ms"]:
            return "agent.clock"
        if last and now - last.at_ms < self.parameters["agent_ack_min_ms"]:
            return "agent.too_often"
        return None

    def hear(self, agent) -> None:
        """Notes that an agent has enrolled or acknowledged. An earlier entry in the queue stays."""
        if agent.reachability != HEALTHY:
            self.change(agent, HEALTHY)
        self._set_deadline(agent, STALE_PERIODS * self._quiet_ms())

    def retire(self, source) -> None:
        """Notes the last report of a source."""
        self.change(source, ABSENT)
        self._set_deadline(source, self.parameters["max_age_ms"] + self.parameters["ahead_ms"])

    def _set_deadline(self, agent, slack_ms: int) -> None:
        agent.deadline_ms = self.now_ms + slack_ms
        agent.queued_ms = earliest(agent.queued_ms, agent.deadline_ms)
        self.next_ms, self.set_ms = earliest(self.next_ms, agent.queued_ms), self.block_ms

    def change(self, agent, to: str) -> None:
        """Changes an agent's reachability."""
        self.transitions.append((agent.path, agent.reachability, to))
        agent.reachability = to

    def queue(self) -> list:
        """Returns the (time, path) of each queued deadline, ascending."""
        watched = self.agents | self.sources
        return sorted(
            (agent.queued_ms, path) for path, agent in watched.items() if agent.queued_ms is not None
        )

    def due_ms(self):
        """Returns the time by which the clock needs a block, or None."""
        if self.next_ms is None:
            return None
        return self.set_ms + min(max(self.next_ms - self.now_ms, 0), self._tick_max() // 2)

    def _quiet_ms(self) -> int:
        return max(self.parameters["agent_ack_quiet_ms"], self.parameters["agent_ack_min_ms"])

    def _tick_max(self) -> int:
        return min(TICK_MS_MAX, self._quiet_ms() // 2)


def earliest(*times):
    """Returns the earliest of the times that are not None, or None."""
    return min((time for time in times if time is not None), default=None)
