"""The follower that kafka_test.py and follow_test.py run. It prints one line of JSON for each result.

python follower.py rules|events|verdicts|TOPIC SCOPE_OR_POSITION PATIENCE_S
"""

import json
import sys
from base64 import b64encode

import confluent_kafka

from cybermesh import Gap, Home

fetched = {"fetched": 0, "commits": 0}


class Counting(confluent_kafka.Consumer):
    """Counts the records that the kit takes from the client."""

    def poll(self, timeout: float):
        if (message := super().poll(timeout)) is not None and message.error() is None:
            fetched["fetched"] += 1
            fetched["commits"] += message.topic() == "control.commits.v1"
        return message


def of_update(update) -> dict:
    names = "subject action ending scope origin policy reason list kind clause priority expires_ms".split()
    rules = [
        [*(getattr(rule, name) for name in names), b64encode(rule.key).decode()] for rule in update.rules
    ]
    return {"cause": update.cause, "is_whole": update.is_whole, "rules": rules}


def of_event(event) -> list | None:
    return event and [event.entity_value, event.payload.decode(errors="replace")]


def of_decided(decided) -> dict:
    event = of_event(decided.event)
    return {"position": decided.position, "id": decided.id.hex(), "outcome": decided.outcome, "event": event}


def of_verdict(verdict) -> dict:
    judged = {"id": verdict.judged_id.hex(), "event": of_event(verdict.judged), "lacks": verdict.lacks}
    return {"position": verdict.position, "label": verdict.label, **judged}


def of_record(record) -> dict:
    return {"position": record.position, "seq": record.seq, "event_bytes": len(record.event)}


def main(call: str, argument: str, patience_s: str) -> None:
    confluent_kafka.Consumer = Counting
    home = Home(kafka={"log_level": 0})
    home.patience_s = float(patience_s)
    describe = {"rules": of_update, "events": of_decided, "verdicts": of_verdict}.get(call, of_record)
    for item in home.records(call, argument) if describe is of_record else getattr(home, call)(argument):
        line = {"position": item.position, "gap": item.cause} if isinstance(item, Gap) else describe(item)
        print(json.dumps(line | fetched), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
