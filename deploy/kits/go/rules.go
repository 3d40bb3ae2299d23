package cybermesh

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"net/url"
	"reflect"
	"slices"
	"strings"
	"time"
)

// The key and the value of a rule's row have less than 16 KiB, so the proven count bounds the memory of a list.
const ruleRowBytesMax = 16 << 10

var (
	actions = []string{"deny", "allow", "quarantine", "suspend"}
	origins = []string{"requested", "policy", "list", "shared"}
	endings = []string{"expired", "lifted", "refuted", "spared", "stolen_key", "clause_gone", "withdrawn", "unlisted"}
)

// Subject is the normalized subject of an event or a rule.
type Subject struct{ Kind, Value string }

// Rule is a rule, or its end. An action, origin or ending of a later version is a decimal number.
type Rule struct {
	// A later rule with the same Key replaces this one. The key is not printable.
	Key     string
	Subject Subject
	// Action is `deny`, `allow`, `quarantine` or `suspend`. Origin is `requested`, `policy`, `list` or `shared`.
	Action, Scope, Origin string
	Priority              uint32
	Expires               time.Time
	// A list's entry has a List, an automatic rule a Policy and a Clause, and an operator's rule or lift a Reason.
	List, Policy, Clause, Reason string
	// Ending is empty while the rule is active, and otherwise says why it has ended, such as `lifted` or `expired`.
	Ending string
}

// RuleUpdate has all active rules at a height if IsWhole is true, and they replace the earlier ones. Otherwise it has changes.
type RuleUpdate struct {
	Height uint64
	// Cause is [Start], [Change], or the cause of a gap, with its Note. [Unreachable] comes without rules, and every other
	// gap with a new list.
	Cause   Cause
	IsWhole bool
	Rules   []Rule
	Note    string
}

// Rules yields the proven rules that bind a tenant or a path, and then each change. An error ends the loop.
//
// An empty scope stands for the tenant of the directory's producer. After any loss of changes, the follower starts again
// from a proven list.
func (h *Home) Rules(ctx context.Context, scope string) iter.Seq2[RuleUpdate, error] {
	return func(yield func(RuleUpdate, error) bool) {
		if err := h.followRules(ctx, cmp.Or(scope, h.tenant), yield); err != nil {
			yield(RuleUpdate{}, err)
		}
	}
}

func (h *Home) followRules(ctx context.Context, scope string, yield func(RuleUpdate, error) bool) error {
	if scope == "" {
		return errors.New("the directory names no tenant; pass a scope, such as acme")
	}
	f, err := h.newFollower("control.policy.v1")
	if err != nil {
		return err
	}
	defer f.kafka.client.Close()

	scopes := scopesThatBind(scope)
	for next := (&RuleUpdate{Cause: Start, IsWhole: true}); next != nil; {
		err := f.startNow(ctx, "the rules of "+scope, func(node *rows, d *decision) (err error) {
			next.Height = d.Height
			next.Rules, err = listRules(ctx, node, d, scopes)
			return err
		})
		if err != nil || !yield(*next, nil) {
			return err
		}
		if next, err = followChanges(ctx, f, scopes, yield); err != nil {
			return err
		}
	}
	return nil
}

// followChanges yields changes until a loss, and returns the update that the new list completes. It returns nil if the
// caller has left the loop.
func followChanges(ctx context.Context, f *follower, scopes []string, yield func(RuleUpdate, error) bool) (next *RuleUpdate, err error) {
	ended := f.follow(ctx, func(record Record, lack error) bool {
		if gap, isGap := lack.(*Gap); isGap && gap.Cause == Unreachable {
			return yield(RuleUpdate{Height: f.height, Cause: Unreachable, Note: gap.Note}, nil)
		} else if isGap {
			next = &RuleUpdate{Cause: gap.Cause, IsWhole: true, Note: gap.Note}
			return false
		}
		var rule Rule
		if rule, err = ruleOfRecord(record.Value); err != nil || !slices.Contains(scopes, rule.Scope) {
			return err == nil
		}
		return yield(RuleUpdate{Height: record.Height, Cause: Change, Rules: []Rule{rule}}, nil)
	})
	if ended != errStopped {
		return nil, ended
	}
	return next, err
}

// scopesThatBind returns `*` and each prefix of the scope.
func scopesThatBind(scope string) []string {
	scopes, segments := []string{"*"}, strings.Split(scope, "/")
	for count := range segments {
		scopes = append(scopes, strings.Join(segments[:count+1], "/"))
	}
	return slices.Compact(scopes)
}

// listRules returns the rules of these scopes in the state of a proven decision.
func listRules(ctx context.Context, node *rows, d *decision, scopes []string) (rules []Rule, err error) {
	ctx, cancel := context.WithTimeout(ctx, readerAgeMax)
	defer cancel()
	for _, scope := range scopes {
		found, err := listRows(ctx, node, d, scope)
		if err != nil {
			return nil, err
		}
		for _, row := range found {
			rule, err := ruleOfRow(row)
			if err != nil {
				return nil, err
			}
			rules = append(rules, rule)
		}
	}
	return rules, nil
}

func listRows(ctx context.Context, node *rows, d *decision, scope string) ([]stateRow, error) {
	var list *subtreeList
	for from, isMissing := (Hash{}), true; isMissing; from, isMissing = list.wanted() {
		var page struct {
			Entry []byte
			Rows  []stateRow
		}
		body, err := node.get(ctx, fmt.Sprintf("/v1/subtrees/rules/%s?height=%d&from=%s", url.PathEscape(scope), d.Height, from))
		if err = cmp.Or(err, json.Unmarshal(body, &page)); err == nil && list == nil {
			list, err = newSubtreeList([]byte("\x0b"+scope+"\x00"), page.Entry, d.StateRoot)
		}
		if err != nil {
			return nil, err
		}
		if slices.ContainsFunc(page.Rows, func(row stateRow) bool { return len(row.Key)+len(row.Value) > ruleRowBytesMax }) {
			return nil, refuse("wire.too_large", "a row is larger than any rule")
		}
		if err := list.add(page.Rows); err != nil {
			return nil, err
		}
	}
	return list.finish()
}

func ruleOfRow(row stateRow) (Rule, error) {
	var value struct {
		_              struct{} `cbor:",toarray"`
		Subject        [2]string
		Origin, Action int32
		Scope          string
		Priority       uint32
		ExpiresMs      int64
		List           string
		Explanation    []byte
	}
	if err := cborDecoder.Unmarshal(row.Value, &value); err != nil {
		return Rule{}, refuse("wire.malformed", "a proven rule needs a newer module: %v", err)
	}
	rule := Rule{
		Key: string(row.Key), Subject: Subject{value.Subject[0], value.Subject[1]}, Action: nameOf(actions, value.Action),
		Scope: value.Scope, Origin: nameOf(origins, value.Origin), Priority: value.Priority,
		Expires: time.UnixMilli(value.ExpiresMs), List: value.List,
	}

	// A later protocol version may change the explanation, and the rule is valid without it.
	var explanation any
	if cborDecoder.Unmarshal(value.Explanation, &explanation) == nil {
		rule.Reason, rule.Clause = string(element[[]byte](explanation, 1)), element[string](explanation, 5, 2)
		if name := element[string](explanation, 5, 0, 1); name != "" {
			rule.Policy = element[string](explanation, 5, 0, 0) + "/" + name
		}
	}
	return rule, nil
}

// element returns the value at a path into nested arrays, or the zero value.
func element[Value any](tree any, path ...int) (value Value) {
	for _, index := range path {
		array, _ := tree.([]any)
		if index >= len(array) {
			return value
		}
		tree = array[index]
	}
	value, _ = tree.(Value)
	return value
}

// A ruleRecord is a value on `control.policy.v1`. The file outbound.proto documents the fields.
type ruleRecord struct {
	Subject                 Subject
	Action                  int32
	Scope                   string
	Origin                  int32
	Lifted                  bool
	Priority                uint32
	MadeAtMs, ExpiresAtMs   uint64
	Reason                  string
	RestsOn                 [][]byte
	RowKey, RowValue, Nonce []byte
	Cause                   struct {
		Policy   string
		Revision uint64
		Clause   string
	}
	Ending int32
	List   string
}

func ruleOfRecord(value []byte) (Rule, error) {
	var record ruleRecord
	if !readMessage(value, reflect.ValueOf(&record).Elem()) {
		return Rule{}, refuse("record.malformed", "a proven rule needs a newer module")
	}
	rule := Rule{
		Key: string(record.RowKey), Subject: record.Subject, Action: nameOf(actions, record.Action), Scope: record.Scope,
		Origin: nameOf(origins, record.Origin), Priority: record.Priority, Expires: time.UnixMilli(int64(record.ExpiresAtMs)),
		List: record.List, Policy: record.Cause.Policy, Clause: record.Cause.Clause, Reason: record.Reason,
	}
	if record.Lifted {
		rule.Ending = nameOf(endings, record.Ending)
	}
	return rule, nil
}

// nameOf returns the name of a number that counts from 1.
func nameOf(names []string, number int32) string {
	if number < 1 || int(number) > len(names) {
		return fmt.Sprint(number)
	}
	return names[number-1]
}
