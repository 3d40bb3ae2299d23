package cybermesh

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"time"
)

// Decided is the proven outcome of an event.
type Decided struct {
	Position Position
	Height   uint64
	Time     time.Time
	ID       Hash
	Outcome  Outcome
	// Event is nil for a rejected event. Its texts may contain any character, so escape them before showing them.
	Event *Event
}

// An eventRecord has the first fields of a value on `control.events.v1`.
type eventRecord struct {
	EventID     []byte
	Outcome     Outcome
	DecidedAtMs uint64
}

// Events yields each decided event after a position. The loop continues after a [*Gap], and ends after any other error.
func (h *Home) Events(ctx context.Context, after Position) iter.Seq2[Decided, error] {
	return func(yield func(Decided, error) bool) {
		for record, err := range h.Records(ctx, "control.events.v1", after) {
			var decided Decided
			if err == nil {
				decided, err = decidedOf(record)
			}
			if !yield(decided, err) || isFinal(err) {
				return
			}
		}
	}
}

func isFinal(err error) bool {
	_, isGap := err.(*Gap)
	return err != nil && !isGap
}

func decidedOf(record Record) (Decided, error) {
	var value eventRecord
	if !readMessage(record.Value, reflect.ValueOf(&value).Elem()) || len(value.EventID) != len(Hash{}) {
		return Decided{}, refuse("record.malformed", "the proven record of an event needs a newer module")
	}
	decided := Decided{record.Position, record.Height, time.UnixMilli(int64(value.DecidedAtMs)), Hash(value.EventID), value.Outcome, nil}
	if len(record.Event) == 0 {
		return decided, nil
	}
	event, err := DecodeEvent(record.Event)
	decided.Event = &event
	return decided, err
}

// Verdict is an analyst's verdict, with the event that it judges.
type Verdict struct {
	Decided
	// Label is `confirm`, `refute` or `false_positive`.
	Label    string
	JudgedID Hash
	Judged   *Event
	// Lacks is empty if Judged is whole, and `payload` if the nodes give it without its payload. If Judged is nil, Lacks is
	// `expired` for an event that the nodes have pruned, `forbidden` if the client may not read it, and otherwise `unknown`.
	// No proof backs these words.
	Lacks string
}

var verdictLabels = map[string]string{
	"Verdict.Confirm.v1": "confirm", "Verdict.Refute.v1": "refute", "Verdict.FalsePositive.v1": "false_positive",
}

// Verdicts works like [Home.Events], but yields only the analysts' verdicts.
//
// A verdict names the judged event by its id, which is the hash of its content. No node can therefore supply another event.
func (h *Home) Verdicts(ctx context.Context, after Position) iter.Seq2[Verdict, error] {
	return func(yield func(Verdict, error) bool) {
		asked := h.newNodes(nil)
		for decided, err := range h.Events(ctx, after) {
			verdict := Verdict{Decided: decided}
			if err == nil {
				if decided.Event == nil || verdictLabels[decided.Event.Type] == "" {
					continue
				}
				verdict.Label = verdictLabels[decided.Event.Type]
				if verdict.JudgedID, err = ParseHash(strings.TrimPrefix(decided.Event.Resource, "urn:cybermesh:event:")); err == nil {
					err = verdict.fetchJudged(ctx, asked)
				}
			}
			if !yield(verdict, err) || isFinal(err) {
				return
			}
		}
	}
}

// fetchJudged asks every node before anything counts as lacking.
func (v *Verdict) fetchJudged(ctx context.Context, asked nodes) error {
	statuses, failure := map[int]int{}, errNoNode
	for _, node := range slices.Clone(asked) {
		event, status, err := fetchEvent(ctx, node, v.JudgedID)
		switch statuses[status]++; {
		case err != nil:
			// The next verdict need not wait for this node.
			failure = err
			asked.moveToEnd(node)
		case event.Tenant != v.Event.Tenant:
			// The chain records a verdict about any id, so an analyst could otherwise label another tenant's events.
			v.Lacks = "unknown"
			return nil
		case event.IsPayloadLeftOut():
			v.Judged, v.Lacks = event, "payload"
		default:
			v.Judged, v.Lacks = event, ""
			return nil
		}
	}

	refused := statuses[http.StatusGone] + statuses[http.StatusForbidden] + statuses[http.StatusOK] + statuses[http.StatusNotFound]
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case v.Judged != nil:
	case refused <= (len(asked)-1)/3:
		// Up to f nodes may lie, so their refusals alone must not cost a label.
		return fmt.Errorf("too few nodes answer for the event %s: %w", v.JudgedID, failure)
	case statuses[http.StatusGone] > 0:
		v.Lacks = string(Expired)
	case statuses[http.StatusForbidden] > 0:
		// A refusal is no error, because the verdict of another tenant would then stop the follower for good.
		v.Lacks = "forbidden"
	default:
		v.Lacks = "unknown"
	}
	return nil
}

// fetchEvent returns a proven event, and the status of the node's answer. The status is 0 without a valid answer.
func fetchEvent(ctx context.Context, node *rows, id Hash) (*Event, int, error) {
	body, err := node.getAs(ctx, "/v1/events/"+id.String(), "application/octet-stream")
	if refused, isRefused := errors.AsType[*statusError](err); isRefused {
		return nil, refused.status, err
	} else if err != nil {
		return nil, 0, err
	}
	receipt, err := VerifyReceipt(body, node.chain, nil)
	if err != nil {
		return nil, 0, err
	}
	// The receipt of a redriven event proves the redrive, which has no id.
	if receipt.Event == nil || receipt.ID != id {
		return nil, http.StatusOK, refuse("receipt.transaction", "the receipt is of another item")
	}
	return &receipt.Event.Event, http.StatusOK, nil
}
