"""The exception for invalid input, with a stable code and a human-readable note.

`proto/codes.toml` defines the codes. Notes may change, so programs must not compare them.
"""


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
