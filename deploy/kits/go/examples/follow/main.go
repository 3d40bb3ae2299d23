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
)

func main() {
	broker := flag.String("broker", "127.0.0.1:9092", "host and port of a Kafka broker")
	trusted := flag.String("genesis", "", "trusted hash of the genesis")
	flag.Parse()
	log.Fatal(follow(context.Background(), *broker, *trusted, flag.Arg(0)))
}

func follow(ctx context.Context, broker, trusted, genesisFile string) error {
	chain, hashErr := cybermesh.ParseHash(trusted)
	genesis, fileErr := os.ReadFile(genesisFile)
	if err := cmp.Or(hashErr, fileErr); err != nil {
		return err
	}
	follower, err := cybermesh.Follow(ctx, cybermesh.FollowerConfig{
		Kafka: []kgo.Opt{kgo.SeedBrokers(broker)}, Genesis: genesis, Chain: chain, Topics: []string{"control.events.v1"},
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
