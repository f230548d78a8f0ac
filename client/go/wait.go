// Ways to wait that a context can interrupt.

package skein

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"
)

// Pending is an operation that continues in the background.
type Pending struct {
	done chan struct{}
	err  error
}

// Wait returns the operation's result. If ctx ends first, the operation continues, and Wait may be called again.
func (p *Pending) Wait(ctx context.Context) error {
	select {
	case <-p.done:
		return p.err
	case <-ctx.Done():
		return unknown(ctx.Err())
	}
}

func newPending() *Pending { return &Pending{done: make(chan struct{})} }

func (p *Pending) finish(err error) *Pending {
	p.err = err
	close(p.done)
	return p
}

// monitor is a mutex with a condition variable. Its methods need the lock.
type monitor struct {
	sync.Mutex
	changed chan struct{}
}

func (m *monitor) await(ctx context.Context, condition func() bool) error {
	for ctx.Err() == nil {
		if condition() {
			return nil
		}
		if m.changed == nil {
			m.changed = make(chan struct{})
		}
		changed := m.changed
		m.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
		}
		m.Lock()
	}
	return ctx.Err()
}

func (m *monitor) broadcast() {
	if m.changed != nil {
		close(m.changed)
		m.changed = nil
	}
}

// wakeup wakes one goroutine. It needs a capacity of 1.
type wakeup chan struct{}

func (w wakeup) notify() {
	select {
	case w <- struct{}{}:
	default:
	}
}

// sleep reports whether ctx has outlasted the pause.
func sleep(ctx context.Context, pause time.Duration) bool {
	select {
	case <-time.After(pause):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// backoff grows from 5 ms to about half a second, with jitter.
func backoff(attempt int) time.Duration {
	pause := 5 * time.Millisecond << min(attempt, 6)
	return pause + rand.N(pause)
}
