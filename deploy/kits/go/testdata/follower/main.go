// The follower is Go's part in the tests of tests/e2e/kit. It prints the same lines as follower.py there.
//
//	follower rules|events|verdicts|TOPIC SCOPE_OR_POSITION PATIENCE_S
package main

import (
	"context"
	"encoding/json"
	"errors"
	"iter"
	"log"
	"os"
	"sync/atomic"
	"time"

	"cybermesh"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kversion"
)

type line = map[string]any

// A counter counts the records that the client has fetched.
type counter struct{ all, commits atomic.Int64 }

func (c *counter) OnFetchRecordBuffered(record *kgo.Record) {
	if c.all.Add(1); record.Topic == "control.commits.v1" {
		c.commits.Add(1)
	}
}

var fetched counter

func main() {
	home, err := cybermesh.OpenHome()
	if err == nil {
		home.Patience, err = time.ParseDuration(os.Args[3] + "s")
	}
	if err != nil {
		log.Fatal(err)
	}
	// The mock broker of librdkafka needs the older protocol.
	home.Kafka = append(home.Kafka, kgo.WithHooks(&fetched), kgo.MaxVersions(kversion.V2_3_0()))

	switch ctx, position := context.Background(), cybermesh.Position(os.Args[2]); os.Args[1] {
	case "rules":
		show(home.Rules(ctx, os.Args[2]), ofUpdate)
	case "events":
		show(home.Events(ctx, position), func(d cybermesh.Decided) line {
			return line{"position": d.Position, "id": d.ID.String(), "outcome": d.Outcome.String(), "event": ofEvent(d.Event)}
		})
	case "verdicts":
		show(home.Verdicts(ctx, position), func(v cybermesh.Verdict) line {
			return line{"position": v.Position, "label": v.Label, "id": v.JudgedID.String(), "event": ofEvent(v.Judged), "lacks": v.Lacks}
		})
	default:
		show(home.Records(ctx, os.Args[1], position), func(r cybermesh.Record) line {
			return line{"position": r.Position, "seq": r.Seq, "event_bytes": len(r.Event)}
		})
	}
}

func ofUpdate(update cybermesh.RuleUpdate) line {
	rules := [][]any{}
	for _, r := range update.Rules {
		rules = append(rules, []any{
			r.Subject.Value, r.Action, r.Ending, r.Scope, r.Origin, r.Policy, r.Reason, r.List,
			r.Subject.Kind, r.Clause, r.Priority, r.Expires.UnixMilli(), []byte(r.Key),
		})
	}
	return line{"cause": update.Cause, "is_whole": update.IsWhole, "rules": rules}
}

func ofEvent(event *cybermesh.Event) []string {
	if event == nil {
		return nil
	}
	return []string{event.EntityValue, string(event.Payload)}
}

func show[Item any](items iter.Seq2[Item, error], describe func(Item) line) {
	for item, err := range items {
		shown := describe(item)
		if gap, isGap := errors.AsType[*cybermesh.Gap](err); isGap {
			shown = line{"position": gap.Position, "gap": gap.Cause}
		} else if err != nil {
			log.Fatal(err)
		}
		shown["fetched"], shown["commits"] = fetched.all.Load(), fetched.commits.Load()
		if err := json.NewEncoder(os.Stdout).Encode(shown); err != nil {
			log.Fatal(err)
		}
	}
}
