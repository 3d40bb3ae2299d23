package main

import (
	"testing"

	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
)

func TestPingFailsOnceTheBrokerHasStopped(t *testing.T) {
	broker := kfake.MustCluster(kfake.NumBrokers(1))
	kafka := []kgo.Opt{kgo.SeedBrokers(broker.ListenAddrs()...)}
	running := ping(t.Context(), kafka)
	broker.Close()
	if stopped := ping(t.Context(), kafka); running != nil || stopped == nil {
		t.Errorf("the running broker gave %v, and the stopped one %v", running, stopped)
	}
}
