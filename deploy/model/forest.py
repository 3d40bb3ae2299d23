"""Finds odd clients in an access log with an isolation forest, and reports them: `python forest.py access.log`."""

import hashlib
import json
import os
import re
import sys
import time
from collections import defaultdict
from pathlib import Path

from confluent_kafka import Producer
from sklearn.ensemble import IsolationForest

LINE = re.compile(r'(\S+) \S+ \S+ \[[^]]*] "\S+ (\S+)[^"]*" (\d{3}) ')
log = Path(sys.argv[1]).resolve()
requests = defaultdict(list)
for match in filter(None, map(LINE.match, log.read_text(errors="replace").splitlines())):
    requests[match[1]].append((match[2], int(match[3])))
if not requests:
    sys.exit(f"{log} has no line in the common log format")

# The features of a client are its requests, its distinct paths, and its distinct paths that were not found.
features = {
    address: [len(seen), len({path for path, _ in seen}), len({path for path, code in seen if code == 404})]
    for address, seen in requests.items()
}
forest = IsolationForest(random_state=0).fit(list(features.values()))
scores = dict(zip(features, -forest.score_samples(list(features.values()))))

kafka = Producer({"bootstrap.servers": os.environ.get("BROKER", "127.0.0.1:9092")})
artifact = {"sha256": hashlib.sha256(log.read_bytes()).hexdigest(), "location": log.as_uri()}
labels = {"model": "forest-1", "mode": os.environ.get("MODE", "live")}

for address, score in scores.items():
    count, paths, missing = features[address]
    # A heavy user, a script that asks for one lost file, and a crawler on broken links are odd too, but no attackers.
    if score < 0.55 or missing < 8 or missing < 0.8 * paths:
        continue
    case = {"correlation_id": f"{address}-{time.time_ns()}"}
    about = {"entity_kind": "ip", "entity_value": address, "labels": labels, "trace": case}
    anomaly = about | {
        "type": "Anomaly.Detected.v1",
        "severity_id": 5,
        "confidence": score,
        "title": "Probes for hidden paths",
        "payload": {"features": features[address]},
    }
    summary = f"{missing} of {paths} paths do not exist, in {count} requests"
    evidence = about | {"type": "Evidence.Captured.v1", "evidence": {"summary": summary} | artifact}
    kafka.produce("ai.anomalies.json", json.dumps(anomaly), address)
    kafka.produce("ai.evidence.json", json.dumps(evidence), address)
    print(f"reported {address} with confidence {score:.2f}")

if kafka.flush(30):
    sys.exit("Kafka has not taken all events; check BROKER")
