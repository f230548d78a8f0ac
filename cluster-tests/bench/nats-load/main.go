// Does the work of `skein bench` on NATS JetStream, where a queue is a work-queue stream with three replicas.
// It prints `begin` and the first stream's leader, `end`, and the result as JSON.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"golang.org/x/sys/unix"
)

var (
	servers     = flag.String("servers", nats.DefaultURL, "the servers, in the order of their names 1, 2, 3")
	name        = flag.String("name", "load", "what the names of the streams begin with")
	size        = flag.Int("size", 1024, "the size of a body, in bytes")
	queues      = flag.Int("queues", 1, "the number of streams")
	producers   = flag.Int("producers", 3, "the number of producers, assigned to the streams in turn")
	consumers   = flag.Int("consumers", 3, "the number of consumers, assigned to the streams in turn")
	bindings    = flag.Int("bindings", 0, "publish in turn to this many subjects, which wildcards map to the streams")
	window      = flag.Int("window", 512, "the most unconfirmed messages of each producer")
	rate        = flag.Int("rate", 0, "messages a second; latency then counts from when a message was due")
	warmup      = flag.Int("warmup", 1, "seconds before anything is measured")
	seconds     = flag.Int("seconds", 4, "seconds that are measured")
	isSeparate  = flag.Bool("connection-per-client", false, "otherwise producers share connections, and so do consumers")
	avoidLeader = flag.Bool("avoid-leader", false, "connect to a follower of each stream")
	resendAfter = flag.Duration("resend-after", 30*time.Second, "how long a producer waits for a confirm")
)

// The most unacked messages of a stream, as in `skein bench`.
const credit = 10_000

// The most calls in flight while streams are created or deleted.
const setupCallsMax = 8

// How long a call that creates or deletes may take. One that meets an election is never answered.
const callTimeMax = 15 * time.Second

type tally struct {
	sync.Mutex
	latencies   []time.Duration
	lastConfirm time.Time
	gapMax      time.Duration
	received    atomic.Int64
	isOver      atomic.Bool
}

// Connections by the name of their server.
type pool map[string]jetstream.JetStream

func main() {
	flag.Parse()
	ctx := context.Background()
	admin := pool{}.connect("1")
	leaders := make([]string, *queues)
	forEachStream(func(queue int) { leaders[queue] = create(ctx, admin, queue) })

	var counts tally
	var reading []jetstream.ConsumeContext
	forConsumers, forProducers := pool{}, pool{}
	for index := range *consumers {
		consumer := must(forConsumers.connect(serverFor(leaders[index%*queues])).Consumer(ctx, stream(index), "bench"))
		reading = append(reading, must(consumer.Consume(func(message jetstream.Msg) {
			// An ack fails while the client reconnects. The message then comes again.
			if message.Ack() == nil {
				counts.received.Add(1)
			}
		})))
	}
	var clients []jetstream.JetStream
	for index := range *producers {
		clients = append(clients, forProducers.connect(serverFor(leaders[index%*queues])))
	}
	var producing sync.WaitGroup
	started := time.Now()
	for index, client := range clients {
		producing.Go(func() { produce(client, index, started, &counts) })
	}
	report := measure(&counts, leaders[0])
	// Producers wait for their messages in flight, so a gap that has begun counts in full.
	producing.Wait()
	report["gap_ms_max"] = counts.gapMax.Seconds() * 1e3
	check(json.NewEncoder(os.Stdout).Encode(report))
	for _, consumer := range reading {
		consumer.Stop()
	}
	forEachStream(func(queue int) { check(admin.DeleteStream(ctx, stream(queue))) })
}

// Returns the server for a stream's clients: by default its leader, which saves a hop.
func serverFor(leader string) string {
	if *avoidLeader {
		return map[string]string{"1": "2", "2": "3", "3": "1"}[leader]
	}
	return leader
}

// Connects to one server. The client learns of the others from it.
func (shared pool) connect(server string) jetstream.JetStream {
	if *isSeparate || shared[server] == nil {
		address := strings.Split(*servers, ",")[server[0]-'1']
		connection := must(nats.Connect(address, nats.ReconnectWait(50*time.Millisecond)))
		pending := jetstream.WithPublishAsyncMaxPending(*producers**window + 1)
		resend, patience := jetstream.WithPublishAsyncTimeout(*resendAfter), jetstream.WithDefaultTimeout(callTimeMax)
		shared[server] = must(jetstream.New(connection, pending, resend, patience))
	}
	return shared[server]
}

// Creates a stream and its consumer, and returns the stream's leader.
func create(ctx context.Context, admin jetstream.JetStream, queue int) string {
	config := jetstream.StreamConfig{Name: stream(queue), Retention: jetstream.WorkQueuePolicy, Replicas: 3}
	for binding := queue; binding < *bindings; binding += *queues {
		config.Subjects = append(config.Subjects, fmt.Sprintf("%s.%d.*", *name, binding))
	}
	created := must(admin.CreateStream(ctx, config))
	if *consumers > 0 {
		must(created.CreateConsumer(ctx, jetstream.ConsumerConfig{Durable: "bench", MaxAckPending: credit}))
	}
	return created.CachedInfo().Cluster.Leader
}

func produce(client jetstream.JetStream, index int, started time.Time, counts *tally) {
	type flight struct {
		subject string
		due     time.Time
		confirm jetstream.PubAckFuture
	}
	subjects := []string{stream(index)}
	if *bindings > 0 {
		subjects = nil
		for binding := range *bindings {
			subjects = append(subjects, fmt.Sprintf("%s.%d.event", *name, binding))
		}
	}
	body, slots, flights := make([]byte, *size), make(chan struct{}, *window), make(chan flight, *window)
	go func() {
		defer close(flights)
		sleepUntil := preciseTimer()
		for sequence := 0; !counts.isOver.Load(); sequence++ {
			slots <- struct{}{}
			due, subject := time.Now(), subjects[sequence%len(subjects)]
			if *rate > 0 {
				due = started.Add(time.Duration(sequence**producers+index) * time.Second / time.Duration(*rate))
				sleepUntil(due)
			}
			flights <- flight{subject, due, must(client.PublishAsync(subject, body))}
		}
	}()
	for sent := range flights {
		for !isConfirmed(sent.confirm) {
			time.Sleep(10 * time.Millisecond)
			sent.confirm = must(client.PublishAsync(sent.subject, body, jetstream.WithRetryAttempts(0)))
		}
		counts.confirm(sent.due)
		<-slots
	}
}

// Returns a function that sleeps on a kernel timer. time.Sleep can be a millisecond late, which would count as latency.
func preciseTimer() func(time.Time) {
	timer := must(unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_NONBLOCK))
	file, expirations := os.NewFile(uintptr(timer), "timer"), make([]byte, 8)
	return func(due time.Time) {
		if left := time.Until(due); left > 0 {
			check(unix.TimerfdSettime(timer, 0, &unix.ItimerSpec{Value: unix.NsecToTimespec(int64(left))}, nil))
			must(file.Read(expirations))
		}
	}
}

func isConfirmed(confirm jetstream.PubAckFuture) bool {
	select {
	case <-confirm.Ok():
		return true
	case <-confirm.Err():
		return false
	}
}

func (counts *tally) confirm(due time.Time) {
	counts.Lock()
	defer counts.Unlock()
	now := time.Now()
	counts.latencies = append(counts.latencies, now.Sub(due))
	counts.gapMax = max(counts.gapMax, now.Sub(counts.lastConfirm))
	counts.lastConfirm = now
}

func measure(counts *tally, leader string) map[string]any {
	time.Sleep(time.Duration(*warmup) * time.Second)
	counts.Lock()
	begun := time.Now()
	counts.latencies, counts.lastConfirm, counts.gapMax = nil, begun, 0
	counts.received.Store(0)
	counts.Unlock()
	fmt.Println("begin", leader)
	time.Sleep(time.Duration(*seconds) * time.Second)
	counts.Lock()
	latencies, received, span := counts.latencies, counts.received.Load(), time.Since(begun).Seconds()
	counts.latencies = nil
	counts.Unlock()
	counts.isOver.Store(true)
	fmt.Println("end")
	if len(latencies) == 0 {
		log.Fatal("nothing was confirmed")
	}
	slices.Sort(latencies)
	ms := func(percent int) float64 { return latencies[len(latencies)*percent/100].Seconds() * 1e3 }
	return map[string]any{
		"confirmed_per_s": float64(len(latencies)) / span,
		"received_per_s":  float64(received) / span,
		"confirm_ms":      map[string]float64{"p50": ms(50), "p99": ms(99)},
	}
}

func forEachStream(call func(queue int)) {
	var callers sync.WaitGroup
	for first := range setupCallsMax {
		callers.Go(func() {
			for queue := first; queue < *queues; queue += setupCallsMax {
				call(queue)
			}
		})
	}
	callers.Wait()
}

func stream(index int) string {
	return fmt.Sprintf("%s-%d", *name, index%*queues)
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
