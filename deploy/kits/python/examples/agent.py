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
from cybermesh.winner import DENY, QUARANTINE, ranked

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("scope")
parser.add_argument("out")
options = parser.parse_args()
logging.basicConfig(level=logging.INFO, format="%(message)s")
signal.signal(signal.SIGINT, signal.SIG_DFL)

home, out, written = Home(), options.out, None
for rules in follow_rules(home.kafka, home.genesis, home.chain, home.nodes, home.tls, home.token, options.scope):
    mine = [rule for rule in ranked(rules, options.scope, time.time() * 1000) if rule.subject.kind in ("ip", "cidr")]
    networks = set()
    for one in reversed(mine):  # The weakest rule comes first, so a stronger `allow` removes addresses.
        subject = ip_network(one.subject.value)
        if one.action in (DENY, QUARANTINE):
            networks.add(subject)
            continue
        hit = {net for net in networks if net.overlaps(subject)}
        networks -= hit
        networks.update(*(net.address_exclude(subject) for net in hit if subject.subnet_of(net)))
    denied = "".join(sorted(f"{net[0] if net.num_addresses == 1 else net}\n" for net in networks))
    if denied != written:
        Path(out + ".new").write_text(denied, encoding="utf-8")
        os.replace(out + ".new", out)
        written = denied
