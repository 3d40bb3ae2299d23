package cybermesh

import (
	"crypto/ed25519"
	"math"
	"slices"
	"strings"
	"testing"
)

func TestConfidenceIsRoundedAndAMistakeStaysInvalid(t *testing.T) {
	for fraction, expected := range map[float64]uint32{0: 0, 0.93: 9300, 0.49995: 5000, 1: 10_000, 93: 10_001, -0.1: 10_001} {
		if found := Confidence(fraction); found != expected {
			t.Errorf("%v gives %d", fraction, found)
		}
	}
	if Confidence(math.NaN()) <= 10_000 {
		t.Error("NaN is a valid confidence")
	}
}

func TestEvidenceHasTheSameBytesAsInTheJSONForm(t *testing.T) {
	anomaly := must(ParseHash(strings.Repeat("ab", 32)))
	evidence := Evidence{Summary: "A <b>", SHA256: Hash{1}, Location: "s3://pcaps/1", Supports: anomaly, Details: map[string]int{"packets": 7}}
	event := must(Event{Type: "Evidence.Captured.v1"}.WithEvidence(evidence))
	expected := `{"summary":"A <b>","sha256":"01` + strings.Repeat("0", 62) + `","location":"s3://pcaps/1","details":{"packets":7}}`
	if string(event.Payload) != expected || event.Resource != "urn:cybermesh:event:"+anomaly.String() {
		t.Errorf("the event has %s and %s", event.Payload, event.Resource)
	}

	if _, err := finding(1).WithEvidence(evidence); err == nil {
		t.Error("an anomaly carries evidence")
	}
	if _, err := (Event{Type: "Evidence.Captured.v1"}).WithEvidence(Evidence{Summary: "a\nb"}); err == nil {
		t.Error("a summary has two lines")
	}
}

func TestCustodyHopExtendsTheChainOfTheVectors(t *testing.T) {
	vectors := loadVectors("event")
	v := vectors[slices.IndexFunc(vectors, func(v vector) bool { return v.text("name") == "custody of two hops" })]
	own := producerConfig(t, nil).Keys
	event := must(DecodeBundle(v.bytes("bytes"))).Events[0].WithCustody(own, "read")

	custodians := map[Hash]KeyList{own.Public().KID(): own.Public()}
	for _, encoded := range v.list("custody") {
		custodians[decoded[KeyList](encoded).KID()] = decoded[KeyList](encoded)
	}
	for index, hop := range event.Custody {
		key := custodians[Hash(hop.KID)].key(algorithmEd25519)
		if !ed25519.Verify(key, hop.statement(event.Payload, event.Custody[:index]), hop.Signatures[0].Bytes) {
			t.Errorf("hop %d does not verify", index)
		}
	}
	if len(event.Custody) != 3 {
		t.Errorf("the chain has %d hops", len(event.Custody))
	}
}

func TestSendWidensAFindingButNoCommand(t *testing.T) {
	_, kafka := startBroker(t)
	ctx, config := limited(t), producerConfig(t, kafka)
	producer := must(NewProducer(ctx, config))
	for _, line := range []string{"Anomaly.Detected.v1 2001:db8::7", "Rule.Deny.v1 2001:db8::7", "A.B.v1 fd00::7", "A.B.v1 2001:0::7"} {
		name, address, _ := strings.Cut(line, " ")
		must(producer.Send(ctx, Event{Type: name, EntityKind: "ip", EntityValue: address}, nil))
	}
	must(0, producer.Close())

	var subjects []string
	for _, bundle := range readBundles(t, config, 44) {
		for _, event := range bundle {
			subjects = append(subjects, event.EntityKind+" "+event.EntityValue)
		}
	}
	if found := strings.Join(subjects, ", "); found != "cidr 2001:db8::7/64, ip 2001:db8::7, ip fd00::7, ip 2001:0::7" {
		t.Errorf("the subjects are %s", found)
	}
}
