// The detector reports each address in a file as a finding. After a crash it continues at the first line that it has not sent.
//
//	go run ./examples/detector -key edge-1.key addresses.txt
package main

import (
	"bufio"
	"cmp"
	"context"
	"flag"
	"log"
	"os"
	"strconv"

	"cybermesh"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	broker := flag.String("broker", "127.0.0.1:9092", "host and port of a Kafka broker")
	keyFile := flag.String("key", "", "private key file; CYBERMESH_PASSPHRASE opens an encrypted one")
	flag.Parse()
	ctx := context.Background()

	keys, err := cybermesh.OpenKeyFile(*keyFile, os.Getenv("CYBERMESH_PASSPHRASE"))
	check(err)
	input, err := os.Open(flag.Arg(0))
	check(err)
	producer, err := cybermesh.NewProducer(ctx, cybermesh.ProducerConfig{
		Kafka: []kgo.Opt{kgo.SeedBrokers(*broker)}, Topic: "ai.anomalies.v1",
		Keys: keys, Network: "cybermesh", Tenant: "acme", Journal: *keyFile + ".journal",
	})
	check(err)
	sent, err := strconv.Atoi(cmp.Or(string(producer.Resumed()), "0"))
	check(err)

	lines := bufio.NewScanner(input)
	for number := 1; lines.Scan(); number++ {
		if number > sent {
			finding := cybermesh.Event{
				Type: "Anomaly.Detected.v1", EntityKind: "ip", EntityValue: lines.Text(), SeverityID: 3, ConfidenceBP: 9000,
			}
			_, err := producer.Send(ctx, finding, []byte(strconv.Itoa(number)))
			check(err)
		}
	}
	check(cmp.Or(lines.Err(), producer.Flush(ctx), producer.Close()))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
