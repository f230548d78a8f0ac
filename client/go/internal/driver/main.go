// Driver is the program that the scenarios in cluster-tests/libraries run.
package main

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"

	"skein"
)

func main() {
	if err := run(os.Args[1], os.Args[2], os.Args[3:]); err != nil {
		log.Fatal(err)
	}
}

func run(command, queue string, args []string) error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	client, err := skein.Connect(ctx, skein.Config{})
	if err != nil {
		return err
	}
	defer client.Close()
	switch command {
	case "publish":
		return publish(ctx, client, queue)
	case "process":
		concurrency, badCount := strconv.Atoi(args[2])
		limit, badLimit := time.ParseDuration(args[3] + "ms")
		if err := errors.Join(badCount, badLimit); err != nil {
			return err
		}
		options := skein.WorkerOptions{Concurrency: concurrency, StopTimeout: limit}
		return client.Process(ctx, queue, args[0], forwardTo(args[1]), options)
	case "serve":
		return client.Serve(ctx, queue, respond, skein.WorkerOptions{})
	case "request":
		reply, err := client.Request(ctx, queue, skein.Message{Body: []byte(args[0])})
		if failure, ok := errors.AsType[*skein.ReplyError](err); ok {
			fmt.Println("error", failure.Kind)
			return nil
		}
		fmt.Println(string(reply.Body))
		return err
	}
	return fmt.Errorf("unknown command %q", command)
}

func publish(ctx context.Context, client *skein.Client, queue string) error {
	if err := client.EnsureQueue(ctx, queue, skein.QueueSettings{}); err != nil {
		return err
	}
	producer, lines := client.NewProducer(queue), bufio.NewScanner(os.Stdin)
	for lines.Scan() {
		message := skein.Message{Body: lines.Bytes()}
		if key, _, ok := strings.Cut(lines.Text(), ":"); ok {
			message.Key = key
		}
		if _, err := producer.Send(ctx, message); err != nil {
			return err
		}
	}
	return errors.Join(lines.Err(), producer.Close(ctx))
}

func forwardTo(output string) skein.Handler {
	return func(_ context.Context, delivery *skein.Delivery, tx *skein.Tx) error {
		body := string(delivery.Body)
		fmt.Println(body, delivery.Attempt)
		switch {
		case strings.HasPrefix(body, "wait"):
			// It ignores its context, so a stop has to abandon it.
			for _, err := os.Stat(os.Getenv("GATE")); err != nil; _, err = os.Stat(os.Getenv("GATE")) {
				time.Sleep(20 * time.Millisecond)
			}
		case strings.HasPrefix(body, "fail"):
			return errors.New("no such customer")
		case strings.HasPrefix(body, "reject"):
			return skein.Reject("not an order")
		case strings.HasPrefix(body, "later") && delivery.Attempt != 2:
			return skein.RetryAfter(100*time.Millisecond, "not yet")
		}
		tx.Publish(output, skein.Message{Body: delivery.Body})
		return nil
	}
}

func respond(_ context.Context, request *skein.Delivery) (skein.Message, error) {
	if string(request.Body) == "refuse" {
		return skein.Message{}, &skein.ReplyError{Kind: "unknown-product", Text: "we do not sell that"}
	}
	return skein.Message{Body: bytes.ToUpper(request.Body)}, nil
}
