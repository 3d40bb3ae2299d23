package cybermesh

import (
	"bytes"
	"cmp"
	"math"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protowire"
)

const (
	eventBytesMax = 64 << 10
	textBytesMax  = 256
	eventFields   = 25
	// JSON numbers represent times up to this one exactly.
	timeMsMax = 1<<53 - 1
)

// Event is a producer's message about one subject. The file event.proto documents the fields.
type Event struct {
	Type          string
	SchemaVersion uint32
	Network       string
	Tenant        string
	Producer      []byte
	Stream        uint32
	Seq           uint64
	CreatedAtMs   uint64
	EntityKind    string
	EntityValue   string
	Resource      string
	SeverityID    uint32
	ConfidenceBP  uint32
	Trace         *Trace
	Layer         uint32
	DeviceID      string
	Clearance     uint32
	TLP           int32
	ContentType   string
	Payload       []byte
	ContentSHA256 []byte
	Encryption    *Encryption
	Custody       []CustodyHop
	Labels        []Label
	Title         string

	received []byte
}

// Label is an attribute that policies can read.
type Label struct{ Name, Value string }

// Trace correlates an event with other systems.
type Trace struct{ CorrelationID, User, TenantUser, Device, Traceparent string }

// Encryption describes an encrypted payload.
type Encryption struct {
	Scheme                   uint32
	Recipient, Encapsulation []byte
	Reader, Person           string
}

// CustodyHop is a step in a chain of custody. Validators verify its signatures, and this package does not.
type CustodyHop struct {
	KID        []byte
	AtMs       uint64
	Note       string
	Signatures []Signature
}

// Signature is the signature of one key of a key list.
type Signature struct {
	KID       []byte
	Algorithm int32
	Bytes     []byte
}

// Bytes returns the encoded event. A decoded event keeps the received bytes, with the fields that the module does not know,
// even if the caller changes it.
func (e Event) Bytes() []byte {
	if e.received != nil {
		return e.received
	}
	return encodeProto(e)
}

// ID returns the hash of [Event.Bytes], which covers the payload's hash instead of the payload.
func (e Event) ID() Hash { return eventID(e.Bytes()) }

func eventID(data []byte) Hash {
	covered, _ := withoutPayload(data)
	return tagged("event-id", covered)
}

// IsPayloadLeftOut reports whether the event had a payload that its receipt leaves out.
func (e Event) IsPayloadLeftOut() bool { return len(e.Payload) == 0 && !e.hasItsPayload() }

func (e Event) hasItsPayload() bool {
	hash := plainHash(e.Payload)
	return bytes.Equal(e.ContentSHA256, hash[:])
}

// The events of agents and the reports of sources need a bundle of their own.
func (e Event) isUnnumbered() bool {
	return e.Type == "Agent.Enrol.v1" || e.Type == "Agent.Enforced.v1" || e.Type == "Source.Report.v1"
}

type payloadRule bool

const payloadRequired, payloadOptional payloadRule = true, false

// readEvent checks only the framing and the payload's hash, which suffices for a decided event.
func readEvent(data []byte, rule payloadRule) (Event, error) {
	event := Event{received: data}
	if _, isFramed := withoutPayload(data); !isFramed || !readMessage(data, reflect.ValueOf(&event).Elem()) {
		return event, errMalformedEvent
	}
	isLeftOut := rule == payloadOptional && len(event.Payload) == 0 && len(event.ContentSHA256) == len(Hash{})
	if !isLeftOut && !event.hasItsPayload() {
		return event, refuse("event.content_hash", "the payload does not match content_sha256")
	}
	return event, nil
}

var errMalformedEvent = refuse("event.malformed", "the input is not the canonical encoding of an event")

// admitEvent makes a node's checks of a new event, so that one bad event does not get its whole bundle refused.
func admitEvent(data []byte, bytesMax int) (Event, error) {
	if len(data) > bytesMax {
		return Event{}, refuse("event.too_large", "the event has %d bytes, but may have at most %d", len(data), bytesMax)
	}
	event, err := readEvent(data, payloadRequired)
	later, isCanonical := bytes.CutPrefix(data, encodeProto(event))
	next, _, _ := protowire.ConsumeTag(later)
	if err == errMalformedEvent || !isCanonical || len(later) > 0 && next <= eventFields {
		return event, errMalformedEvent
	}
	return event, cmp.Or(event.checkFields(), err)
}

var (
	eventType  = regexp.MustCompile(`^[A-Z][A-Za-z0-9]*\.[A-Z][A-Za-z0-9]*\.v[1-9][0-9]{0,4}$`)
	entityKind = regexp.MustCompile(`^[a-z0-9_]{1,32}$`)
	labelName  = regexp.MustCompile(`^[a-z][a-z0-9_]{0,63}$`)
	shortName  = regexp.MustCompile(`^[A-Za-z0-9._-]{1,64}$`)
	pseudonym  = regexp.MustCompile(`^p-[0-9a-f]{24}$`)
	// The ranges of the characters that hide or reorder others.
	hidingRanges = [][2]rune{
		{0, 0x1f}, {0x7f, 0x9f}, {0xad, 0xad}, {0x600, 0x605}, {0x61c, 0x61c}, {0x6dd, 0x6dd}, {0x70f, 0x70f},
		{0x890, 0x891}, {0x8e2, 0x8e2}, {0x180e, 0x180e}, {0x200b, 0x200f}, {0x2028, 0x202e}, {0x2060, 0x206f},
		{0xfdd0, 0xfdef}, {0xfeff, 0xfeff}, {0xfff9, 0xfffb}, {0x110bd, 0x110bd}, {0x110cd, 0x110cd}, {0x13430, 0x1343f},
		{0x1bca0, 0x1bca3}, {0x1d173, 0x1d17a}, {0xe0001, 0xe0001}, {0xe0020, 0xe007f}, {0xe0100, 0xe01ef},
	}
)

func isPrintable(text string, least, most int) bool {
	return least <= len(text) && len(text) <= most && !strings.ContainsFunc(text, func(c rune) bool { return c < ' ' || c > '~' })
}

func isClean(text string, least, most int) bool {
	return least <= len(text) && len(text) <= most && utf8.ValidString(text) && !strings.ContainsFunc(text, isHiding)
}

func isHiding(c rune) bool {
	return c&0xfffe == 0xfffe || slices.ContainsFunc(hidingRanges, func(r [2]rune) bool { return r[0] <= c && c <= r[1] })
}

func (e Event) checkFields() error {
	rules := []struct {
		field string
		holds bool
	}{
		{"type", len(e.Type) <= textBytesMax && eventType.MatchString(e.Type)},
		{"schema_version", e.SchemaVersion > 0},
		{"network", isPrintable(e.Network, 1, 64)},
		{"tenant", isPrintable(e.Tenant, 1, 64)},
		{"producer", len(e.Producer) == len(Hash{})},
		{"seq", 1 <= e.Seq && e.Seq <= math.MaxInt64},
		{"created_at_ms", e.CreatedAtMs <= timeMsMax},
		{"entity_kind", entityKind.MatchString(e.EntityKind)},
		{"entity_value", isPrintable(e.EntityValue, 1, textBytesMax)},
		{"resource", e.Resource == "" || strings.HasPrefix(e.Resource, "urn:") && isClean(e.Resource, 5, textBytesMax)},
		{"severity_id", e.SeverityID <= 6 || e.SeverityID == 99},
		{"confidence_bp", e.ConfidenceBP <= 10_000},
		{"device_id", isClean(e.DeviceID, 0, textBytesMax)},
		{"tlp", 0 <= e.TLP && e.TLP <= 5},
		{"content_type", isClean(e.ContentType, min(len(e.Payload), 1), 128)},
		{"content_sha256", len(e.ContentSHA256) == len(Hash{})},
		{"title", isClean(e.Title, 0, textBytesMax)},
		{"labels", areValidLabels(e.Labels)},
		{"trace", e.Trace == nil || e.Trace.isValid()},
		{"encryption", e.Encryption == nil || e.Encryption.isValid()},
		{"custody", len(e.Custody) <= 16 && !slices.ContainsFunc(e.Custody, CustodyHop.isInvalid)},
	}
	for _, rule := range rules {
		if !rule.holds {
			return refuse("event.field", "the event's field %s is invalid", rule.field)
		}
	}
	return nil
}

func areValidLabels(labels []Label) bool {
	size, previous := 0, ""
	for _, label := range labels {
		if label.Name <= previous || !labelName.MatchString(label.Name) || !isClean(label.Value, 1, textBytesMax) {
			return false
		}
		size, previous = size+len(label.Name)+len(label.Value), label.Name
	}
	return len(labels) <= 16 && size <= 1024
}

func (t Trace) isValid() bool {
	isDirty := func(text string) bool { return !isClean(text, 0, textBytesMax) }
	return !slices.ContainsFunc([]string{t.CorrelationID, t.User, t.TenantUser, t.Device}, isDirty) &&
		(t.Traceparent == "" || isPrintable(t.Traceparent, 55, 55))
}

func (e Encryption) isValid() bool {
	return e.Scheme == 1 && len(e.Recipient) == 32 && len(e.Encapsulation) == encapsulationBytes && shortName.MatchString(e.Reader) &&
		(e.Person == "" || pseudonym.MatchString(e.Person))
}

func (h CustodyHop) isInvalid() bool {
	return h.AtMs > timeMsMax || !isClean(h.Note, 0, textBytesMax) || len(h.Signatures) == 0 ||
		checkSignatureList(h.Signatures, h.KID) != nil
}

// checkSignatureList checks the order and the lengths, and that every signature names the signer.
func checkSignatureList(signatures []Signature, signer []byte) error {
	var previous []byte
	for _, signature := range signatures {
		scheme, place := algorithms[signature.Algorithm], append(bytes.Clone(signature.KID), byte(signature.Algorithm))
		if scheme == nil || len(signature.Bytes) != scheme.SignatureSize() || len(signature.KID) != len(Hash{}) ||
			bytes.Compare(previous, place) >= 0 {
			return refuse("authn.deny.signature_list", "a signature is malformed or out of order")
		}
		previous = place
	}
	if slices.ContainsFunc(signatures, func(s Signature) bool { return !bytes.Equal(s.KID, signer) }) {
		return refuse("authn.deny.other_key", "a signature names a key other than the signer's")
	}
	return nil
}
