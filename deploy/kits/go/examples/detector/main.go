// The detector reports each address in a file as a finding. After a crash it continues at the first line that it has not sent.
//
//	go run ./examples/detector addresses.txt
package main

import (
	"bufio"
	"cmp"
	"context"
	"flag"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"cybermesh"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kversion"
)

func main() {
	broker := flag.String("broker", "", "host and port of a Kafka broker, instead of those in CYBERMESH_HOME")
	dev := flag.Bool("dev", false, "use the older Kafka protocol that the broker of cybermesh dev needs")
	flag.Parse()
	home, err := cybermesh.OpenHome()
	if err != nil {
		log.Fatal(err)
	}
	if *broker != "" {
		home.Kafka = []kgo.Opt{kgo.SeedBrokers(*broker)}
	}
	if *dev {
		home.Kafka = append(home.Kafka, kgo.MaxVersions(kversion.V2_3_0()))
	}
	ctx := context.Background()

	config, err := home.Producer(os.Getenv("CYBERMESH_PASSPHRASE"))
	check(err)
	input, err := os.Open(flag.Arg(0))
	check(err)
	check(ping(ctx, home.Kafka))
	producer, err := cybermesh.NewProducer(ctx, config)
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

// ping reports an unreachable broker, for which the producer would wait without end.
func ping(ctx context.Context, kafka []kgo.Opt) error {
	client, err := kgo.NewClient(kafka...)
	if err != nil {
		return err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, 10*time.Second)
	defer cancel()
	if err := client.Ping(ctx); err != nil {
		return fmt.Errorf("cannot reach the broker; check -broker, and pass -dev for `cybermesh dev`: %w", err)
	}
	return nil
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
