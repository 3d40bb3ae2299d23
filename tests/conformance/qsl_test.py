"""Runs the vectors of the `qsl` envelope, which the Rust crate `cybermesh-forward` also runs.

    python qsl_test.py            the last line is `N passed, M failed`
    python qsl_test.py --write    generates qsl_vectors.json again; this needs the package `dilithium-py`

A case keeps its signature in hexadecimal, and the word SIGNATURE stands for it in the text. The expected canonical forms
and refusals are written by hand.
"""

import base64
import json
import sys
from pathlib import Path

from cybermesh import qsl
from cybermesh.keyring import from_seeds
from cybermesh.refusal import Refusal

FILE = Path(__file__).resolve().with_name("qsl_vectors.json")
KEYS = from_seeds("forwarder", [bytes([1]) * 32, bytes([2]) * 32])
KID, KEY = KEYS.key_list.kid().hex(), KEYS.signing[1]
NOW_MS, NOW, MINUTE_MS = 1_756_893_600_042, "2025-09-03T10:00:00.042Z", 60_000
TYPES = [f"Payment.{action}.v1" for action in ("Initiated", "Authorized", "Settled", "Failed")]
TYPES += [f"Workflow.{action}.v1" for action in ("Started", "Completed", "Failed", "StatusUpdated", "Error")]

CANONICAL = [
    (
        "white space and order",
        ' { "b" : [ true , null ] ,\n"a" : { "z":false, "":{} } } ',
        '{"a":{"":{},"z":false},"b":[true,null]}',
    ),
    (
        "keys in UTF-16 order",
        r'{"\ufb33":1,"\ud83d\ude00":2,"\u20ac":3,"\r":4,"1":5}',
        '{"\\r":4,"1":5,"\u20ac":3,"\U0001f600":2,"\ufb33":1}',
    ),
    (
        "escapes",
        r'"\u20ac\u000F\u000aA\u0022\u005c\/\b\f\t\u007f\u2028"',
        '"\u20ac\\u000f\\nA\\"\\\\/\\b\\f\\t\x7f\u2028"',
    ),
    (
        "numbers of RFC 8785",
        "[333333333.33333329,4.50,2e-3,0.000000000000000000000000001]",
        "[333333333.3333333,4.5,0.002,1e-27]",
    ),
    ("whole doubles", "[1.0,1E3,-0,-0.0,1e15,1e-400]", "[1,1000,0,0,1000000000000000,0]"),
    (
        "small doubles",
        "[1e-6,9.999999999999997e-7,-1.5e-7,0.00001234,5e-324]",
        "[0.000001,9.999999999999997e-7,-1.5e-7,0.00001234,5e-324]",
    ),
    ("tie between two shortest forms", "1424953923781206.25", "1424953923781206.2"),
    ("2^53", "[9007199254740992,-9007199254740992]", "[9007199254740992,-9007199254740992]"),
    (
        "key that serde reserves",
        '{"$serde_json::private::RawValue":"1"}',
        '{"$serde_json::private::RawValue":"1"}',
    ),
    ("32 levels", "[" * 32 + "]" * 32, "[" * 32 + "]" * 32),
    ("33 levels", "[" * 32 + "{}" + "]" * 32, "qsl.depth"),
    ("2,000 levels", "[" * 2000, "qsl.depth"),
    ("2^53 + 1", "9007199254740993", "qsl.number"),
    ("-2^53 - 1", "-9007199254740993", "qsl.number"),
    ("integer above 2^64", "184467440737095516160000", "qsl.number"),
    ("large integer with an exponent", "1e20", "qsl.number"),
    ("duplicate key", '{"a":{"b":1,"b":1}}', "qsl.duplicate_key"),
    ("duplicate key by an escape", r'{"a":1,"\u0061":2}', "qsl.duplicate_key"),
    ("unpaired high surrogate", r'"\ud83d"', "qsl.malformed"),
    ("unpaired low surrogate in a key", r'{"\ude00":1}', "qsl.malformed"),
    ("infinite number", "1e400", "qsl.malformed"),
    ("NaN", "NaN", "qsl.malformed"),
    ("byte order mark", "\ufeff{}", "qsl.malformed"),
    ("second value", "{} {}", "qsl.malformed"),
    ("empty text", "", "qsl.malformed"),
]


def record(number: int, event_type: str, payload: str, **changes) -> dict:
    """Returns the fields of a record that the envelope reads."""
    entity = event_type.split(".")[0].lower()
    service = {"payment": "paymentgateway", "workflow": "orchestration"}[entity]
    trace = {
        "correlation_id": f"case-{number}",
        "user": "alice",
        "tenant_user": "acme-eu",
        "device": "phone-1",
    }
    event = {
        "type": event_type,
        "tenant": "acme",
        "resource": f"urn:qsl:{service}:{entity}:{number}",
        "trace": trace,
    }
    event |= {"encrypted": False, "payload": base64.b64encode(payload.encode()).decode()}
    return {"record_id": f"7-{number}", "event": event | changes}


def unsigned(envelope: dict) -> tuple:
    """Returns an envelope with the word SIGNATURE instead of its signature, and that signature."""
    signed, signature = envelope["detail"]["sig_compact"].rsplit(".", 1)
    return envelope | {"detail": envelope["detail"] | {"sig_compact": signed + ".SIGNATURE"}}, qsl.decode(
        signature
    )


def records() -> list:
    """Returns the records with their envelopes. A refused record has no envelope."""
    good, first = [], TYPES[0]
    for number, name in enumerate(TYPES):
        entity, action, _ = name.split(".")
        payload = f'{{"{entity.lower()}Id": "{number}", "status": "{action}", "amount": 12.50, "payee": "Zo\u00eb"}}'
        good.append((name, record(number, name, payload)))
    empty = dict.fromkeys(("correlation_id", "user", "tenant_user", "device"))
    good.append(("no trace and no resource", record(9, first, "{}", trace=empty, resource=None)))
    good.append(("32 levels", record(10, first, '{"a":' * 32 + "1" + "}" * 32)))
    bad = [
        ("duplicate key", record(0, first, '{"amount":1,"amount":2}')),
        ("integer above 2^53", record(0, first, '{"amount":9007199254740993}')),
        ("text", record(0, first, "port scan")),
        ("array", record(0, first, "[]")),
        ("encrypted", record(0, first, "{}", encrypted=True)),
        ("no event", {"record_id": "7-0"}),
    ]
    cases = [
        {"name": name, "record": one, "envelope": unsigned(qsl.envelope(KEYS, one, NOW_MS))[0]}
        for name, one in good
    ]
    return cases + [{"name": name, "record": one, "envelope": None} for name, one in bad]


def messages(round_3_sign) -> list:
    """Returns the messages with their outcomes."""
    cases = []

    def add(name, expect, text, signature, late_ms=0):
        case = {"name": name, "expect": expect, "received_ms": NOW_MS + late_ms}
        cases.append(case | {"text": text, "signature": signature.hex()})

    def signed(core='{"amount":1}', payload='{"amount":1}', sign=KEY.sign, **changes):
        header = qsl.canonical(qsl.HEADER | {"kid": KID, "ts": NOW} | changes)
        parts = f"{qsl.encode(header)}.{qsl.encode(payload.encode())}"
        return f'{{"detail":{{"detailCore":{core},"sig_compact":"{parts}.SIGNATURE"}}}}', sign(parts.encode())

    for case in records()[: len(TYPES)]:
        envelope, signature = unsigned(qsl.envelope(KEYS, case["record"], NOW_MS))
        add(case["name"], "ok", json.dumps(envelope), signature)
    text, signature = signed()
    add("ts 5 minutes early", "ok", text, signature, 5 * MINUTE_MS)
    add("ts 5 minutes late", "ok", text, signature, -5 * MINUTE_MS)
    add("ts as .NET writes it", "ok", *signed(ts="2025-09-03T12:00:00.0420000+02:00"))
    add("another spelling of detailCore", "ok", *signed(r'{ "\u0061mount": 1.0 }'))
    add("ts 6 minutes early", "qsl.time_skew", text, signature, 6 * MINUTE_MS)
    add("ts 6 minutes late", "qsl.time_skew", text, signature, -6 * MINUTE_MS)
    add("changed detailCore", "qsl.payload_mismatch", *signed('{"amount":2}'))
    add("payload that is not canonical", "qsl.payload_mismatch", *signed(payload='{"amount": 1}'))
    add(
        "changed detailCore and payload",
        "qsl.signature",
        signed('{"amount":2}', '{"amount":2}')[0],
        signature,
    )
    add("changed ts", "qsl.signature", signed(ts="2025-09-03T10:00:01Z")[0], signature)
    add("empty signature", "qsl.signature", text, b"")
    add("round-3 Dilithium2", "qsl.signature", *signed(kid="round-3", sign=round_3_sign))
    add("duplicate key", "qsl.duplicate_key", *signed('{"amount":2,"amount":1}'))
    add("integer above 2^53", "qsl.number", *signed('{"a":9007199254740993}', '{"a":9007199254740992}'))
    add("unknown kid", "qsl.unknown_key", *signed(kid="other"))
    for name, value in (("alg", "none"), ("typ", "JWT"), ("hash", "SHA-1"), ("kid", 1), ("ts", "2025-09-03")):
        add(f"wrong {name}", "qsl.header", *signed(**{name: value}))
    add("padded signature", "qsl.malformed", text.replace("SIGNATURE", "SIGNATURE="), signature)
    add("four parts", "qsl.malformed", text.replace("SIGNATURE", "SIGNATURE."), signature)
    add("no detailCore", "qsl.malformed", *signed("null", "null"))
    add("no object", "qsl.malformed", "[]", b"")
    return cases


def write() -> None:
    """Generates the file. Signatures are randomized, so each run changes them."""
    from dilithium_py.dilithium import Dilithium2

    public, secret = Dilithium2.keygen()
    vectors = {
        "now_ms": NOW_MS,
        "keys": {KID: KEY.public().hex(), "round-3": public.hex()},
        "canonical": [{"name": name, "text": text, "expect": expect} for name, text, expect in CANONICAL],
        "records": records(),
        "messages": messages(lambda message: Dilithium2.sign(secret, message)),
    }
    FILE.write_text(json.dumps(vectors, indent=1) + "\n", encoding="utf-8")


def results(vectors: dict):
    """Yields the name of each case, the expected answer and the kit's answer."""
    key_of = {kid: bytes.fromhex(key) for kid, key in vectors["keys"].items()}.get

    def outcome(text: str, received_ms: int) -> str:
        try:
            qsl.verify(text.encode(), key_of, received_ms)
        except Refusal as refusal:
            return refusal.code
        return "ok"

    for case in vectors["canonical"]:
        try:
            found = qsl.canonical(qsl.parse(case["text"].encode())).decode()
        except Refusal as refusal:
            found = refusal.code
        yield case["name"], case["expect"], found
    for case in vectors["records"]:
        try:
            envelope = qsl.envelope(KEYS, case["record"], vectors["now_ms"])
        except Refusal:
            yield case["name"], case["envelope"], None
        else:
            found = unsigned(envelope)[0], outcome(json.dumps(envelope), vectors["now_ms"])
            yield case["name"], (case["envelope"], "ok"), found
    for case in vectors["messages"]:
        text = case["text"].replace("SIGNATURE", qsl.encode(bytes.fromhex(case["signature"])))
        yield case["name"], case["expect"], outcome(text, case["received_ms"])


def main() -> int:
    """Runs the vectors and returns the exit code."""
    if sys.argv[1:] == ["--write"]:
        write()
    found = list(results(json.loads(FILE.read_text(encoding="utf-8"))))
    failures = [
        f"{name}: expected {expected}, found {answer}"
        for name, expected, answer in found
        if expected != answer
    ]
    print(*failures, f"{len(found) - len(failures)} passed, {len(failures)} failed", sep="\n")
    return 1 if failures or not found else 0


if __name__ == "__main__":
    sys.exit(main())
