"""A detector: reads addresses, one a line, and reports each as a finding.

echo 198.51.100.7 | python examples/detector.py $BROKER $CYBERMESH_HOME/producers/edge-1.key

An encrypted key takes the file of its passphrase as a third argument. The spent numbers are kept beside the key.
"""

import sys

from cybermesh import Refusal, Seqs, SignedProducer, open_key_file, read_passphrase

if len(sys.argv) not in (3, 4):
    sys.exit(__doc__)
broker, key = sys.argv[1:3]
keys = open_key_file(key, read_passphrase(sys.argv[3] if len(sys.argv) == 4 else None))
producer = SignedProducer({"bootstrap.servers": broker}, "ai.anomalies.v1", keys, Seqs(key + ".seqs"))
for address in sys.stdin:
    finding = {"type": "Anomaly.Detected.v1", "network": "cybermesh", "tenant": "acme", "tlp": "TLP_AMBER"}
    about = {"entity_kind": "ip", "entity_value": address.strip(), "severity_id": 4, "confidence_bp": 9000}
    details = {"title": "Port scan", "labels": {"service": "ssh"}, "payload_text": "ports 22, 23 and 3389"}
    try:
        producer.send({**finding, **about, **details})
    except Refusal as refusal:
        print(f"skipped {address!r}: {refusal}", file=sys.stderr)
if left := producer.flush():
    sys.exit(f"{left} bundles were not delivered; the next run sends them")
print("the broker has the findings; `cybermesh dlq list` shows any that the cluster refuses")
