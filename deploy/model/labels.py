"""Prints each verdict of an analyst as a line of training data, until Ctrl-C. A restart continues after the last line."""

import json
from pathlib import Path

from cybermesh import OLDEST, Gap, Home

saved = Path("labels.position")
for verdict in Home().verdicts(saved.read_text() if saved.exists() else OLDEST):
    if isinstance(verdict, Gap):
        line = {"gap": verdict.cause}
    elif verdict.judged:
        event = verdict.judged
        # A producer can sign any bytes, so the line has the payload as text.
        payload = event.payload.decode(errors="replace") or None
        labels = {label.name: label.value for label in event.labels}
        line = {"label": verdict.label, "subject": event.entity_value, "payload": payload, "labels": labels}
        line["case"] = event.trace.correlation_id if event.trace else None
    else:
        line = {"label": verdict.label, "event": verdict.judged_id.hex(), "lacks": verdict.lacks}
    print(json.dumps(line), flush=True)
    saved.write_text(verdict.position)
