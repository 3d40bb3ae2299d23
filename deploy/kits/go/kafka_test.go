package cybermesh

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"go.etcd.io/bbolt"
)

const sourceTopic = "ai.anomalies.v1"

// limited returns a context that ends a test which hangs.
func limited(t *testing.T) context.Context {
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	t.Cleanup(cancel)
	return ctx
}

func startBroker(t *testing.T) (*kfake.Cluster, []kgo.Opt) {
	broker := must(kfake.NewCluster(kfake.NumBrokers(1), kfake.SeedTopics(16, sourceTopic), kfake.SeedTopics(1, commitsPartition.topic)))
	t.Cleanup(broker.Close)
	return broker, []kgo.Opt{kgo.SeedBrokers(broker.ListenAddrs()...)}
}

func producerConfig(t *testing.T, kafka []kgo.Opt) ProducerConfig {
	keys := new(Keys)
	keys.add(algorithmEd25519, make([]byte, 32))
	keys.add(algorithmMLDSA65, make([]byte, 32))
	return ProducerConfig{
		Kafka: kafka, Topic: sourceTopic, Keys: keys, Network: "net", Tenant: "acme", Journal: filepath.Join(t.TempDir(), "journal"),
		Highest: func(context.Context, Hash, uint32) (uint64, error) { return 40, nil },
	}
}

func finding(number int) Event {
	return Event{Type: "Anomaly.Detected.v1", EntityKind: "host", EntityValue: fmt.Sprint(number)}
}

// readBundles returns the verified bundles up to the one with this number.
func readBundles(t *testing.T, config ProducerConfig, lastSeq uint64) (bundles [][]Event) {
	ctx, client := limited(t), must(kgo.NewClient(append(config.Kafka, kgo.ConsumeTopics(sourceTopic))...))
	defer client.Close()
	for {
		fetches := client.PollFetches(ctx)
		for _, record := range must(fetches.Records(), fetches.Err()) {
			bundle := must(DecodeBundle(record.Value))
			bundles = append(bundles, must(bundle.Events, bundle.Seal.Verify(config.Keys.Public(), AllKeys)))
			if bundle.Events[len(bundle.Events)-1].Seq == lastSeq {
				return bundles
			}
		}
	}
}

func TestBusyProducerBundlesItsEventsWithoutAGap(t *testing.T) {
	_, kafka := startBroker(t)
	ctx, config := limited(t), producerConfig(t, kafka)
	producer := must(NewProducer(ctx, config))
	defer producer.Close()
	var ids []Hash
	for number := range 2000 {
		ids = append(ids, must(producer.Send(ctx, finding(number), nil)))
		if _, err := producer.Send(ctx, Event{Type: "invalid"}, nil); CodeOf(err) != "event.field" {
			t.Fatalf("an invalid event got %v", err)
		}
	}
	// The last events need no flush.
	bundles := readBundles(t, config, 2040)
	events := slices.Concat(bundles...)
	for i, event := range events {
		if event.ID() != ids[i] || event.Seq != uint64(41+i) {
			t.Fatalf("event %d has another id, or the number %d", i, event.Seq)
		}
	}
	if len(bundles) == len(events) {
		t.Error("each event has a bundle of its own")
	}
}

func TestEventsLingerUntilACriticalEventAFlushOrTheClose(t *testing.T) {
	_, kafka := startBroker(t)
	ctx, config := limited(t), producerConfig(t, kafka)
	config.Linger = lingerMax
	producer := must(NewProducer(ctx, config))
	send := func(ordinary int, last uint32) {
		for number := range ordinary + 1 {
			event := finding(number)
			if number == ordinary {
				event.SeverityID = last
			}
			must(producer.Send(ctx, event, nil))
			// Only an empty queue lets the producer decide whether to wait.
			for len(producer.queue) > 0 {
				time.Sleep(time.Millisecond)
			}
		}
	}
	send(0, 1)
	readBundles(t, config, 41)
	send(14, 5)
	send(15, 6)
	send(2, 1)
	must(0, producer.Flush(ctx))
	send(1, 1)
	must(0, producer.Close())

	var sizes []int
	for _, bundle := range readBundles(t, config, 77) {
		sizes = append(sizes, len(bundle))
	}
	if !slices.Equal(sizes, []int{1, 15, 15, 1, 3, 2}) {
		t.Errorf("the bundles have %v events", sizes)
	}
}

func TestCrashLosesOnlyLingeringEventsBeyondTheCursor(t *testing.T) {
	_, kafka := startBroker(t)
	ctx, config := limited(t), producerConfig(t, kafka)
	config.Linger = lingerMax
	first := must(NewProducer(ctx, config))
	must(first.Send(ctx, finding(1), []byte("1")))
	must(0, first.Flush(ctx))
	must(first.Send(ctx, finding(2), []byte("2")))
	must(0, first.stop())

	second := must(NewProducer(ctx, config))
	must(second.Send(ctx, finding(2), []byte("2")))
	must(0, second.Close())
	if events := slices.Concat(readBundles(t, config, 42)...); string(second.Resumed()) != "1" || len(events) != 2 {
		t.Errorf("resumed at %q, and Kafka has %d events", second.Resumed(), len(events))
	}
}

func TestEventOfAnotherNetworkOrTenantIsRefused(t *testing.T) {
	_, kafka := startBroker(t)
	ctx := limited(t)
	producer := must(NewProducer(ctx, producerConfig(t, kafka)))
	defer producer.Close()
	for names, code := range map[[2]string]string{{"other", ""}: "event.field", {"", "other"}: "event.field", {"net", "acme"}: ""} {
		event := finding(1)
		event.Network, event.Tenant = names[0], names[1]
		if _, err := producer.Send(ctx, event, nil); CodeOf(err) != code {
			t.Errorf("the network and tenant %q got %v", names, err)
		}
	}
}

func TestCriticalEventOtherTypeAndSizeEndABundle(t *testing.T) {
	var entries []queued
	for seq := range uint64(9) {
		entries = append(entries, queued{event: Event{Type: "A.B.v1", Seq: seq + 1}})
	}
	entries[2].event.SeverityID = 5
	entries[4].event.Type = "A.C.v1"
	entries[6].size, entries[7].size = 60<<10, 60<<10
	var sizes []int
	for _, bundle := range cutIntoBundles(entries, nil) {
		sizes = append(sizes, len(bundle))
	}
	if !slices.Equal(sizes, []int{3, 1, 1, 2, 2}) {
		t.Errorf("the bundles have %v events", sizes)
	}
}

func TestOnlyTypesThatTheKeyMaySignShareABundle(t *testing.T) {
	var entries []queued
	for index, name := range []string{"A.B.v1", "A.C.v1", "D.E.v1", "D.F.v1", "D.F.v1", "Rule.Deny.v1", "A.B.v1"} {
		entries = append(entries, queued{event: Event{Type: name, Seq: uint64(index + 1)}})
	}
	for patterns, expected := range map[string][]int{"A.* D.E.v1": {3, 2, 1, 1}, "*": {5, 1, 1}, "* Rule.*": {7}} {
		var sizes []int
		for _, bundle := range cutIntoBundles(entries, strings.Fields(patterns)) {
			sizes = append(sizes, len(bundle))
		}
		if !slices.Equal(sizes, expected) {
			t.Errorf("with the types %s, the bundles have %v events", patterns, sizes)
		}
	}
}

func TestTypesComeFromTheKeyInTheGenesis(t *testing.T) {
	own := producerConfig(t, nil).Keys.Public()
	key := func(keys KeyList, types ...string) []any { return []any{1, keys, "acme", "model", types, 1, 0, 0, []string{}} }
	founding := genesis{Registry: canonical([]any{key(own[:1], "*"), key(own, "A.*", "B.C.v1")})}
	if types := must(founding.typesOf(own.KID())); !slices.Equal(types, []string{"A.*", "B.C.v1"}) {
		t.Errorf("the key has the types %v", types)
	}
	if types := must(founding.typesOf(Hash{})); types != nil {
		t.Errorf("a later key has the types %v", types)
	}
}

func TestEventWithCustodyTravelsAlone(t *testing.T) {
	entries := make([]queued, 5)
	for index := range entries {
		entries[index].event = Event{Type: "Network.Scan.v1", Seq: uint64(index + 1)}
	}
	entries[2].event.Custody = []CustodyHop{{}}
	var sizes []int
	for _, bundle := range cutIntoBundles(entries, nil) {
		sizes = append(sizes, len(bundle))
	}
	if !slices.Equal(sizes, []int{2, 1, 2}) {
		t.Errorf("the bundles have %v events", sizes)
	}
}

func TestBundleThatKafkaNeverGotIsSentByTheNextProducer(t *testing.T) {
	broker, kafka := startBroker(t)
	ctx, config := limited(t), producerConfig(t, kafka)
	first := must(NewProducer(ctx, config))
	must(first.Send(ctx, finding(1), []byte("1")))
	must(0, first.Flush(ctx))
	lost := make(chan struct{})
	broker.ControlKey(int16(kmsg.Produce), func(kmsg.Request) (kmsg.Response, error, bool) {
		close(lost)
		return nil, nil, true
	})
	must(first.Send(ctx, finding(2), []byte("2")))
	<-lost
	if _, err := NewProducer(ctx, config); err == nil {
		t.Fatal("two producers share a journal")
	}
	must(0, first.stop())

	config.Highest = func(context.Context, Hash, uint32) (uint64, error) { return 0, errors.New("the journal is not new") }
	second := must(NewProducer(ctx, config))
	defer second.Close()
	must(second.Send(ctx, finding(3), []byte("3")))
	must(0, second.Flush(ctx))
	var found []string
	for _, event := range slices.Concat(readBundles(t, config, 43)...) {
		found = append(found, fmt.Sprint(event.Seq, ":", event.EntityValue))
	}
	if left := must(second.journal.load()).bundles; string(second.Resumed()) != "2" || fmt.Sprint(found) != "[41:1 42:2 43:3]" || len(left) > 0 {
		t.Errorf("resumed at %q, Kafka has %v, and the journal has %d bundles", second.Resumed(), found, len(left))
	}
}

func TestBundleWithoutACursorKeepsTheStoredOne(t *testing.T) {
	file := must(bbolt.Open(filepath.Join(t.TempDir(), "journal"), 0o600, nil))
	defer file.Close()
	journal := journal{file: file, bucket: []byte("stream")}
	for seq, cursor := range [][]byte{[]byte("line 7"), nil} {
		if err := journal.update([]storedBundle{{uint64(seq + 1), []byte("bundle")}}, cursor, nil); err != nil {
			t.Fatal(err)
		}
	}
	if cursor := must(journal.load()).cursor; string(cursor) != "line 7" {
		t.Errorf("the cursor is %q", cursor)
	}
}

func TestRefusalOfKafkaEndsTheProducerAndKeepsTheBundle(t *testing.T) {
	_, kafka := startBroker(t)
	ctx, config := limited(t), producerConfig(t, append(kafka, kgo.UnknownTopicRetries(0)))
	config.Topic = "missing"
	producer := must(NewProducer(ctx, config))
	defer producer.Close()
	must(producer.Send(ctx, finding(1), nil))
	if err := producer.Flush(ctx); !strings.Contains(fmt.Sprint(err), "cannot write to missing") || len(must(producer.journal.load()).bundles) != 1 {
		t.Errorf("the flush ended with %v", err)
	}
}

// The `cybermesh` binary in the directory BINARIES creates the key files.
func TestKeyFilesOfTheCLIOpenOnlyWithTheirPassphraseAndMode(t *testing.T) {
	if os.Getenv("BINARIES") == "" {
		t.Skip("BINARIES is not set")
	}
	directory := t.TempDir()
	must(0, os.WriteFile(filepath.Join(directory, "passphrase"), []byte("a long passphrase\n"), 0o600))
	for name, options := range map[string]string{"open": "--open-keys --ml-dsa 87", "encrypted": "--passphrase-file passphrase"} {
		create := exec.Command(filepath.Join(os.Getenv("BINARIES"), "cybermesh"), strings.Fields("key create "+name+" "+options)...)
		create.Dir = directory
		must(create.Output())
		path := filepath.Join(directory, name)
		if must(OpenKeyFile(path, "a long passphrase")).Public().KID() != must(ReadPublicKeys(path+".pub")).KID() {
			t.Errorf("the %s file has other keys than its public file", name)
		}
	}
	path := filepath.Join(directory, "encrypted")
	_, wrong := OpenKeyFile(path, "another")
	must(0, os.Chmod(path, 0o640))
	_, shared := OpenKeyFile(path, "a long passphrase")
	if CodeOf(wrong) != "key_file.passphrase" || CodeOf(shared) != "key_file.mode" {
		t.Errorf("a wrong passphrase got %v, and a shared file got %v", wrong, shared)
	}
	path = filepath.Join(directory, "token")
	must(0, os.WriteFile(path, []byte("CyberMesh private keys\n\nuse: sign\ned25519: 00\nuri: pkcs11:object=a\n"), 0o600))
	if _, err := OpenKeyFile(path, "a long passphrase"); CodeOf(err) != "key.token" {
		t.Errorf("a key in a token got %v", err)
	}
}

func TestBrokerThatAnnouncesARecordAndNeverServesItIsAnError(t *testing.T) {
	broker, kafka := startBroker(t)
	ctx, client := limited(t), must(kgo.NewClient(kafka...))
	defer client.Close()
	must(0, client.ProduceSync(ctx, &kgo.Record{Topic: commitsPartition.topic, Value: []byte{1}}).FirstErr())
	broker.ControlKey(int16(kmsg.Fetch), func(request kmsg.Request) (kmsg.Response, error, bool) {
		broker.KeepControl()
		return request.ResponseKind(), nil, true
	})

	reader := must(newPartitions(kafka))
	defer reader.client.Close()
	// The reader has time to look for an unreadable record, and must not take silence for one.
	reader.stallWait = 2 * stillWait
	reader.seek(commitsPartition, 0)
	var failure error
	for _, failure = range reader.scan(ctx, commitsPartition, 0) {
	}
	if failure == nil || !strings.Contains(failure.Error(), "does not serve control.commits.v1/0 from offset 0") {
		t.Errorf("the scan ends with %v", failure)
	}
}

func TestQueuedRecordsKeepNoKeys(t *testing.T) {
	_, kafka := startBroker(t)
	ctx, client := limited(t), must(kgo.NewClient(kafka...))
	defer client.Close()
	// The keys are compressed, so the broker in this process keeps little.
	record := kgo.Record{Topic: commitsPartition.topic, Key: make([]byte, 900_000), Value: []byte{1}}
	for range 100 {
		written := record
		must(0, client.ProduceSync(ctx, &written).FirstErr())
	}

	reader := must(newPartitions(kafka))
	defer reader.client.Close()
	reader.seek(commitsPartition, 0)
	for len(reader.queues[commitsPartition].entries) < 100 {
		must(0, ctx.Err())
		must(0, reader.fetch(ctx))
	}

	var memory runtime.MemStats
	// The second collection empties the pools of buffers.
	runtime.GC()
	runtime.GC()
	runtime.ReadMemStats(&memory)
	runtime.KeepAlive(reader)
	if memory.HeapAlloc > 48<<20 {
		t.Errorf("the heap has %d MiB", memory.HeapAlloc>>20)
	}
}
