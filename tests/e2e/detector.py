"""The detector that the scenario `python-kills` kills: `detector.py BROKER <addresses`."""

import sys

from cybermesh import Home

FINDING = {"type": "Anomaly.Detected.v1", "entity_kind": "ip", "severity_id": 3, "confidence": 0.5}

producer = Home(kafka={"bootstrap.servers": sys.argv[1]}).producer()
sent = producer.cursor()
for number, address in enumerate(sys.stdin, 1):
    if number > sent:
        producer.send({**FINDING, "entity_value": address.strip()}, cursor=number)
sys.exit("bundles were not delivered" if producer.flush() else 0)
