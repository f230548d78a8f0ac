// Example publishes the lines of its input, or prints the messages of a queue, with 20 concurrent handlers.
package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"

	"golang.org/x/sync/errgroup"

	pb "example/gen/skein/broker/v1"
)

const handlers = 20

func main() {
	if err := run(os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(args []string) error {
	servers := cmp.Or(os.Getenv("SKEIN_SERVERS"), "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103")
	cluster, err := Connect(strings.Split(servers, ","))
	if err != nil {
		return err
	}
	tasks, ctx := errgroup.WithContext(context.Background())
	tasks.SetLimit(handlers)
	switch {
	case len(args) == 2 && args[0] == "produce":
		producer, lines := NewProducer(cluster, args[1]), bufio.NewScanner(os.Stdin)
		for ctx.Err() == nil && lines.Scan() {
			message := &pb.Message{Body: []byte(lines.Text())}
			tasks.Go(func() error { return producer.Send(ctx, message) })
		}
		return errors.Join(tasks.Wait(), lines.Err())
	case len(args) == 3 && args[0] == "work":
		for range handlers {
			tasks.Go(func() error { return Work(ctx, cluster, args[1], args[2], handle) })
		}
		return tasks.Wait()
	}
	return errors.New("usage: produce QUEUE | work QUEUE GROUP")
}

func handle(message *pb.Message) error {
	if len(message.GetBody()) == 0 {
		return errors.New("the message is empty")
	}
	_, err := fmt.Printf("%q\n", message.Body)
	return err
}
