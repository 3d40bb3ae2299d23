"""A registered key, and the events that it may sign (section 2)."""

from dataclasses import dataclass, field

# First words that the pattern `*` does not cover.
RESERVED = ("Verdict", "Rule")
ED25519 = 1


@dataclass
class Key:
    """A registered key."""

    kid: bytes
    tenant: str
    types: list
    algorithms: list
    demand: str
    standing_bp: int
    all_tenants: bool
    owner: str = ""
    groups: list = field(default_factory=list)
    ended: bool = False
    stolen: bool = False
    # Whether the key has the role `agent`, like the keys of tickets and agents.
    of_agent: bool = False
    # The path of the agent, if the key has the role `host`.
    host: str | None = None

    def demands(self) -> set:
        """The algorithms that an event has to be signed with."""
        return {ED25519} if self.demand == "ed25519" else set(self.algorithms)

    def lists(self, name: str) -> bool:
        """Returns whether the key may sign events of a type."""
        word = name.split(".")[0]
        return name in self.types or f"{word}.*" in self.types or word not in RESERVED and "*" in self.types
