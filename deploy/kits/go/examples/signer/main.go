// The detector reports addresses as findings. The detector has no key: `cybermesh gateway` numbers and signs each
// event, and a stock Kafka client writes the signed bytes.
//
//	go run ./examples/signer -signer signer.sock -broker 127.0.0.1:9092 203.0.113.7
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

const topic = "ai.anomalies.v1"

// The timeout covers the signing and the delivery of one event.
const timeout = time.Minute

// A finding has the field names of event.proto. The gateway adds the producer, the stream and the sequence number.
type finding struct {
	Type         string `json:"type"`
	Network      string `json:"network"`
	Tenant       string `json:"tenant"`
	EntityKind   string `json:"entity_kind"`
	EntityValue  string `json:"entity_value"`
	SeverityID   int    `json:"severity_id"`
	ConfidenceBP int    `json:"confidence_bp"`
	Title        string `json:"title,omitempty"`
	// Policies read the labels.
	Labels map[string]string `json:"labels,omitempty"`
}

func main() {
	socket := flag.String("signer", "signer.sock", "socket of cybermesh gateway")
	broker := flag.String("broker", "127.0.0.1:9092", "host and port of a Kafka broker")
	network := flag.String("network", "cybermesh", "network of the chain")
	tenant := flag.String("tenant", "acme", "tenant of the gateway's key")
	flag.Parse()
	log.SetFlags(0)

	dial := func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", *socket)
	}
	signer := &http.Client{Transport: &http.Transport{DialContext: dial}, Timeout: timeout}
	kafka, err := kgo.NewClient(kgo.SeedBrokers(*broker), kgo.RecordDeliveryTimeout(timeout))
	if err != nil {
		log.Fatal(err)
	}
	defer kafka.Close()

	for _, address := range flag.Args() {
		signed, id, err := sign(signer, finding{
			Type: "Anomaly.Detected.v1", Network: *network, Tenant: *tenant,
			EntityKind: "ip", EntityValue: address, SeverityID: 4, ConfidenceBP: 9000,
			Title: "Password guessing", Labels: map[string]string{"service": "ssh"},
		})
		if err != nil {
			log.Fatalf("cannot sign the finding about %s: %v", address, err)
		}
		record := &kgo.Record{Topic: topic, Key: []byte(address), Value: signed}
		if err := kafka.ProduceSync(context.Background(), record).FirstErr(); err != nil {
			log.Fatalf("cannot write the event %s: %v", id, err)
		}
		fmt.Println(id)
	}
}

// The function returns the signed event and its id. Each call uses a sequence number, so a failed write must be
// repeated with the same bytes.
func sign(signer *http.Client, event finding) ([]byte, string, error) {
	request, err := json.Marshal(event)
	if err != nil {
		return nil, "", err
	}
	response, err := signer.Post("http://signer/v1/sign", "application/json", bytes.NewReader(request))
	if err != nil {
		return nil, "", err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(response.Body)
	if err != nil {
		return nil, "", err
	}
	if response.StatusCode != http.StatusOK {
		return nil, "", fmt.Errorf("%s: %s", response.Status, body)
	}
	return body, response.Header.Get("Cybermesh-Event-Id"), nil
}
