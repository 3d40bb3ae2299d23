// Reports an address with franz-go, a stock Kafka client: go run . 203.0.113.89
package main

import (
	"context"
	"encoding/json"
	"log"
	"os"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	if len(os.Args) != 2 {
		log.Fatal("usage: report ADDRESS")
	}
	address := os.Args[1]
	event, err := json.Marshal(map[string]any{
		"type": "Anomaly.Detected.v1", "entity_kind": "ip", "entity_value": address,
		"severity_id": 5, "confidence": 0.93,
	})
	if err != nil {
		log.Fatal(err)
	}

	// Without a timeout, the client retries forever while the broker is down.
	kafka, err := kgo.NewClient(kgo.SeedBrokers("127.0.0.1:9092"), kgo.RecordDeliveryTimeout(30*time.Second))
	if err != nil {
		log.Fatal(err)
	}
	defer kafka.Close()

	record := &kgo.Record{Topic: "ai.anomalies.json", Key: []byte(address), Value: event}
	if err := kafka.ProduceSync(context.Background(), record).FirstErr(); err != nil {
		log.Fatalf("cannot report %s: %v", address, err)
	}
}
