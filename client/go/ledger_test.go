// Tests which acks the node may defer.

package skein

import "testing"

func TestAnAckIsDeferrableUnlessItIsAwaitedOrThreeAreUnanswered(t *testing.T) {
	var l ledger
	for i, want := range []bool{true, false, true, false} {
		l.unsent = append(l.unsent, &settlement{lease: &lease{}, awaited: i == 1})
		if got := l.nextRequest(false).Deferrable; got != want {
			t.Errorf("ack %d: deferrable is %v", i, got)
		}
	}
}

func TestClosingEndsTheWaitOfDeferredAcksOnce(t *testing.T) {
	l := ledger{unsent: []*settlement{{lease: &lease{}}}}
	l.nextRequest(false)
	if request := l.nextRequest(true); request == nil || request.Deferrable || l.nextRequest(true) != nil {
		t.Errorf("expected one request that is not deferrable; the first is %v", request)
	}
}
