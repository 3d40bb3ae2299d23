"""The exception for invalid input, with a stable code and a human-readable note.

`proto/codes.toml` defines the codes. Notes may change, so programs must not compare them.
"""


class Refusal(Exception):
    """The input is invalid. A refusal never indicates a fault of the kit."""

    def __init__(self, code: str, note: str):
        super().__init__(f"{code}: {note}")
        self.code = code
        self.note = note


def ensure(condition: bool, code: str, note: str) -> None:
    """Raises a `Refusal` if the condition is false."""
    if not condition:
        raise Refusal(code, note)
