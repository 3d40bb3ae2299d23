"""The exception for invalid input, with a stable code and a human-readable note.

`proto/codes.toml` defines the codes. Notes may change, so callers must not compare them.
"""


class Refusal(Exception):
    """The input is invalid. A refusal never indicates a fault of the kit.

    `event` is the position of the event at fault in a refused bundle, if one event is.
    """

    def __init__(self, code: str, note: str, event: int | None = None):
        # A note may quote the input, which must not control a terminal or forge the line of a log.
        note = _escaped(note)
        super().__init__(f"{code}: {note}")
        self.code = code
        self.note = note
        self.event = event


def ensure(condition: bool, code: str, note: str) -> None:
    """Raises a `Refusal` if the condition is false."""
    if not condition:
        raise Refusal(code, note)


def check_rules(code: str, rules) -> None:
    """Refuses with `code` at the first field that is not valid."""
    for name, valid in rules:
        ensure(valid, code, name)


def as_code(code: str, check, *arguments):
    """Runs a check and reports its refusal under another code."""
    try:
        return check(*arguments)
    except Refusal as refusal:
        raise Refusal(code, refusal.note) from None


def _escaped(text: str) -> str:
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)
