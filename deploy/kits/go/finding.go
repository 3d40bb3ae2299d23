package cybermesh

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"
)

const (
	evidenceType    = "application/vnd.cybermesh.evidence.v1+json"
	evidenceTextMax = 1024
)

// The owner of an address in global unicast has its whole /64. In Teredo, strangers share one.
var globalUnicast, teredo = netip.MustParsePrefix("2000::/3"), netip.MustParsePrefix("2001::/32")

// Confidence rounds a model's confidence, from 0 to 1, to the basis points of [Event.ConfidenceBP]. Any other number, or NaN,
// gives a value that Send refuses.
func Confidence(fraction float64) uint32 {
	if !(fraction >= 0 && fraction <= 1) {
		return 10_001
	}
	// The conversion keeps a fused multiply-add from rounding differently than the other producers.
	return uint32(float64(fraction*10_000) + 0.5)
}

// Evidence describes an artifact, such as a packet capture, that supports an anomaly.
type Evidence struct {
	// Summary is one line that says what the artifact shows.
	Summary string
	// SHA256 and Location identify the artifact, and may be empty. CyberMesh never fetches it.
	SHA256   Hash
	Location string
	// Supports is the id of the anomaly. Without an id, the evidence supports the anomalies with its Trace.CorrelationID.
	Supports Hash
	// Details has your own fields, as any value that encoding/json can write.
	Details any
}

// WithEvidence returns the event with this evidence as its payload. The event needs a type such as `Evidence.Captured.v1`, and
// the subject of the anomaly.
func (e Event) WithEvidence(evidence Evidence) (Event, error) {
	if !strings.HasPrefix(e.Type, "Evidence.") || len(e.Payload) > 0 || e.Resource != "" && evidence.Supports != (Hash{}) {
		return Event{}, refuse("event.field", "evidence needs a type such as Evidence.Captured.v1, and sets payload and resource itself")
	}
	if !isClean(evidence.Summary, 1, evidenceTextMax) || !isClean(evidence.Location, 0, evidenceTextMax) {
		return Event{}, refuse("event.field", "summary and location are single lines of at most 1,024 bytes, and the summary is required")
	}

	content := struct {
		Summary  string `json:"summary"`
		SHA256   string `json:"sha256,omitempty"`
		Location string `json:"location,omitempty"`
		Details  any    `json:"details,omitempty"`
	}{Summary: evidence.Summary, Location: evidence.Location, Details: evidence.Details}
	if evidence.SHA256 != (Hash{}) {
		content.SHA256 = evidence.SHA256.String()
	}
	if evidence.Supports != (Hash{}) {
		e.Resource = "urn:cybermesh:event:" + evidence.Supports.String()
	}

	var payload bytes.Buffer
	encoder := json.NewEncoder(&payload)
	encoder.SetEscapeHTML(false)
	if err := encoder.Encode(content); err != nil {
		return Event{}, fmt.Errorf("the details of the evidence are not JSON: %w", err)
	}
	e.Payload, e.ContentType = bytes.TrimSpace(payload.Bytes()), evidenceType
	return e, nil
}

// WithCustody returns the event with one more hop in its chain of custody, which a registered key signs now. The hop covers the
// payload, so set the payload or the evidence first.
func (e Event) WithCustody(keys *Keys, note string) Event {
	kid := keys.Public().KID()
	hop := CustodyHop{KID: kid[:], AtMs: uint64(time.Now().UnixMilli()), Note: note}
	if len(e.Custody) > 0 {
		// A custodian whose clock is behind must not invalidate the chain.
		hop.AtMs = max(hop.AtMs, e.Custody[len(e.Custody)-1].AtMs)
	}
	hop.Signatures = keys.sign(hop.statement(e.Payload, e.Custody))
	e.Custody = append(slices.Clone(e.Custody), hop)
	return e
}

// statement returns the bytes that the custodian of a hop signs after the earlier hops.
func (h CustodyHop) statement(payload []byte, earlier []CustodyHop) []byte {
	var before Hash
	if len(earlier) > 0 {
		before = plainHash(encodeProto(earlier[len(earlier)-1]))
	}
	return pae("custody", canonical([]any{plainHash(payload), before, h.KID, h.AtMs, plainHash([]byte(h.Note))}))
}

// widened lets a report about an IPv6 address count for its /64. The value keeps the address, and a command is never widened.
func (e Event) widened() Event {
	address, err := netip.ParseAddr(e.EntityValue)
	isReport := isCovered([]string{"*"}, e.Type) && !e.isUnnumbered() && e.Type != "Person.Erase.v1"
	if isReport && e.EntityKind == "ip" && err == nil && globalUnicast.Contains(address) && !teredo.Contains(address) {
		e.EntityKind, e.EntityValue = "cidr", e.EntityValue+"/64"
	}
	return e
}
