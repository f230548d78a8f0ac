// Example publishes the lines of its input, or prints the messages of a queue with 20 concurrent handlers.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"

	"skein"
)

func main() {
	if err := run(context.Background(), os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, args []string) error {
	produces, works := len(args) == 2 && args[0] == "produce", len(args) == 3 && args[0] == "work"
	if !produces && !works {
		return errors.New("usage: produce QUEUE | work QUEUE GROUP")
	}
	client, err := skein.Connect(ctx, skein.Config{})
	if err != nil {
		return err
	}
	defer client.Close()
	if produces {
		return produce(ctx, client.NewProducer(args[1]))
	}
	// After a signal, Process lets the running handlers finish.
	ctx, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
	defer stop()
	return client.Process(ctx, args[1], args[2], handle, skein.WorkerOptions{Concurrency: 20})
}

func produce(ctx context.Context, producer *skein.Producer) (err error) {
	lines := bufio.NewScanner(os.Stdin)
	for err == nil && lines.Scan() {
		_, err = producer.Send(ctx, skein.Message{Body: lines.Bytes()})
	}
	// Close waits for the confirms.
	return errors.Join(err, lines.Err(), producer.Close(ctx))
}

func handle(_ context.Context, delivery *skein.Delivery, _ *skein.Tx) error {
	if len(delivery.Body) == 0 {
		return errors.New("the message is empty")
	}
	_, err := fmt.Printf("%q\n", delivery.Body)
	return err
}
