// Tracks what a consumer holds and has settled in one queue or partition. No I/O.

package skein

import (
	"cmp"
	"container/list"
	"maps"
	"slices"

	"skein/internal/pb"
)

const (
	// With this many requests unanswered, acks gather: each request costs the cluster a replicated command.
	unansweredMax = deferredMax + 4
	// Deferred settlements must leave places for others, or further acks, with their credit and keys, would wait.
	deferredMax = 3
	// The settlements of one request: about 1 MiB, if each has the longest error text.
	settlementsMax = 1024
)

// origin says what an offset refers to. The pointer to the run changes only when the group is moved.
type origin struct {
	subscription *subscription
	run          *pb.GroupRun
}

type lease struct {
	origin
	offset  uint64
	attempt uint32
	unseen  *list.Element // Its place among the prefetched deliveries, until the application receives it.
}

type settlement struct {
	lease     *lease
	nack      *pb.StreamNack // Nil for an ack.
	committed bool           // A transaction has acked the message, and this only frees its credit.
	awaited   bool
	wasSent   bool
	outcome   *Pending
}

func (s *settlement) isReturn() bool { return s.nack != nil && !s.nack.Reject }

func (s *settlement) isUrgent() bool { return s.awaited || s.wasSent || s.nack != nil }

type settleRequest struct {
	settlements []*settlement
	renewed     []*lease
	deferrable  bool // The node may wait, to share a write with the next message.
}

// ledger is bounded by the stream's credit.
type ledger struct {
	prefetched *list.List // Of *Delivery, shared by the consumer's partitions.
	leases     map[uint64]*lease
	unsent     []*settlement
	unanswered []settleRequest // Answers come in order.
	renewalDue bool
	settleID   uint64

	run            *pb.GroupRun // Nil before the first subscription.
	consumerID     uint64
	groupConsumers uint32
}

func (l *ledger) isAnswered() bool { return len(l.unsent)+len(l.unanswered) == 0 }

func (l *ledger) add(delivery *Delivery) {
	l.drop(delivery.Offset)
	l.leases[delivery.Offset], delivery.lease.unseen = delivery.lease, l.prefetched.PushBack(delivery)
}

func (l *ledger) drop(offset uint64) {
	if old := l.leases[offset]; old != nil && old.unseen != nil {
		l.prefetched.Remove(old.unseen)
	}
	delete(l.leases, offset)
}

// settle queues a settlement. A late ack also settles a redelivery, but a late nack must not end one.
func (l *ledger) settle(s *settlement) {
	current := l.leases[s.lease.offset]
	if current == nil || s.lease.run != l.run || s.nack != nil && current != s.lease {
		s.outcome.finish(ErrLeaseLost)
		return
	}
	l.drop(s.lease.offset)
	l.unsent = append(l.unsent, s)
}

// nextRequest returns nil if there is nothing to send now.
func (l *ledger) nextRequest(closing bool) *pb.StreamSettle {
	// Any request that is not deferrable, even an empty one, ends the wait of those before it.
	mustHurry := closing && len(l.unanswered) > 0 && l.unanswered[len(l.unanswered)-1].deferrable
	if len(l.unanswered) >= unansweredMax || len(l.unsent) == 0 && !l.renewalDue && !mustHurry {
		return nil
	}
	l.settleID++
	count, wire := min(len(l.unsent), settlementsMax), &pb.StreamSettle{SettleId: l.settleID}
	wire.Deferrable = !closing && len(l.unanswered) < deferredMax &&
		!slices.ContainsFunc(l.unsent[:count], (*settlement).isUrgent)
	request := settleRequest{settlements: l.unsent[:count], deferrable: wire.Deferrable}
	var acks []uint64
	for _, s := range request.settlements {
		if s.wasSent = true; s.nack != nil {
			wire.Nacks = append(wire.Nacks, s.nack)
		} else {
			acks = append(acks, s.lease.offset)
		}
	}
	wire.Acks = toRanges(acks)
	if l.renewalDue {
		request.renewed = slices.Collect(maps.Values(l.leases))
		for _, offsets := range toRanges(slices.Collect(maps.Keys(l.leases))) {
			wire.Extends = append(wire.Extends, &pb.StreamExtend{Offsets: offsets})
		}
	}
	l.unsent, l.unanswered, l.renewalDue = l.unsent[count:], append(l.unanswered, request), false
	return wire
}

func (l *ledger) answer(result *pb.SettleResult) error {
	if len(l.unanswered) == 0 || result.SettleId != l.settleID+1-uint64(len(l.unanswered)) {
		return unavailable("a settlement was answered out of order")
	}
	failures := map[uint64]error{}
	for _, failure := range result.Failures {
		if failure.Offsets == nil {
			return unavailable(failure.Message) // The next subscription tells what was settled.
		}
		for offset := range toSet(failure.Offsets) {
			failures[offset] = &Error{Reason: failure.Reason.String(), Text: failure.Message}
		}
	}
	for _, s := range l.unanswered[0].settlements {
		s.outcome.finish(failures[s.lease.offset])
	}
	for _, each := range l.unanswered[0].renewed {
		if failures[each.offset] != nil && each.unseen != nil && l.leases[each.offset] == each {
			l.drop(each.offset)
		}
	}
	l.unanswered = l.unanswered[1:]
	return nil
}

// suspend queues what a lost stream has not answered.
func (l *ledger) suspend() {
	var again []*settlement
	for _, request := range l.unanswered {
		for _, s := range request.settlements {
			if s.isReturn() && l.leases[s.lease.offset] != nil {
				s.outcome.finish(nil) // The message has come again, so its nack took effect.
			} else {
				again = append(again, s)
			}
		}
	}
	l.unsent, l.unanswered = append(again, l.unsent...), nil
}

func (l *ledger) claim() *pb.Resume {
	if l.run == nil {
		return nil
	}
	resume := &pb.Resume{Run: l.run, ConsumerId: l.consumerID, GroupConsumers: l.groupConsumers}
	offsets := slices.Collect(maps.Keys(l.leases))
	for _, s := range l.unsent {
		offsets = append(offsets, s.lease.offset)
		if s.isReturn() && s.wasSent {
			resume.Returned = append(resume.Returned, &pb.Returned{Offsets: s.nack.Offsets, Attempt: s.lease.attempt})
		}
	}
	resume.Held = toRanges(offsets)
	return resume
}

// resume keeps what the new stream holds. All else is done with, or delivered again to any consumer.
func (l *ledger) resume(answer *pb.Subscribed) {
	l.run, l.consumerID = cmp.Or(l.run, answer.Run), answer.ConsumerId
	resumed, acked, dead := toSet(answer.Resumed...), toSet(answer.Settled...), toSet(answer.GivenUp...)
	for offset := range l.leases {
		if !resumed[offset] {
			l.drop(offset)
		}
	}
	unsent := l.unsent
	l.unsent = nil
	for _, s := range unsent {
		switch offset := s.lease.offset; {
		case resumed[offset]:
			l.unsent = append(l.unsent, s)
		case acked[offset], s.nack != nil && dead[offset], s.isReturn() && s.wasSent:
			s.outcome.finish(nil)
		default:
			s.outcome.finish(ErrLeaseLost)
		}
	}
}

// reset gives up all messages and settlements of a suspended ledger, and reports whether a settlement may be lost.
func (l *ledger) reset(cause error) (lost bool) {
	for _, s := range l.unsent {
		if lost = lost || !s.committed; s.wasSent {
			s.outcome.finish(unknown(cause))
		} else {
			s.outcome.finish(cause)
		}
	}
	for offset := range l.leases {
		l.drop(offset)
	}
	l.unsent, l.run = nil, nil
	return lost
}

func (l *ledger) leave() *pb.Leave {
	var seen []uint64
	for offset, each := range l.leases {
		if each.unseen == nil {
			seen = append(seen, offset)
		}
	}
	return &pb.Leave{Seen: toRanges(seen)}
}

func toRanges(offsets []uint64) (ranges []*pb.OffsetRange) {
	slices.Sort(offsets)
	for i, offset := range slices.Compact(offsets) {
		if i == 0 || offset != offsets[i-1]+1 {
			ranges = append(ranges, &pb.OffsetRange{First: offset})
		}
		ranges[len(ranges)-1].Count++
	}
	return ranges
}

func toSet(ranges ...*pb.OffsetRange) map[uint64]bool {
	set := map[uint64]bool{}
	for _, each := range ranges {
		for i := range uint64(each.Count) {
			set[each.First+i] = true
		}
	}
	return set
}
