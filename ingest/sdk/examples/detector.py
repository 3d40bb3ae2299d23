"""A detector: reports each argument as an attacking address, and prints the proven rules and their changes."""

import sys
from cybermesh import Home

home = Home()
producer, finding = home.producer(), {"type": "Anomaly.Detected.v1", "severity_id": 5, "confidence_bp": 9000}
for address in sys.argv[1:]:
    producer.send({**finding, "entity_kind": "ip", "entity_value": address})
producer.flush()
for update in home.rules():
    for rule in update.rules:
        print(update.cause, rule.subject, rule.action, rule.ending or "active", rule.policy, flush=True)
