"""Evaluates the text of conditions with Google's CEL runtime. The executor's tree has no part in this."""

import re
from functools import cache
from ipaddress import ip_network

from cel_expr_python import cel

from .errors import TraceError
from .subjects import network

TEXTS = ("type", "tenant", "title", "resource", "device_id", "content_type")
NUMBERS = ("schema_version", "severity_id", "confidence_bp", "layer", "clearance", "tlp")
LABEL = re.compile(r"""event\.labels(?:\.|\[["'])(\w+)""")
STRING, INT, BOOL = cel.Type.STRING, cel.Type.INT, cel.Type.BOOL
MAP, LIST = cel.Type.Map(STRING, STRING), cel.Type.List(STRING)
SUBJECT = cel.Type.Map(STRING, cel.Type.DYN)


def _within(subject: dict, prefixes: list) -> bool:
    own = network((subject["kind"], subject["value"]))
    listed = map(ip_network, prefixes)
    return own is not None and any(own.version == other.version and own.subnet_of(other) for other in listed)


ENVIRONMENT = cel.NewEnv(
    variables={f"event.{name}": STRING for name in TEXTS}
    | {f"event.{name}": INT for name in NUMBERS}
    | {"event.encrypted": BOOL, "event.labels": MAP, "subject": SUBJECT}
    | {"producer.name": STRING, "producer.groups": LIST, "producer.standing": INT, "producer.conduct": INT},
    functions=[
        cel.FunctionDecl("within", [cel.Overload("subject_within", BOOL, [SUBJECT, LIST], is_member=True)])
    ],
    function_impls={"subject_within": _within},
)


class Facts:
    """All that a condition can read: an event, its key, and its subject if that is valid."""

    def __init__(self, event, key, name):
        self.labels = event.labels
        self.inputs = {f"event.{field}": getattr(event, field) for field in (*TEXTS, *NUMBERS, "encrypted")}
        self.inputs["subject"] = dict(zip(("kind", "value"), name or ("", "")))
        self.inputs |= {
            "producer.name": key.owner,
            "producer.groups": key.groups,
            "producer.standing": key.standing_bp,
        }

    def set_state(self, score: int, producers: int, conduct: int) -> None:
        """Adds the inputs that `reject`, `ignore` and quotas cannot read."""
        self.inputs["subject"] |= {"score": score, "producers": producers}
        self.inputs["producer.conduct"] = conduct

    def value(self, text: str):
        """Returns the value of an expression. A missing label is the empty string."""
        expression, missing = _compiled(text)
        result = expression.eval(data=self.inputs | {"event.labels": missing | self.labels})
        if result.type() not in (BOOL, STRING):
            raise TraceError(f"{text} fails: {result.value()}")
        return result.value()


@cache
def _compiled(text: str):
    try:
        return ENVIRONMENT.compile(text), dict.fromkeys(LABEL.findall(text), "")
    except RuntimeError as error:
        raise TraceError(f"{text} is not valid CEL: {error}") from None
