"""Compares the expressions of ingest/mapping with Google's CEL runtime: expressions_test.py BINARIES [COUNT [SEED]].

Both evaluate a table of expressions and COUNT random ones on one record. They must give the same value with the same
type, or both give none. The additions that docs/reference/expressions.md lists are left to the Rust tests.
"""

import json
import random
import subprocess
import sys
from pathlib import Path

from cel_expr_python import cel
from cel_expr_python.ext import ext_math, ext_optional, ext_strings

ENVIRONMENT = cel.NewEnv(
    variables={"record": cel.Type.DYN},
    extensions=[ext_math.ExtMath(), ext_optional.ExtOptional(), ext_strings.ExtStrings()],
)
RECORD = {
    "n": 7,
    "low": -(2**63),
    "d": 2.5,
    "s": "aB,é,",
    "digits": "-12",
    "yes": True,
    "ints": [3, 0, -1],
    "words": ["ab", "", "é"],
    "map": {"a": 1, "b": 2},
    "deep": {"list": [{"k": "v"}, {}]},
}
TABLE = r"""
record.deep.list[0].k
record.deep.list[1].k
record.deep.list[2]
record.ints[record.map.b] + record.map["a"]
record.ints[-1]
record.?deep.?list[?1].?k.or(record.?deep.list[?0].k).orValue("none")
[record.?absent.hasValue(), record.?n.hasValue(), optional.of(1).hasValue(), optional.none().hasValue()]
[1, ?record.?absent, ?record.?n]
{"a": 1, ?"b": record.?absent, ?"c": record.?s, "d": null}
{record.s: 1, "b": 2}
{1: "a", 7: "b"}[record.n]
{true: "a"}[record.yes]
record.map == {"b": 2, "a": 1}
[record.n == 7.0, record.ints == [3.0, 0.0, -1.0], record.d > 2, record.n == "7", record.n in [7.0]]
record.n < "7"
record.n ? 1 : 2
record.absent || true
record.n / 0 == 1 && false
record.ints.exists(x, 6 / x == -6)
record.ints.all(x, 6 / x > -9)
record.ints.map(x, x > 0, x * 2)
record.ints.map(record, record + 1)
record.map.exists(key, key == "b")
-record.low
record.low / -1
record.low - 1
[-7 / 2, -7 % 2, 7 % -2, 0x10, 1e3]
[int(-2.7), int("+5"), int(record.digits), double("1e3"), double(record.n)]
int(1e19)
int("1.5")
[math.round(2.5), math.round(-2.5), math.round(0.49)]
[string(1.0), string(-0.25), string(true), string(record.low)]
[record.s.split(","), "".split(","), "aé".split(""), ["a", "b"].join()]
[size("é😀"), "é😀".size(), size(record.map), "ÀB".lowerAscii()]
["\u00e9\x41\101\n", r"\n", '''a'b''']
["ab1".matches("^[a-z]+\\d$"), "a\nb".matches("^b"), "AB".matches("(?i)b"), "é".matches("^.$")]
""".strip().split("\n")

# In a form, <type> stands for another expression. The forms without one end the recursion.
FORMS = {
    "int": [
        "0",
        "1",
        "3",
        "(-2)",
        "9223372036854775807",
        "record.n",
        "record.low",
        "record.map.b",
        "(<int> + <int>)",
        "(<int> - <int> * <int>)",
        "(<int> / <int>)",
        "(<int> % <int>)",
        "(-<int>)",
        "size(<string>)",
        "<ints>.size()",
        "int(<double>)",
        "int(string(<int>))",
        "<ints>[?<int>].orValue(-9)",
        "(<bool> ? <int> : <int>)",
        "record.map[?<string>].orValue(4)",
    ],
    "double": [
        "0.5",
        "(-1.25)",
        "record.d",
        "double(<int> % 1000)",
        "(<double> * <double>)",
        "(<double> - <double>)",
        "(<double> + <double> / 4.0)",
        "math.round(<double>)",
    ],
    "string": [
        "''",
        "'a'",
        "'b'",
        "'é'",
        "','",
        "record.s",
        "record.digits",
        "record.?absent.orValue('A')",
        "(<string> + <string>)",
        "string(<int>)",
        "<string>.lowerAscii()",
        "<words>.join(<string>)",
        "<words>[?<int>].orValue('z')",
        "(<bool> ? <string> : <string>)",
    ],
    "bool": [
        "true",
        "false",
        "record.yes",
        "(1 / 0 == 1)",
        "has(record.map.a)",
        "has(record.absent)",
        "(!<bool>)",
        "(<bool> || <bool> && <bool>)",
        "(<bool> && <bool>)",
        "(<int> < <int>)",
        "(<int> >= <int>)",
        "(<int> != <int>)",
        "(<double> <= <double>)",
        "(<string> > <string>)",
        "(<string> == <string>)",
        "(<ints> == <ints>)",
        "(<int> in <ints>)",
        "(<string> in record.map)",
        "<string>.startsWith(<string>)",
        "<string>.endsWith(<string>)",
        "<string>.contains(<string>)",
        "<string>.matches('^[a-z]|é,$')",
        "<ints>.exists(x, 6 / x > 2)",
        "<ints>.all(x, 6 / x > 0)",
    ],
    "ints": [
        "record.ints",
        "[1, 2]",
        "[<int>, <int>]",
        "(<ints> + <ints>)",
        "<ints>.filter(x, x > 0)",
        "<ints>.map(x, x * record.n)",
        "<words>.map(x, size(x))",
    ],
    "words": [
        "record.words",
        "[<string>]",
        "<string>.split(',')",
        "<words>.filter(x, x != '')",
        "<ints>.map(x, string(x))",
    ],
}


def expression(rng: random.Random, kind: str, levels: int) -> str:
    text = rng.choice([form for form in FORMS[kind] if levels or "<" not in form])
    for name in FORMS:
        while f"<{name}>" in text:
            text = text.replace(f"<{name}>", expression(rng, name, levels - 1), 1)
    return text


def expected(text: str):
    result = ENVIRONMENT.compile(text).eval(data={"record": RECORD})
    return None if result.type() == cel.Type.ERROR else result.plain_value()


def main(binaries: str, count: str = "600", seed: str = "1") -> None:
    rng = random.Random(int(seed))
    texts = TABLE + [expression(rng, rng.choice(list(FORMS)), rng.randrange(1, 5)) for _ in range(int(count))]
    lines = "\n".join(json.dumps(line) for line in [RECORD, *texts])
    answers = subprocess.run(
        [Path(binaries) / "expressions"], input=lines, stdout=subprocess.PIPE, text=True, check=True
    )
    values, differences = 0, []
    for text, answer in zip(texts, map(json.loads, answers.stdout.splitlines()), strict=True):
        ours, theirs = (json.dumps(value, sort_keys=True) for value in (answer.get("value"), expected(text)))
        if ours != theirs:
            differences.append(f"{text}\n  is {answer} in Rust, but {theirs} in Google's runtime")
        values += ours != "null"
    if differences:
        sys.exit("\n".join(differences[:10]))
    assert values > len(texts) / 2, f"only {values} expressions have a value, so the comparison tests little"
    print(f"expressions: {len(texts)} expressions agree with Google's runtime; {values} have a value")


if __name__ == "__main__":
    main(*sys.argv[1:])
