"""Chooses the nodes for every request of the SDK, and decides when to believe them (ADR 0089).

Of n listed nodes, f may be down, slow, stale or lying. Below, "three" stands for n − f, and "two" for f + 1.

A query is a function of one `Node` that verifies all that it fetches. It goes to the first node, and also to the next
one if that node fails or stalls, so it must be safe to run several times at once. Skipped nodes move to the end of the
list, and are named in one warning of the logger `cybermesh`. Nothing is stored between runs.
"""

import logging
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from ssl import SSLContext
from threading import Lock, Thread
from typing import Any

from .consensus import Decision
from .epochs import KnownEpochs
from .nodes import Node, is_of_another_cluster
from .refusal import Refusal
from .tokens import token_headers

# The next node is queried as well after 1 s without progress, or after 8 s in any case.
HEDGE_S, TURN_S = 1, 8
# A node that needs more than 2 s holds up callers such as `send`, so the next query starts at another one.
SLOW_S = 2
# The timeouts of running queries are checked this often.
TICK_S = 0.05
# An idle chain decides every 10 s, so a single answer is enough for a state of at most 15 s.
FRESH_S = 15
# An idle chain with a failed leader pauses for up to 25 s, so the newest of three is only old from 30 s on.
STOPPED_S = 30
# A state that is older than 60 s could show a key that has been replaced, or a used number as free.
AGE_S_MAX = 60
# Clocks may differ by this much.
SKEW_S = 5

log = logging.getLogger("cybermesh")
# The highest epoch and height that this process has seen proven, by genesis hash.
_floors: dict[bytes, tuple[int, int]] = {}
_lock = Lock()


@dataclass(frozen=True)
class Answer:
    """A proven value. `age_s` allows for a wrong local clock, and `is_old` means that the chain seems to have stopped."""

    value: Any
    decision: Decision
    age_s: float
    is_old: bool


class NoAnswer(OSError):
    """No node has given a valid answer. `errors` has one exception for each node that was queried."""

    def __init__(self, message: str, errors: list[Exception]):
        super().__init__(message)
        self.errors = errors


@dataclass(eq=False)
class _Attempt:
    """One run of a query, which has a value or an error once it is done."""

    node: Node
    began_s: float
    is_done: bool = False
    value: Any = None
    error: Exception | None = None

    def is_slow(self) -> bool:
        now_s = time.monotonic()
        return not self.is_done and (now_s - self.node.heard_s > HEDGE_S or now_s - self.began_s > TURN_S)


class Cluster:
    """The nodes at these HTTP addresses. `chain` is the trusted genesis hash, which only unproven queries can omit."""

    def __init__(
        self,
        addresses: Iterable[str],
        tls: SSLContext | None = None,
        token: str | None = None,
        chain: bytes = b"",
        known: KnownEpochs | None = None,
    ):
        self._order, self._tls, self.chain, self.known = list(addresses), tls, chain, known
        self._headers = {address: token_headers(address, token) for address in self._order}
        self.faults = max(len(self._order) - 1, 0) // 3
        self.quorum = len(self._order) - self.faults

    def read(self, what: str, query: Callable[[Node], tuple[Any, Decision]]) -> Answer:
        """Returns a fresh answer of one node, or else the newest of three. `query` returns a value and its decision."""
        floor = _floors.get(self.chain, (0, 0))

        def is_fresh(attempt: _Attempt) -> bool:
            decision = attempt.value[1]
            return -SKEW_S <= _age_s(decision) <= FRESH_S and _rank(decision) >= floor

        attempts = self._run(query, is_fresh)
        answers = self._answers(what, attempts)
        newest = max(answers, key=lambda attempt: _rank(attempt.value[1]))
        value, decision = newest.value
        skew_s = self._skew_s(attempts)
        for attempt in answers:
            theirs = attempt.value[1]
            if theirs.height < decision.height and not is_fresh(attempt):
                age_s = _age_s(theirs) + skew_s
                if age_s > FRESH_S or _rank(theirs) < floor:
                    attempt.error = OSError(f"behind, with a state that is {age_s:.0f} s old")
        self._report(attempts)
        self.raise_floor(decision)

        age_s = _age_s(decision) + skew_s
        is_old = age_s >= STOPPED_S if len(answers) >= self.quorum else age_s > FRESH_S
        if is_old:
            log.warning("the newest proven state is %.0f s old; the chain may have stopped", age_s)
        return Answer(value, decision, age_s, is_old)

    def read_recent(self, what: str, query: Callable[[Node], tuple[Any, Decision]]) -> Answer:
        """Works like `read`, for callers to whom an old state is dangerous."""
        answer = self.read(what, query)
        if answer.age_s > AGE_S_MAX:
            raise OSError(f"no node proves {what}; the newest state is {answer.age_s:.0f} s old")
        # The nodes' clocks have no proof, so they must not make a replaced key look recent.
        if _age_s(answer.decision) > AGE_S_MAX:
            raise OSError(f"no node proves {what}; this machine's clock is ahead of the nodes, so correct it")
        return answer

    def first(self, what: str, query: Callable[[Node], Any]) -> Any:
        """Returns the first valid result of a query whose answer can't get old, such as a receipt."""
        attempts = self._run(query, lambda _attempt: True)
        answers = self._answers(what, attempts)
        self._report(attempts)
        return answers[0].value

    def update_epochs(self) -> None:
        """Updates `known` from three nodes, because one node could hide that keys are retired."""
        attempts = self._run(Node.follow_epochs, lambda _attempt: False)
        self._answers("the validators", attempts)
        self._report(attempts)

    def raise_floor(self, decision: Decision) -> None:
        """Records a proven decision. From now on, a single answer isn't enough for an earlier state."""
        with _lock:
            _floors[self.chain] = max(_floors.get(self.chain, (0, 0)), _rank(decision))

    def leave(self, address: str, why: str) -> None:
        """Skips a node whose answer has gone bad after `first` returned it, as a stream can."""
        self._move_to_end(address)
        log.warning("skipped %s (%s)", address, why)

    def _run(self, query: Callable, is_enough: Callable[[_Attempt], bool]) -> list[_Attempt]:
        """Queries nodes until the first answer is enough, three have answered or refused the credential, or all are done."""
        with _lock:
            unused = list(self._order)
        attempts, answers, results = [], [], SimpleQueue()
        try:
            while True:
                running = [attempt for attempt in attempts if not attempt.is_done]
                denied = [attempt for attempt in attempts if status_of(attempt.error) in (401, 403)]
                if max(len(answers), len(denied)) >= self.quorum or not (running or unused):
                    return attempts
                if len(answers) == 1 and is_enough(answers[0]):
                    return attempts

                # An answer that wasn't enough sends the query to all nodes.
                if unused and (answers or all(attempt.is_slow() for attempt in running)):
                    attempts.append(self._start(unused.pop(0), query, results))
                elif (attempt := _next_done(running, results)) and attempt.error is None:
                    answers.append(attempt)
                    if time.monotonic() - attempt.began_s > SLOW_S:
                        self._move_to_end(attempt.node.address)
        finally:
            for attempt in attempts:
                attempt.node.abandon()

    def _start(self, address: str, query: Callable, results: SimpleQueue) -> _Attempt:
        node = Node(address, self._tls, self._headers[address], self.chain, self.known)
        attempt = _Attempt(node, time.monotonic())

        def run() -> None:
            try:
                results.put((attempt, query(node), None))
            except Exception as error:  # A malformed answer can cause nearly any exception.
                results.put((attempt, None, error))

        # A hung node must not keep the process from exiting.
        Thread(target=run, name=f"cybermesh {address}", daemon=True).start()
        return attempt

    def _answers(self, what: str, attempts: list[_Attempt]) -> list[_Attempt]:
        """Returns the attempts with a valid answer and adopts their epochs, or raises `NoAnswer`."""
        answers = [attempt for attempt in attempts if attempt.is_done and attempt.error is None]
        proven = [attempt for attempt in answers if attempt.node.known]
        for attempt in proven:
            # Retired keys can sign a second history, which is valid in itself.
            if sum(_conflict(attempt.node.known, other.node.known) for other in proven) > self.faults:
                attempt.error = OSError("other nodes prove different epoch changes")
                answers.remove(attempt)
        if not answers:
            raise self._no_answer(what, attempts)

        with _lock:
            histories = [known for known in (self.known, *(answer.node.known for answer in answers)) if known]
            self.known = max(histories, key=lambda known: len(known.committees), default=None)
        return answers

    def _no_answer(self, what: str, attempts: list[_Attempt]) -> NoAnswer:
        errors = [attempt.error for attempt in attempts if attempt.error]
        reasons = self._skip(attempts) or "endpoints.json has no HTTP address"
        if sum(map(is_of_another_cluster, errors)) > self.faults:
            advice = "this directory belongs to another cluster; check CYBERMESH_HOME"
            return NoAnswer(f"{advice}; {reasons}", errors)
        # Nodes show their genesis only to a client that they know, so the two causes look the same.
        if sum(status_of(error) == 401 for error in errors) > self.faults:
            advice = "the credential is missing or revoked, or this directory belongs to another cluster"
            return NoAnswer(f"{advice}; {reasons}", errors)
        denials = [error for error in errors if status_of(error) == 403]
        if len(denials) > self.faults:
            return NoAnswer(f"the nodes refuse to show {what}: {denials[0]}", errors)
        return NoAnswer(f"no node proves {what}; {reasons}", errors)

    def _skew_s(self, attempts: list[_Attempt]) -> float:
        """Returns how far the local clock is behind, if two nodes agree that it is off."""
        skews = sorted(attempt.node.skew_s for attempt in attempts if attempt.node.skew_s is not None)
        # A single node never corrects the clock, even if it is the only one listed.
        count = max(2, self.faults + 1)
        if len(skews) >= count:
            for sign, skew_s, word in ((1, skews[-count], "behind"), (-1, skews[count - 1], "ahead of")):
                if sign * skew_s > SKEW_S:
                    log.warning("this machine's clock is %.0f s %s the nodes; correct it", abs(skew_s), word)
                    return skew_s
        return 0.0

    def _report(self, attempts: list[_Attempt]) -> None:
        if reasons := self._skip(attempts):
            log.warning("skipped %s", reasons)

    def _skip(self, attempts: list[_Attempt]) -> str:
        """Moves the failed and the slow nodes to the end of the list, and returns their names and faults."""
        skipped = [attempt for attempt in attempts if attempt.error or attempt.is_slow()]
        # A node that refuses at once costs less than one that hangs, so it stays ahead.
        for attempt in sorted(skipped, key=lambda attempt: not status_of(attempt.error)):
            self._move_to_end(attempt.node.address)
        return ", ".join(f"{attempt.node.address} ({describe(attempt.error)})" for attempt in skipped)

    def _move_to_end(self, address: str) -> None:
        with _lock:
            self._order.remove(address)
            self._order.append(address)


def status_of(error: Exception | None) -> int:
    """Returns the HTTP status of a refusal, and 0 for any other error."""
    return getattr(error, "status", 0)


def describe(error: Exception | None) -> str:
    """Says why a node was skipped. An error may quote the node, which must not forge a line of the log."""
    if error is None:
        return "too slow"
    text = str(error) if isinstance(error, (OSError, Refusal)) else repr(error)
    return (text if text.isprintable() else ascii(text))[:200]


def _next_done(running: list[_Attempt], results: SimpleQueue) -> _Attempt | None:
    """Waits for one tick at most, and returns an attempt that has ended or timed out."""
    try:
        attempt, value, error = results.get(timeout=TICK_S)
    except Empty:
        attempt = next((attempt for attempt in running if attempt.node.is_overdue()), None)
        value, error = None, TimeoutError("timed out")
    if attempt not in running:
        return None
    attempt.is_done, attempt.value, attempt.error = True, value, error
    attempt.node.abandon()
    return attempt


def _conflict(ours: KnownEpochs, theirs: KnownEpochs) -> bool:
    return any(end.encoded() != other.encoded() for end, other in zip(ours.ends, theirs.ends))


def _age_s(decision: Decision) -> float:
    return time.time() - decision.time_us / 1e6


def _rank(decision: Decision) -> tuple[int, int]:
    return decision.epoch, decision.height
