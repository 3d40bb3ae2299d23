"""An enforcement agent: keeps a file of the addresses and prefixes that proven rules block for a scope.

python examples/agent.py $BROKER $CYBERMESH_HOME/node-1/genesis.cbor $GENESIS acme denied.txt $NODES
"""

import argparse
import logging
import os
import signal
import ssl
import time
from ipaddress import ip_network
from pathlib import Path

from cybermesh.rules import follow_rules
from cybermesh.winner import DENY, QUARANTINE, ranked

parser = argparse.ArgumentParser(description=__doc__)
for name in ("broker", "genesis", "genesis_hash", "scope", "out"):
    parser.add_argument(name)
parser.add_argument("nodes", nargs="*", help="nodes to load the active rules from, such as http://127.0.0.1:7402")
parser.add_argument("--tls", type=Path, help="folder with ca.crt, tls.crt and tls.key, for https")
parser.add_argument("--token-file", type=Path, help="file with an API key; the default is $CYBERMESH_TOKEN")
options = parser.parse_args()
logging.basicConfig(level=logging.INFO, format="%(message)s")
signal.signal(signal.SIGINT, signal.SIG_DFL)

token = options.token_file.read_text("utf-8").strip() if options.token_file else os.environ.get("CYBERMESH_TOKEN")
tls = None
if options.tls:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.load_verify_locations(options.tls / "ca.crt")
    if token is None or (options.tls / "tls.crt").exists():
        tls.load_cert_chain(options.tls / "tls.crt", options.tls / "tls.key")
trust = Path(options.genesis).read_bytes(), bytes.fromhex(options.genesis_hash)
out, written = options.out, None
for rules in follow_rules({"bootstrap.servers": options.broker}, *trust, options.nodes, tls, token, options.scope):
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
