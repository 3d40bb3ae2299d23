"""A detector: reports each argument as an attacking address, and prints proven changes of rules until Ctrl-C."""

import sys
from cybermesh import NEXT, Home

home = Home()
producer, finding = home.producer(), {"type": "Anomaly.Detected.v1", "severity_id": 5, "confidence_bp": 9000}
for address in sys.argv[1:]:
    producer.send({**finding, "entity_kind": "ip", "entity_value": address})
producer.flush()
for record in home.follow("control.policy.v1"):
    if record.status == NEXT and record.leaf:
        print("height", record.height, "has a rule for", record.leaf.key.split(b"\0"), flush=True)
