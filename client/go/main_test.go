// Runs one real node, with TLS and logins, for all tests.

package skein_test

import (
	"context"
	"errors"
	"log"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"strconv"
	"strings"
	"testing"
	"time"

	"skein"
)

// A limit for conditions that come at once on an idle machine.
const patience = 2 * time.Minute

func TestMain(m *testing.M) {
	nodeProgram, cliProgram := os.Getenv("SKEIN_NODE_BIN"), os.Getenv("SKEIN_BIN")
	if nodeProgram == "" || cliProgram == "" {
		log.Fatal("set SKEIN_NODE_BIN and SKEIN_BIN to the paths of skein-node and skein")
	}
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "SKEIN_") && name != "SKEIN_BIN" {
			os.Unsetenv(name)
		}
	}
	dir, err := os.MkdirTemp("", "skein")
	check(err)
	defer os.RemoveAll(dir)
	// "skein-node dev" would take the default ports, where other programs look.
	ports, cluster := freePorts(3), filepath.Join(dir, "cluster")
	run(nodeProgram, "init", "--out", cluster, "--nodes", "1", "--amqp-port", "0", "--kafka-port", "0",
		"--port", ports[0], "--http-port", ports[1], "--peer-port", ports[2])
	password, err := os.ReadFile(filepath.Join(cluster, "admin-password"))
	check(err)
	node := exec.Command(nodeProgram, "run", "--config", filepath.Join(cluster, "node-1", "node.toml"))
	node.Stderr = os.Stderr
	check(node.Start())
	defer node.Wait()
	defer node.Process.Kill()
	for name, value := range map[string]string{
		"SERVERS": "127.0.0.1:" + ports[0], "CA": filepath.Join(cluster, "ca.crt"),
		"USER": "admin", "PASSWORD": strings.TrimSpace(string(password)), "CONTEXTS_FILE": filepath.Join(dir, "none"),
	} {
		os.Setenv("SKEIN_"+name, value)
	}
	run(cliProgram, "--timeout", "2m", "cluster", "wait")
	m.Run()
}

func freePorts(count int) (ports []string) {
	for range count {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		check(err)
		defer listener.Close()
		ports = append(ports, strconv.Itoa(listener.Addr().(*net.TCPAddr).Port))
	}
	return ports
}

func run(program string, args ...string) {
	if output, err := exec.Command(program, args...).CombinedOutput(); err != nil {
		log.Panicf("%s: %v: %s", program, err, output)
	}
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

// fixture has a namespace of its own, with the queue "orders".
type fixture struct {
	*testing.T
	ctx    context.Context
	client *skein.Client
}

func setUp(t *testing.T, settings skein.QueueSettings) *fixture {
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	t.Cleanup(cancel)
	f, namespace := &fixture{T: t, ctx: ctx}, "é+ "+t.Name()
	f.cli("namespace", "create", namespace)
	t.Setenv("SKEIN_NAMESPACE", namespace)
	f.client = f.connect(skein.Config{})
	f.ok(f.client.EnsureQueue(ctx, "orders", settings))
	return f
}

func (f *fixture) connect(config skein.Config) *skein.Client {
	f.Helper()
	config.Timeout = patience
	client, err := skein.Connect(f.ctx, config)
	f.ok(err)
	f.Cleanup(func() { client.Close() })
	return client
}

func (f *fixture) cli(args ...string) string {
	f.Helper()
	command := exec.CommandContext(f.ctx, os.Getenv("SKEIN_BIN"), append([]string{"--timeout", "2m"}, args...)...)
	command.Stderr = f.Output()
	output, err := command.Output()
	f.ok(err)
	return string(output)
}

func (f *fixture) consume(queue string) *skein.Consumer {
	f.Helper()
	consumer, err := f.client.Consume(f.ctx, queue, "billing", skein.ConsumerOptions{Prefetch: 10_000})
	f.ok(err)
	return consumer
}

func (f *fixture) receive(consumer *skein.Consumer) *skein.Delivery {
	f.Helper()
	delivery, err := consumer.Receive(f.ctx)
	f.ok(err)
	return delivery
}

func (f *fixture) send(producer *skein.Producer, message skein.Message) *skein.Pending {
	f.Helper()
	pending, err := producer.Send(f.ctx, message)
	f.ok(err)
	return pending
}

// process runs a worker on "orders". It returns functions that stop it and wait for it.
func (f *fixture) process(client *skein.Client, limit time.Duration, handler skein.Handler) (stop, wait func()) {
	ctx, stop := context.WithCancel(f.ctx)
	ended, options := make(chan error, 1), skein.WorkerOptions{Concurrency: 1, Prefetch: 10, StopTimeout: limit}
	go func() { ended <- client.Process(ctx, "orders", "billing", handler, options) }()
	return stop, func() { f.ok(<-ended) }
}

func (f *fixture) until(condition func() bool) {
	f.Helper()
	for ; !condition(); time.Sleep(10 * time.Millisecond) {
		f.ok(f.ctx.Err())
	}
}

func (f *fixture) ok(err error) {
	f.Helper()
	f.is(err, nil)
}

func (f *fixture) is(err, want error) {
	f.Helper()
	if !errors.Is(err, want) {
		f.Fatalf("got the error %v, want %v", err, want)
	}
}

func (f *fixture) equal(got, want any) {
	f.Helper()
	if !reflect.DeepEqual(got, want) {
		f.Fatalf("got %+v, want %+v", got, want)
	}
}

func text(body string) skein.Message { return skein.Message{Body: []byte(body)} }

func reason(name string) error { return &skein.Error{Reason: name} }
