"""The detector that the scenario `python-kills` kills: `detector.py BROKER KEY <addresses`."""

import sys

from cybermesh import Seqs, SignedProducer, open_key_file

FINDING = {"type": "Anomaly.Detected.v1", "network": "cybermesh", "tenant": "acme", "entity_kind": "ip", "severity_id": 3}

broker, key = sys.argv[1:]
producer = SignedProducer({"bootstrap.servers": broker}, "ai.anomalies.v1", open_key_file(key), Seqs(key + ".seqs"))
sent = producer.cursor()
for number, address in enumerate(sys.stdin, 1):
    if number > sent:
        producer.send({**FINDING, "entity_value": address.strip()}, cursor=number)
sys.exit("bundles were not delivered" if producer.flush() else 0)
