"""The exception for invalid input, with a stable code and a human-readable note.

`proto/codes.toml` defines the codes. Notes may change, so programs must not compare them.
"""

from .limits import PROTOCOL_VERSION

# The input needs a newer kit, so it is neither verified nor refuted.
TOO_NEW = "protocol.too_new"


class Refusal(Exception):
    """The input is invalid. A refusal never indicates a fault of the kit.

    `event` is the position of the event at fault in a refused bundle, if one event is.
    """

    def __init__(self, code: str, note: str, event: int | None = None):
        super().__init__(f"{code}: {note}")
        self.code = code
        self.note = note
        self.event = event


def ensure(condition: bool, code: str, note: str) -> None:
    """Raises a `Refusal` if the condition is false."""
    if not condition:
        raise Refusal(code, note)


def check_not_too_new(version: int) -> None:
    """Refuses a protocol version above the kit's."""
    ensure(version <= PROTOCOL_VERSION, TOO_NEW, f"protocol version {version} is too new; upgrade this kit")
