// The program prints the proven outcome of each decided event, old and new, until Ctrl-C.
//
//	go run ./examples/follow
package main

import (
	"context"
	"flag"
	"fmt"
	"log"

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
	log.Fatal(follow(context.Background(), home))
}

func follow(ctx context.Context, home *cybermesh.Home) error {
	follower, err := cybermesh.Follow(ctx, cybermesh.FollowerConfig{
		Kafka: home.Kafka, Genesis: home.Genesis, Chain: home.Chain, Topics: []string{"control.events.v1"},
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
