package main

import (
	"context"
	"log"

	pb "example/gen/skein/broker/v1"
)

const waitMs = 2000 // Well below the timeout of an attempt.

// Work handles one message at a time, until ctx ends or a call fails. A message may come more than once.
func Work(ctx context.Context, cluster *Cluster, queue, group string, handle func(*pb.Message) error) error {
	receive := &pb.ReceiveRequest{Queue: queue, Group: group, WaitMs: waitMs}
	for {
		received, err := call(ctx, cluster, pb.BrokerClient.Receive, receive)
		if err != nil {
			return err
		}
		for _, delivery := range received.Messages {
			settle := &pb.SettleRequest{Queue: queue, Group: group}
			if err := handle(delivery.Message); err != nil {
				log.Printf("offset %d failed: %v", delivery.Offset, err)
				settle.Nacks = []*pb.TokenNack{{LeaseToken: delivery.LeaseToken}}
			} else {
				settle.Acks = []string{delivery.LeaseToken}
			}
			settled, err := call(ctx, cluster, pb.BrokerClient.Settle, settle)
			if err != nil {
				return err
			}
			for _, failure := range settled.Failures {
				log.Printf("offset %d may come again: %s", delivery.Offset, failure.Message)
			}
		}
	}
}
