// The program prints the proven outcome of each decided event, old and new, until Ctrl-C.
//
//	go run ./examples/follow -genesis HASH genesis.cbor
package main

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"log"
	"os"

	"cybermesh"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kversion"
)

func main() {
	broker := flag.String("broker", "127.0.0.1:9092", "host and port of a Kafka broker")
	trusted := flag.String("genesis", "", "trusted hash of the genesis")
	dev := flag.Bool("dev", false, "use the older Kafka protocol that the broker of cybermesh dev needs")
	flag.Parse()
	kafka := []kgo.Opt{kgo.SeedBrokers(*broker)}
	if *dev {
		kafka = append(kafka, kgo.MaxVersions(kversion.V2_3_0()))
	}
	log.Fatal(follow(context.Background(), kafka, *trusted, flag.Arg(0)))
}

func follow(ctx context.Context, kafka []kgo.Opt, trusted, genesisFile string) error {
	chain, hashErr := cybermesh.ParseHash(trusted)
	genesis, fileErr := os.ReadFile(genesisFile)
	if err := cmp.Or(hashErr, fileErr); err != nil {
		return err
	}
	follower, err := cybermesh.Follow(ctx, cybermesh.FollowerConfig{
		Kafka: kafka, Genesis: genesis, Chain: chain, Topics: []string{"control.events.v1"},
	})
	if err != nil {
		return err
	}
	defer follower.Close()
	for {
		record, err := follower.Next(ctx)
		if err != nil {
			return err
		}
		if record.Status != cybermesh.Next {
			log.Printf("%v, offset %d: %s %v", record.Partition, record.Offset, record.Status, record.Refusal)
			continue
		}
		decided, err := cybermesh.DecodeValue[cybermesh.EventRecord](record.Leaf)
		if err != nil {
			return err
		}
		fmt.Printf("%x %s\n", decided.EventID, decided.Outcome)
	}
}
