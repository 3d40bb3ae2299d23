// Package cybermesh sends signed events to a CyberMesh cluster, follows its records, and verifies its receipts.
//
// A [Producer] numbers, bundles and signs events, and writes them to Kafka. [Home.Rules], [Home.Events] and [Home.Verdicts]
// follow the cluster, and [VerifyReceipt] proves the outcome of one event offline. They trust only the genesis hash.
//
// A [Reader] encrypts payloads, and [ReaderKeys] decrypt them.
//
// Invalid input yields a [*Refusal]. The files verification.md and wire.md in docs/spec specify all formats.
package cybermesh

import (
	"errors"
	"fmt"
)

// Refusal says why an input is invalid.
type Refusal struct {
	// Code is a stable name from docs/reference/codes.md.
	Code string
	Note string
}

func (r *Refusal) Error() string { return r.Code + ": " + r.Note }

func refuse(code, format string, arguments ...any) error {
	return &Refusal{code, fmt.Sprintf(format, arguments...)}
}

// CodeOf returns the code of a refusal, or the empty string for any other error.
func CodeOf(err error) string {
	if refusal, ok := errors.AsType[*Refusal](err); ok {
		return refusal.Code
	}
	return ""
}

// Outcome is the result of a decided transaction.
type Outcome uint32

// String returns the name of the outcome, such as `event.applied`, or the number of an unknown one.
func (o Outcome) String() string {
	if name, ok := outcomes[o]; ok {
		return name
	}
	return fmt.Sprint(uint32(o))
}

// IsApplied reports whether a producer's event took effect. An unknown outcome never counts as applied.
func (o Outcome) IsApplied() bool { return o == 1 || o == 4 || o == 26 || o == 60 }

// The codes of the classes `final` and `author`. A test compares them with proto/codes.toml.
var outcomes = map[Outcome]string{
	1: "event.applied", 2: "event.seq_used", 3: "event.dated_ahead", 4: "event.applied_late", 5: "event.subject",
	6: "event.type_reserved", 7: "executor_fault", 8: "event.seq_taken", 9: "agent.applied",
	10: "producer.quarantined", 11: "policy.denied", 12: "command.expired", 13: "command.overtaken",
	14: "command.too_many", 20: "verdict.resource", 23: "verdict.own", 26: "verdict.recorded", 30: "rule.request",
	31: "rule.scope", 32: "rule.subject", 33: "rule.protected", 34: "rule.unknown", 35: "rule.full",
	36: "rule.tenant", 37: "rule.pending_unknown", 38: "rule.own_request", 40: "governance.applied",
	41: "governance.repeated", 42: "governance.expired", 43: "governance.key_exists", 44: "governance.key_unknown",
	45: "governance.key_unsound", 46: "governance.set_unsafe", 47: "governance.administrators_unsafe",
	48: "governance.parameter", 49: "governance.too_often", 50: "governance.stale_revision",
	51: "governance.role_fixed", 52: "governance.role_unknown", 53: "governance.role_cycle",
	54: "governance.role_limit", 55: "governance.policy", 56: "governance.reader",
	57: "governance.upgrade_old", 58: "governance.upgrade_unsupported",
	60: "redrive.applied", 61: "redrive.proof",
	62: "redrive.repeated", 63: "redrive.attempt", 65: "redrive.rejected", 66: "redrive.full",
	70: "evidence.applied", 71: "evidence.repeated", 72: "evidence.epoch", 80: "report.applied", 81: "report.stale",
	90: "authn.deny.revoked", 91: "authn.deny.demand_raised", 92: "authz.deny.type", 93: "authz.deny.tenant",
	94: "event.window_full", 95: "event.too_many_streams", 96: "governance.quorum_lost", 97: "redrive.root_unknown",
	140: "agent.request", 141: "agent.repeated", 142: "agent.name_taken", 143: "agent.key", 144: "agent.unknown",
	145: "agent.too_often", 146: "agent.clock", 147: "source.too_many", 148: "source.unknown",
	150: "ticket.unknown", 151: "ticket.scope", 152: "ticket.used_up",
	153: "ticket.expired", 154: "ticket.withdrawn",
}
