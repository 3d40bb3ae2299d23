"""An enforcement agent: keeps a file of the addresses and prefixes that proven rules block for a scope.

python examples/agent.py acme denied.txt
"""

import argparse
import logging
import os
import signal
import time
from ipaddress import ip_network
from pathlib import Path

from cybermesh import Home
from cybermesh.rules import follow_rules
from cybermesh.winner import DENY, QUARANTINE, REQUESTED, is_listed_allow, ranked


def blocked(rules: list) -> set:
    """Returns the networks that these rules block. The strongest rule comes first."""
    mine = [rule for rule in rules if rule.subject.kind in ("ip", "cidr")]
    networks = set()
    for one in reversed(mine):  # The weakest rule comes first, so a stronger `allow` removes addresses.
        subject = ip_network(one.subject.value)
        if one.action in (DENY, QUARANTINE):
            networks.add(subject)
            continue
        hit = {net for net in networks if net.overlaps(subject)}
        networks -= hit
        networks.update(*(net.address_exclude(subject) for net in hit if subject.subnet_of(net)))
    return networks


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("scope")
parser.add_argument("out")
options = parser.parse_args()
logging.basicConfig(level=logging.INFO, format="%(message)s")
signal.signal(signal.SIGINT, signal.SIG_DFL)

home, out, written = Home(), options.out, None
for rules in follow_rules(home.kafka, home.genesis, home.chain, home.nodes, home.tls, home.token, options.scope):
    now_ms = time.time() * 1000
    listed = ranked(filter(is_listed_allow, rules), options.scope, now_ms)
    others = ranked([rule for rule in rules if not is_listed_allow(rule)], options.scope, now_ms)
    # Allow lists beat all rules but those of operators.
    networks = blocked(listed + others) | blocked([rule for rule in others if rule.origin == REQUESTED])
    denied = "".join(sorted(f"{net[0] if net.num_addresses == 1 else net}\n" for net in networks))
    if denied != written:
        Path(out + ".new").write_text(denied, encoding="utf-8")
        os.replace(out + ".new", out)
        written = denied
