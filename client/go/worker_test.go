// Tests workers and requests, where the shared scenarios do not.

package skein_test

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"skein"
)

func bill(_ context.Context, order *skein.Delivery, tx *skein.Tx) error {
	tx.Publish("invoices", text(fmt.Sprintf("%s %d", order.Body, order.Attempt)))
	return nil
}

// A handler can be tested without a cluster.
func ExampleHandler() {
	var tx skein.Tx
	err := bill(context.Background(), &skein.Delivery{Message: text("geese"), Attempt: 1}, &tx)
	fmt.Println(string(tx.Published("invoices")[0].Body), err)
	// Output: geese 1 <nil>
}

func TestAPanicCostsAnAttemptAndAFullDestinationNone(t *testing.T) {
	f := setUp(t, skein.QueueSettings{})
	f.ok(f.client.EnsureQueue(f.ctx, "invoices", skein.QueueSettings{MaxMessages: 1}))
	f.ok(f.client.Publish(f.ctx, "invoices", text("old")))
	f.ok(f.client.Publish(f.ctx, "orders", text("a")))
	logger, waited := logWatcher("a transaction waits")
	client := f.connect(skein.Config{Logger: logger})
	stop, wait := f.process(client, patience, func(ctx context.Context, order *skein.Delivery, tx *skein.Tx) error {
		if order.Attempt == 1 {
			panic("a bug")
		}
		return bill(ctx, order, tx)
	})
	f.until(waited.Load)
	stop()
	invoices := f.consume("invoices")
	f.ok(invoices.Ack(f.ctx, f.receive(invoices)))
	f.equal(string(f.receive(invoices).Body), "a 2")
	wait()
}

func TestTheStopLimitCancelsAHandlerAndSparesPrefetchedMessages(t *testing.T) {
	f := setUp(t, skein.QueueSettings{})
	f.ok(f.client.Publish(f.ctx, "orders", text("a"), text("b")))
	const limit = time.Millisecond
	var begun, ended atomic.Bool
	stop, wait := f.process(f.client, limit, func(ctx context.Context, _ *skein.Delivery, _ *skein.Tx) error {
		begun.Store(true)
		<-ctx.Done()
		ended.Store(true)
		return nil
	})
	f.until(begun.Load)
	stop()
	wait()
	f.until(ended.Load)
	consumer := f.consume("orders")
	one, two := f.receive(consumer), f.receive(consumer)
	f.equal(map[uint64]int{one.Offset: one.Attempt, two.Offset: two.Attempt}, map[uint64]int{0: 2, 1: 1})
}

func TestAConnectionThatHangsDuringAStopLosesAndRepeatsNothing(t *testing.T) {
	f := setUp(t, skein.QueueSettings{Lease: time.Hour})
	f.ok(f.client.EnsureQueue(f.ctx, "invoices", skein.QueueSettings{}))
	f.ok(f.client.Publish(f.ctx, "orders", text("a"), text("b")))
	dropAnswers := f.relay()
	client := f.connect(skein.Config{OnlyGivenServers: true})
	var begun atomic.Bool
	stop, wait := f.process(client, patience, func(ctx context.Context, order *skein.Delivery, tx *skein.Tx) error {
		dropAnswers()
		begun.Store(true)
		if err := client.Publish(ctx, "invoices", text("draft")); err != nil {
			return err
		}
		return bill(ctx, order, tx)
	})
	f.until(begun.Load)
	stop()
	wait()
	f.equal(f.cli("browse", "invoices"), "draft\na 1\n")
	next := f.receive(f.consume("orders"))
	f.equal(fmt.Sprintf("%s %d", next.Body, next.Attempt), "b 1")
}

func TestRequestsPassTheTraceOnAndOutliveTheirReplyQueue(t *testing.T) {
	f := setUp(t, skein.QueueSettings{})
	go f.client.Serve(f.ctx, "orders", func(_ context.Context, request *skein.Delivery) (skein.Message, error) {
		return text(request.ReplyTo), nil
	}, skein.WorkerOptions{})
	trace := map[string]string{
		"traceparent": "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01", "tracestate": "a=b",
	}
	reply, err := f.client.Request(f.ctx, "orders", skein.Message{Headers: trace})
	f.ok(err)
	f.equal(reply.Headers, trace)
	f.cli("queue", "delete", string(reply.Body))
	f.until(func() bool {
		_, err := f.client.Request(f.ctx, "orders", text("again"))
		return err == nil
	})
	f.ok(f.client.Close())
	_, err = f.client.Request(f.ctx, "orders", text("late"))
	f.is(err, skein.ErrClosed)
}

// relay puts a proxy in SKEIN_SERVERS. The result makes it drop the node's answers on all present connections.
func (f *fixture) relay() (dropAnswers func()) {
	target := os.Getenv("SKEIN_SERVERS")
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	f.ok(err)
	f.Cleanup(func() { listener.Close() })
	f.Setenv("SKEIN_SERVERS", listener.Addr().String())
	var generation atomic.Int32
	forward := func(client net.Conn, born int32) {
		defer client.Close()
		if node, err := net.Dial("tcp", target); err == nil {
			defer node.Close()
			go io.Copy(writer(func(data []byte) {
				if generation.Load() == born {
					client.Write(data)
				}
			}), node)
			io.Copy(node, client)
		}
	}
	go func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			go forward(client, generation.Load())
		}
	}()
	return func() { generation.Add(1) }
}

func logWatcher(phrase string) (*slog.Logger, *atomic.Bool) {
	var seen atomic.Bool
	watch := func(line []byte) { seen.CompareAndSwap(false, strings.Contains(string(line), phrase)) }
	return slog.New(slog.NewTextHandler(writer(watch), nil)), &seen
}

type writer func([]byte)

func (w writer) Write(data []byte) (int, error) {
	w(data)
	return len(data), nil
}
