// Tests publishing, consuming and logins, where the shared scenarios do not.

package skein_test

import (
	"context"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"skein"
)

func TestAMessageKeepsItsFields(t *testing.T) {
	f := setUp(t, skein.QueueSettings{})
	message := skein.Message{
		Body: []byte{0}, Key: "\xff", Headers: map[string]string{"a": "\xfe"}, ID: "i", ContentType: "t", Priority: 3,
		CorrelationID: "c", ReplyTo: "r", TTL: time.Hour, Delay: time.Millisecond, DeliverAt: time.UnixMilli(5),
	}
	f.ok(f.client.Publish(f.ctx, "orders", message))
	f.equal(f.receive(f.consume("orders")).Message, message)
	f.is(f.client.Publish(f.ctx, "orders", skein.Message{ID: "\xff"}), reason("INVALID_PROPERTY"))
	f.is(f.client.Publish(f.ctx, "\xff", message), reason("INVALID_NAME"))
	f.is(f.client.Publish(f.ctx, "missing", message), skein.ErrQueueNotFound)
	for _, size := range []int{2 << 20, 20 << 20} {
		f.is(f.client.Publish(f.ctx, "orders", skein.Message{Body: make([]byte, size)}), reason("MESSAGE_TOO_LARGE"))
	}
}

func TestAProducerKeepsOrderAndABadMessageFailsAlone(t *testing.T) {
	for _, c := range []struct {
		destination string
		partitions  uint32
	}{{"orders", 0}, {"orders", 3}, {"events", 3}} {
		t.Run(fmt.Sprint(c), func(t *testing.T) {
			f := setUp(t, skein.QueueSettings{Partitions: c.partitions, DedupWindow: time.Hour})
			f.cli("topic", "create", "events")
			f.cli("topic", "bind", "events", "orders")
			producer := f.client.NewProducer(c.destination)
			for i := range 1000 {
				message := skein.Message{Key: fmt.Sprint(i % 10), Body: fmt.Append(nil, i/10), ID: fmt.Sprint(i)}
				if f.send(producer, message); i == 500 {
					f.send(producer, skein.Message{Priority: 200})
					f.send(producer, message)
				}
			}
			f.is(producer.Close(f.ctx), reason("INVALID_PROPERTY"))
			consumer, counts := f.consume("orders"), map[string]int{}
			for range 1000 {
				delivery := f.receive(consumer)
				f.equal(string(delivery.Body), fmt.Sprint(counts[delivery.Key]))
				counts[delivery.Key]++
			}
		})
	}
}

func TestAProducerOutlivesAFullQueueAndBeingForgotten(t *testing.T) {
	f := setUp(t, skein.QueueSettings{MaxMessages: 3})
	producer := f.client.NewProducer("orders")
	for i := range 10 {
		f.send(producer, text(fmt.Sprint(i)))
	}
	f.is(producer.Flush(f.ctx), skein.ErrQueueFull)
	f.equal(f.cli("browse", "orders"), "0\n1\n2\n")
	for range 2 {
		f.cli("queue", "delete", "orders")
		f.cli("queue", "create", "orders")
		f.ok(f.send(producer, text("again")).Wait(f.ctx))
	}
	f.ok(producer.Close(f.ctx))
	_, err := producer.Send(f.ctx, text("late"))
	f.is(err, skein.ErrClosed)
}

func TestAConsumerFollowsAMovedGroupAndRefusesLateAcks(t *testing.T) {
	f := setUp(t, skein.QueueSettings{RetainAcked: true, MaxAge: time.Hour})
	f.ok(f.client.Publish(f.ctx, "orders", text("a")))
	consumer := f.consume("orders")
	stale := f.receive(consumer)
	f.cli("group", "seek", "orders", "billing", "--to", "first")
	fresh := f.receive(consumer)
	f.is(consumer.Ack(f.ctx, stale), skein.ErrLeaseLost)
	f.ok(consumer.Nack(f.ctx, fresh, skein.RetryAfter(0, "\xff"+strings.Repeat("é", 5000))))
	again := f.receive(consumer)
	f.equal(again.Attempt, 2)
	for _, want := range []error{nil, skein.ErrLeaseLost} {
		var tx skein.Tx
		tx.Ack(again)
		tx.Publish("orders", text("b"))
		f.is(f.client.Commit(f.ctx, &tx), want)
	}
	last := f.receive(consumer)
	f.equal(f.cli("browse", "orders"), "a\nb\n")
	f.ok(consumer.Close())
	f.is(consumer.Ack(f.ctx, last), skein.ErrClosed)
}

func TestAConsumerGoesOnWithANewTokenAndEndsWithoutOne(t *testing.T) {
	f := setUp(t, skein.QueueSettings{})
	var token atomic.Value
	token.Store(f.cli("user", "token", "create", "admin", "old"))
	current := func(context.Context) (string, error) { return token.Load().(string), nil }
	f.client = f.connect(skein.Config{TokenFunc: current})
	consumer := f.consume("orders")
	token.Store(f.cli("user", "token", "create", "admin", "new"))
	f.cli("user", "token", "revoke", "admin", "old")
	f.ok(f.client.Publish(f.ctx, "orders", text("a")))
	f.equal(string(f.receive(consumer).Body), "a")
	f.cli("user", "token", "revoke", "admin", "new")
	var err error
	for err == nil {
		_, err = consumer.Receive(f.ctx)
	}
	f.is(err, reason("CREDENTIALS_INVALID"))
}

func TestGivenServersGetNothingFromTheEnvironment(t *testing.T) {
	f, server, ca := setUp(t, skein.QueueSettings{}), os.Getenv("SKEIN_SERVERS"), os.Getenv("SKEIN_CA")
	for want, config := range map[string]skein.Config{
		"CREDENTIALS_MISSING": {Servers: []string{server}, CAFile: ca},
		"TLS_REQUIRED":        {Servers: []string{server}},
		"TLS_FAILED":          {Servers: []string{"https://" + server}},
		"INVALID_SETTING":     {Servers: []string{"http://" + server}, CAFile: ca},
	} {
		config.Timeout = patience
		_, err := skein.Connect(f.ctx, config)
		f.is(err, reason(want))
	}
}
