// Keeps the stream of one queue or partition open, and renews its leases.

package skein

import (
	"cmp"
	"context"
	"io"
	"log/slog"
	"time"

	"google.golang.org/grpc"

	"skein/internal/pb"
)

// A lease survives one renewal that is lost or late.
const renewalsPerLease = 3

// A consumer retries for ever. It warns once that has taken a few seconds, longer than an ordinary failover.
const quietAttempts, warnInterval = 12, 20 * time.Second

type subscription struct {
	consumer  *Consumer
	queue     string
	partition int
	wake      wakeup
	renewal   *time.Ticker

	// Guarded by the consumer's lock.
	ledger   ledger
	answered bool  // Whether any stream has had a response.
	resuming bool  // Whether the stream has yet to say which messages it holds.
	phase    phase // What the stream has been told.
}

func (s *subscription) settle(request *settlement) *Pending {
	s.consumer.mu.Lock()
	defer s.consumer.mu.Unlock()
	request.outcome = newPending()
	if s.consumer.phase == leaving {
		return request.outcome.finish(ErrClosed)
	}
	s.ledger.settle(request)
	s.wake.notify()
	return request.outcome
}

func (s *subscription) run(ctx context.Context) {
	c, began := s.consumer, time.Now()
	var warned time.Time
	for attempt := 0; ; attempt++ {
		n, opened := c.cluster.node.Load(), time.Now()
		err := s.stream(ctx, n)
		if ctx.Err() != nil {
			err = ErrClosed
		}
		c.mu.Lock()
		s.ledger.suspend()
		if hasReason(err, "GROUP_MOVED") {
			s.ledger.reset(ErrLeaseLost)
		}
		// The node may not know yet of a partition that was just added.
		mayAppear := hasReason(err, "QUEUE_NOT_FOUND") && !s.answered && time.Since(began) < c.cluster.config.Timeout
		mayRecover := details(err).transient || mayAppear || hasReason(err, "GROUP_MOVED", "WRONG_CLUSTER")
		if !mayRecover || c.phase == leaving && s.ledger.isAnswered() && len(s.ledger.leases) == 0 {
			c.failure, c.lostSettlements = cmp.Or(c.failure, err), s.ledger.reset(err) || c.lostSettlements
			c.mu.broadcast()
			c.mu.Unlock()
			return
		}
		c.mu.Unlock()
		level := slog.LevelDebug
		if attempt >= quietAttempts && time.Since(warned) > warnInterval {
			level, warned = slog.LevelWarn, time.Now()
		}
		c.cluster.config.Logger.Log(ctx, level, "skein: a consumer reconnects", "queue", s.queue, "error", err)
		c.cluster.suspect.notify()
		if time.Since(opened) > time.Second {
			attempt = 0
		}
		sleep(n.inUse, backoff(attempt))
	}
}

// stream runs one stream to its end, which is ErrClosed after a Leave.
func (s *subscription) stream(ctx context.Context, n *node) error {
	ctx, err := n.authorize(ctx)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(ctx)
	var linger time.Duration
	defer func() { time.AfterFunc(linger, cancel) }()
	duplex := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
	stream, err := n.conn.NewStream(ctx, duplex, servicePrefix+"Broker/Consume")
	if err != nil {
		return fromStatus(err, nil)
	}
	responses, ended := make(chan *pb.ConsumeResponse), make(chan error, 1)
	go func() { ended <- read(ctx, stream, responses) }()
	for request := s.firstRequest(); ; request = s.nextRequest() {
		if request != nil {
			// If a send fails, the reader learns why.
			if stream.SendMsg(request) == nil && request.GetLeave() != nil {
				stream.CloseSend()
			}
			continue
		}
		select {
		case <-s.wake:
		case <-s.renewal.C:
			s.consumer.mu.Lock()
			s.ledger.renewalDue = len(s.ledger.leases) > 0
			s.consumer.mu.Unlock()
		case response := <-responses:
			if err := s.receive(response); err != nil {
				return err
			}
		case <-n.inUse.Done():
			linger = handoverTime
			return unavailable("the client has moved to another node")
		case err := <-ended:
			if err == io.EOF && s.phase == leaving {
				return ErrClosed
			}
			return n.explain(ctx, err, stream.Trailer())
		}
	}
}

func read(ctx context.Context, stream grpc.ClientStream, responses chan<- *pb.ConsumeResponse) error {
	for {
		response := &pb.ConsumeResponse{}
		if err := stream.RecvMsg(response); err != nil {
			return err
		}
		select {
		case responses <- response:
		case <-ctx.Done():
		}
	}
}

func (s *subscription) firstRequest() *pb.ConsumeRequest {
	c := s.consumer
	c.mu.Lock()
	defer c.mu.Unlock()
	// A stream that polls is like a cancelled one: it keeps leases, gets no deliveries, and is no consumer.
	subscribe := &pb.Subscribe{Queue: s.queue, Group: c.group, Name: processName, Credit: c.credit(),
		Resume: s.ledger.claim(), Polls: c.phase != consuming}
	s.resuming, s.phase = len(subscribe.Resume.GetHeld()) > 0, min(c.phase, cancelled)
	return &pb.ConsumeRequest{Request: &pb.ConsumeRequest_Subscribe{Subscribe: subscribe}}
}

func (s *subscription) nextRequest() *pb.ConsumeRequest {
	s.consumer.mu.Lock()
	defer s.consumer.mu.Unlock()
	if s.resuming || s.phase == leaving {
		return nil
	}
	if s.consumer.phase == cancelled && s.phase == consuming {
		s.phase = cancelled
		return &pb.ConsumeRequest{Request: &pb.ConsumeRequest_Cancel{Cancel: &pb.Cancel{}}}
	}
	if s.consumer.phase == leaving && s.ledger.isAnswered() {
		s.phase = leaving
		return &pb.ConsumeRequest{Request: &pb.ConsumeRequest_Leave{Leave: s.ledger.leave()}}
	}
	if settle := s.ledger.nextRequest(s.consumer.phase == leaving); settle != nil {
		return &pb.ConsumeRequest{Request: &pb.ConsumeRequest_Settle{Settle: settle}}
	}
	return nil
}

func (s *subscription) receive(response *pb.ConsumeResponse) error {
	s.consumer.mu.Lock()
	defer s.consumer.mu.Unlock()
	s.consumer.mu.broadcast()
	s.answered, s.ledger.groupConsumers = true, cmp.Or(response.GroupConsumers, s.ledger.groupConsumers)
	if response.Subscribed != nil {
		s.resuming = false
		s.ledger.resume(response.Subscribed)
	}
	if leaseMs := cmp.Or(response.LeaseMs, response.Subscribed.GetLeaseMs()); leaseMs != 0 {
		s.renewal.Reset(time.Duration(leaseMs) * time.Millisecond / renewalsPerLease)
		s.ledger.renewalDue = len(s.ledger.leases) > 0 // Their leases may be shorter than the new interval.
	}
	if s.queue != s.consumer.queue {
		s.consumer.addPartitions(int(response.Partitions))
	}
	for _, batch := range response.Deliveries {
		for i, message := range batch.Batch.GetMessages() {
			offset := batch.FirstOffset + uint64(i)
			s.ledger.add(&Delivery{
				Message: decode(message), Attempt: int(batch.Attempt), Offset: offset, Partition: s.partition,
				PublishedAt: time.UnixMilli(int64(batch.PublishedAtMs)),
				lease:       &lease{origin: origin{s, s.ledger.run}, offset: offset, attempt: batch.Attempt},
			})
		}
	}
	for _, result := range response.Settled {
		if err := s.ledger.answer(result); err != nil {
			return err
		}
	}
	return nil
}
