package cybermesh

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/hdevalence/ed25519consensus"
)

const (
	bundleEventsMax = 256
	bundleBytesMax  = 256 << 10
	// A bundle of this size fits a batch of every chain.
	bundleBytesSafe = 128 << 10
	// The limit covers the signatures, the nonce and the path of one event.
	proofBytesMax = 16 << 10
	nonceBytes    = 16
	// The limit for a decided event leaves room for later algorithms.
	signaturesReadMax = 16
)

type bundleMessage struct {
	Events     [][]byte
	Signatures []Signature
	Nonces     []byte
}

type signedEventMessage struct {
	Event         []byte
	Signatures    []Signature
	Nonce         []byte
	Index, Others uint32
	Path          []byte
}

// Seal is a producer's claim to a bundle: the number of its events, their Merkle root, and the signatures over both.
type Seal struct {
	Producer   []byte
	Count      int
	Root       Hash
	Signatures []Signature
}

// Bundle is 1 to 256 consecutive events of one stream under one signature.
type Bundle struct {
	Events []Event
	Seal   Seal
}

// SignedEvent is one event with the seal of its bundle, as receipts and dead letters carry it.
type SignedEvent struct {
	Event Event
	Nonce []byte
	Seal  Seal
}

// SignBundle signs events whose fields are all filled in. A [Producer] also chooses the numbers and the bundles.
func SignBundle(keys *Keys, events []Event) []byte {
	message := bundleMessage{Nonces: make([]byte, nonceBytes*len(events))}
	must(rand.Read(message.Nonces))
	for _, event := range events {
		message.Events = append(message.Events, encodeProto(event))
	}
	seal := Seal{Count: len(events), Root: message.root()}
	message.Signatures = keys.sign(pae("bundle", seal.statement()))
	return encodeProto(message)
}

func (m bundleMessage) root() Hash {
	leaves := make([]Hash, len(m.Events))
	for i, event := range m.Events {
		leaves[i] = leafInBundle(event, m.Nonces[i*nonceBytes:][:nonceBytes])
	}
	return rootOf(leaves)
}

func leafInBundle(event, nonce []byte) Hash {
	id := eventID(event)
	return leafHash(id[:], nonce)
}

// DecodeBundle runs all checks that need no keys. [Seal.Verify] checks the signatures.
func DecodeBundle(data []byte) (*Bundle, error) {
	var message bundleMessage
	if err := decodeProto(data, bundleBytesMax, "event", &message); err != nil {
		return nil, err
	}
	if err := checkCounts(len(message.Signatures), len(message.Events)); err != nil {
		return nil, err
	}
	if len(message.Nonces) != nonceBytes*len(message.Events) {
		return nil, refuse("event.bundle", "the bundle does not have 16 bytes of nonce for each event")
	}
	var events []Event
	for i, encoded := range message.Events {
		event, err := admitEvent(encoded, eventBytesMax)
		if err == nil && i > 0 && !event.mayFollow(events[i-1]) {
			err = refuse("event.bundle", "the event does not continue the stream of the previous event")
		}
		if err != nil {
			return nil, fmt.Errorf("event %d of %d: %w", i+1, len(message.Events), err)
		}
		events = append(events, event)
	}
	if err := checkSignatureList(message.Signatures, events[0].Producer); err != nil {
		return nil, err
	}
	return &Bundle{events, Seal{events[0].Producer, len(events), message.root(), message.Signatures}}, nil
}

func (e Event) mayFollow(previous Event) bool {
	return e.Network == previous.Network && e.Tenant == previous.Tenant && bytes.Equal(e.Producer, previous.Producer) &&
		e.Stream == previous.Stream && e.Seq == previous.Seq+1 && !e.isUnnumbered() && !previous.isUnnumbered()
}

func checkCounts(signatures, events int) error {
	switch {
	case signatures == 0:
		return refuse("event.unsigned", "the event has no signature")
	case signatures > signaturesMax:
		return refuse("authn.deny.signature_list", "the event has %d signatures", signatures)
	case events < 1 || events > bundleEventsMax:
		return refuse("event.bundle", "the bundle has %d events, but may have 1 to %d", events, bundleEventsMax)
	}
	return nil
}

// DecodeSignedEvent checks the framing and the payload's hash. [Seal.Verify] checks the signatures.
func DecodeSignedEvent(data []byte) (*SignedEvent, error) {
	return decodeSignedEvent(data, payloadRequired)
}

func decodeSignedEvent(data []byte, rule payloadRule) (*SignedEvent, error) {
	const signaturesField = 2
	if countFields(data, signaturesField) > signaturesReadMax {
		return nil, refuse("authn.deny.signature_list", "the event has too many signatures")
	}
	var message signedEventMessage
	if err := decodeProto(data, itemBytesMax, "event", &message); err != nil {
		return nil, err
	}
	count := int64(message.Others) + 1
	if count > bundleEventsMax || len(message.Nonce) != nonceBytes {
		return nil, refuse("event.bundle", "the bundle has too many events, or the nonce does not have 16 bytes")
	}
	event, err := readEvent(message.Event, rule)
	if err != nil {
		return nil, err
	}
	path, isWhole := hashesOf(slices.Collect(slices.Chunk(message.Path, len(Hash{}))))
	root, err := rootByPath(leafInBundle(message.Event, message.Nonce), uint64(message.Index), uint64(count), path)
	if err != nil || !isWhole {
		return nil, refuse("event.bundle", "the index or the path does not fit the number of events")
	}
	return &SignedEvent{event, message.Nonce, Seal{event.Producer, int(count), root, message.Signatures}}, nil
}

func (s Seal) statement() []byte {
	return append(binary.BigEndian.AppendUint16(nil, uint16(s.Count)), s.Root[:]...)
}

func (s Seal) hash() Hash {
	return tagged("seal", s.statement(), encodeProto(bundleMessage{Signatures: s.Signatures}))
}

// Demand names the signatures that the registry requires of a producer.
type Demand uint8

const (
	// AllKeys requires a signature of every key.
	AllKeys Demand = 1
	// Ed25519Only requires only that signature. Any other signature that is present must still be valid.
	Ed25519Only Demand = 2
)

// Verify checks the signatures against the producer's keys.
func (s Seal) Verify(keys KeyList, demand Demand) error {
	if kid := keys.KID(); !bytes.Equal(kid[:], s.Producer) {
		return refuse("authn.deny.unknown_key", "the keys do not belong to the event's producer")
	}
	if err := checkSignatureList(s.Signatures, s.Producer); err != nil {
		return err
	}
	for _, key := range keys {
		isRequired := demand != Ed25519Only || key.Algorithm == algorithmEd25519
		if isRequired && !slices.ContainsFunc(s.Signatures, func(s Signature) bool { return s.Algorithm == key.Algorithm }) {
			return refuse("authn.deny.half_missing", "a required signature is missing")
		}
	}
	if slices.ContainsFunc(s.Signatures, func(s Signature) bool { return keys.key(s.Algorithm) == nil }) {
		return refuse("authn.deny.algorithm", "a signature uses an algorithm for which the producer has no key")
	}
	message := pae("bundle", s.statement())
	isInvalid := func(s Signature) bool {
		if s.Algorithm == algorithmEd25519 {
			return !ed25519consensus.Verify(keys.key(s.Algorithm), message, s.Bytes)
		}
		return !isValidMLDSA(s.Algorithm, keys.key(s.Algorithm), message, s.Bytes)
	}
	if keys.key(algorithmEd25519) == nil || slices.ContainsFunc(s.Signatures, isInvalid) {
		return refuse("authn.deny.signature", "a signature of the producer is invalid")
	}
	return nil
}
