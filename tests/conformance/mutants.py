"""Finds the checks in the verifier's source and loads the verifier with an off switch on each check.

The mutation points are:
- each part of a required condition: in `ensure`, in `yield name, condition` or in a predicate;
- each part of a condition under which the code raises or returns False;
- each call of another check;
- the bound of each field of a CBOR message;
- each entry of `MISTAKES`.

A switch also records the cases that its check refuses, because only those cases can detect the mutant.
"""

import ast
import copy
import re
import sys
from contextlib import contextmanager
from importlib.machinery import PathFinder, SourceFileLoader

from cryptography.exceptions import InvalidSignature

MODULES = """announced bundle cbor certificates consensus ed25519 epochs events event_rules framing genesis keys messages
outbox receipt records schema state trees""".split()
# These functions encode, sign or compute, and validate no input.
SKIPPED = {
    "_head",
    "of",
    "sign_bundle",
}
CHECK = re.compile(r"check|verify|^(as_code|learn)$")
BOUNDED = {"Number", "Choice", "Blob", "Text", "ListOf"}
# Wrong readings of the specification, by function: an expression and its replacement.
MISTAKES = {
    "events._producer_half_is_valid": [("ed25519.is_valid_zip215", "ed25519.is_valid_strict")],
    "events.statement": [("count.to_bytes(2, 'big')", "b''")],
    "certificates.Committee._check_signature": [("ed25519.is_valid_strict", "ed25519.is_valid_zip215")],
    "receipt._check_producer": [("ED25519_ALONE", "1")],
    "epochs.KnownEpochs.__init__": [("one.encoded() == other.encoded()", "one.decision == other.decision")],
    "messages.parse": [("message.DiscardUnknownFields()", "None")],
    "receipt.verify_receipt": [("known.rests_on_retired_keys(top)", "known.has_ended(top.epoch)")],
}


class Switches:
    """The names of all checks, the disabled check, and the checks that refused the current case."""

    def __init__(self):
        self.names, self.off, self.reached = [], None, set()

    def is_off(self, name: str) -> bool:
        self.reached.add(name)
        return name == self.off

    def condition(self, name: str, passes: bool, value):
        return passes if bool(value) != passes and self.is_off(name) else value

    def bound(self, name: str, kind):
        strict, loose = kind.from_cbor, copy.copy(kind)
        loose.limit, loose.known = 1 << 64, range(1 << 64)

        def from_cbor(plain):
            with self.refusal(name):
                return strict(plain)
            return loose.from_cbor(plain)

        kind.from_cbor = from_cbor
        return kind

    @contextmanager
    def refusal(self, name: str):
        try:
            yield
        except (sys.modules["cybermesh.refusal"].Refusal, InvalidSignature):
            if not self.is_off(name):
                raise


SWITCHES = Switches()


def _called(node) -> str:
    return ast.unparse(node.func).rpartition(".")[2] if isinstance(node, ast.Call) else ""


def _parse(text: str):
    return ast.parse(text, mode="eval").body


def _as_conjunction(node):
    """Rewrites `a < b < c` and `x == (a, b)` as several comparisons."""
    if not isinstance(node, ast.Compare):
        return node
    terms = [node.left, *node.comparators]
    if len(node.ops) > 1:
        return ast.BoolOp(
            ast.And(), [ast.Compare(a, [op], [b]) for a, op, b in zip(terms, node.ops, terms[1:])]
        )
    for row, other in (terms, terms[::-1]):
        if isinstance(node.ops[0], ast.Eq) and isinstance(row, ast.Tuple):
            parts = [f"{ast.unparse(other)}[{at}] == {ast.unparse(one)}" for at, one in enumerate(row.elts)]
            return _parse(" and ".join(parts))
    return node


class _Rules(ast.NodeTransformer):
    def __init__(self, module: str):
        self.path, self.function, self.assignments = [module], None, {}

    def name(self, text: str) -> str:
        name = f"{'.'.join(self.path)}: {text}"
        while name in SWITCHES.names:
            name += " (again)"
        SWITCHES.names.append(name)
        return name

    def switched(self, node, passes: bool = True, whole: bool = True):
        """A condition with a switch on each part. `passes` is its value for valid input."""
        node = _as_conjunction(node) if passes else node
        if isinstance(node, ast.Name) and node.id in self.assignments:
            for assignment in self.assignments.pop(node.id):
                assignment.value = self.switched(assignment.value, passes, whole)
            return node
        if passes and _called(node) == "all" and isinstance(node.args[0], ast.GeneratorExp):
            node.args[0].elt = self.switched(node.args[0].elt, passes, whole)
            return node
        text = ast.unparse(node)
        if isinstance(node, ast.BoolOp):
            splits = isinstance(node.op, ast.And) == passes
            node.values = [self.switched(value, passes, splits) for value in node.values]
            whole = whole and not splits
        if not whole:
            return node
        return _parse(f"SWITCHES.condition({self.name(text)!r}, {passes}, {ast.unparse(node)})")

    def visit_ClassDef(self, node):
        self.path.append(node.name)
        self.generic_visit(node)
        self.path.pop()
        return node

    def visit_FunctionDef(self, node):
        if node.name in SKIPPED:
            return node
        self.path.append(node.name)
        self.function, self.assignments = node, {}
        self.generic_visit(node)
        for right, wrong in MISTAKES.pop(".".join(self.path), []):
            name = self.name(f"{wrong} instead of {right}")
            node = _Replace(right, f"({wrong}) if SWITCHES.is_off({name!r}) else ({right})").visit(node)
        self.path.pop()
        return node

    def visit_Assign(self, node):
        self.assignments.setdefault(ast.unparse(node.targets[0]), []).append(node)
        return self.generic_visit(node)

    def visit_Call(self, node):
        text = ast.unparse(node)
        self.generic_visit(node)
        if _called(node) == "ensure":
            node.args[0] = self.switched(node.args[0])
        elif _called(node) in BOUNDED:
            return _parse(f"SWITCHES.bound({self.name(text)!r}, {ast.unparse(node)})")
        return node

    def visit_Yield(self, node):
        if self.function.name.endswith("_rules"):
            node.value.elts[1] = self.switched(node.value.elts[1])
        return node

    def visit_Return(self, node):
        if self.function.returns is not None and ast.unparse(self.function.returns) == "bool":
            node.value = self.switched(node.value, whole=not isinstance(node.value, ast.Constant))
        return node

    def visit_If(self, node):
        refusals = ("return False",) if self.path[0] == "ed25519" else ()
        then = ast.unparse(node.body[0])
        if then in refusals or then.startswith("raise") and "TypeError" not in then:
            node.test = self.switched(node.test, passes=False)
        return self.generic_visit(node)

    def visit_Expr(self, node):
        if not CHECK.search(_called(node.value)):
            return self.generic_visit(node)
        text = ast.unparse(node)
        guard = "if not SWITCHES.is_off" if _called(node.value) == "learn" else "with SWITCHES.refusal"
        return ast.parse(f"{guard}({self.name(text)!r}): {text}").body[0]


class _Replace(ast.NodeTransformer):
    def __init__(self, old: str, new: str):
        self.old, self.new = old, new

    def visit(self, node):
        found = isinstance(node, ast.expr) and ast.unparse(node) == self.old
        return _parse(self.new) if found else self.generic_visit(node)


class Loader(SourceFileLoader):
    """An entry for `sys.meta_path` that mutates modules in memory and writes no file."""

    @classmethod
    def find_spec(cls, name, path, _target=None):
        if name not in [f"cybermesh.{module}" for module in MODULES]:
            return None
        spec = PathFinder.find_spec(name, path)
        spec.loader = cls(name, spec.origin)
        return spec

    def exec_module(self, module):
        tree = _Rules(self.name.removeprefix("cybermesh.")).visit(ast.parse(self.get_source(self.name)))
        module.SWITCHES = SWITCHES
        exec(compile(ast.unparse(tree), self.path, "exec"), module.__dict__)
