// A rolling restart with `metastore drain`, as etcd's Go client sees it.
package scenarios

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
)

const (
	clients  = 12
	pauseMax = 100 * time.Millisecond
)

var program = os.Getenv("METASTORE_CLIENTS_PROGRAM")

type member struct {
	*testing.T
	url     string
	flags   []string
	process *exec.Cmd
}

func (m *member) start() {
	m.process = exec.Command(program, m.flags...)
	if err := m.process.Start(); err != nil {
		m.Fatal(err)
	}
}

func (m *member) stop() {
	m.process.Process.Signal(syscall.SIGTERM)
	m.process.Wait()
}

func (m *member) drain(flags ...string) string {
	output, err := exec.Command(program, append([]string{"drain", "--endpoints", m.url}, flags...)...).CombinedOutput()
	m.Logf("drain %v\n%s", flags, output)
	if err != nil {
		m.Fatal(err)
	}
	return string(output)
}

func startCluster(t *testing.T) (members []*member, endpoints []string) {
	var urls, initial []string
	var listeners []net.Listener
	for range 6 {
		listener, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		listeners, urls = append(listeners, listener), append(urls, "http://"+listener.Addr().String())
	}
	for index, listener := range listeners {
		listener.Close()
		initial = append(initial, fmt.Sprintf("m%d=%s", index, urls[index]))
	}
	for index := range 3 {
		peer, client := urls[index], urls[3+index]
		// The time of a sync depends on what else the machine writes.
		flags := fmt.Sprintf("--unsafe-no-fsync --name=m%d --data-dir=%s --initial-cluster=%s --listen-peer-urls=%s "+
			"--initial-advertise-peer-urls=%[4]s --listen-client-urls=%s --advertise-client-urls=%[5]s",
			index, t.TempDir(), strings.Join(initial[:3], ","), peer, client)
		m := &member{T: t, url: client, flags: strings.Fields(flags)}
		m.start()
		t.Cleanup(m.stop)
		members = append(members, m)
	}
	for _, m := range members {
		m.drain("--undo")
	}
	return members, urls[3:]
}

// What the clients see. Any error fails the test.
type load struct {
	*testing.T
	ctx            context.Context
	running        sync.WaitGroup
	calls, longest atomic.Int64
}

func (l *load) check(what string, began time.Time, err error) {
	if err != nil && l.ctx.Err() == nil {
		l.Errorf("%s: %v", what, err)
	}
	if took := time.Since(began); took > pauseMax {
		l.Logf("%s took %v", what, took)
	}
	l.calls.Add(1)
	for took, old := int64(time.Since(began)), l.longest.Load(); took > old && !l.longest.CompareAndSwap(old, took); {
		old = l.longest.Load()
	}
}

// Puts, waits for the event, and gets. A second watcher hears nothing, and a lease is renewed.
func (l *load) run(client *clientv3.Client, key string) {
	lease, err := client.Grant(l.ctx, 3)
	if err != nil {
		l.Error(err)
		return
	}
	if _, err := client.KeepAlive(l.ctx, lease.ID); err != nil {
		l.Error(err)
	}
	events, quiet := client.Watch(l.ctx, key), client.Watch(l.ctx, "quiet")
	for number := 0; l.ctx.Err() == nil; number++ {
		began, value := time.Now(), strconv.Itoa(number)
		_, err := client.Put(l.ctx, key, value, clientv3.WithLease(lease.ID))
		l.check("put", began, err)
		if err != nil {
			return
		}
		began = time.Now()
		l.check("watch", began, expect(events, quiet, value))
		began = time.Now()
		_, err = client.Get(l.ctx, key)
		l.check("get", began, err)
		// A debug build must not be saturated. Together the clients still put every 25 ms.
		time.Sleep(rand.N(600 * time.Millisecond))
	}
}

func expect(events, quiet clientv3.WatchChan, value string) error {
	for {
		select {
		case response := <-quiet:
			if !response.IsProgressNotify() {
				return fmt.Errorf("the quiet watcher got %v", response)
			}
		case response := <-events:
			if len(response.Events) == 1 && string(response.Events[0].Kv.Value) == value {
				return nil
			}
			if !response.IsProgressNotify() {
				return fmt.Errorf("%v instead of %s", response, value)
			}
		}
	}
}

// Restarts every member, and returns the longest wait of a client.
func rollingRestart(t *testing.T) time.Duration {
	members, endpoints := startCluster(t)
	ctx, cancel := context.WithCancel(context.Background())
	l := &load{T: t, ctx: ctx}
	defer l.running.Wait()
	defer cancel()
	var client *clientv3.Client
	for number := range clients {
		// Only so that the test is short: by default a client tries a member again after seconds.
		again := grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.Config{BaseDelay: 300 * time.Millisecond, Multiplier: 1, MaxDelay: time.Second}, MinConnectTimeout: 5 * time.Second})
		own, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Logger: zap.NewNop(), DialOptions: []grpc.DialOption{again}})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { own.Close() })
		l.running.Go(func() { l.run(own, fmt.Sprint("key", number)) })
		client = own
	}
	time.Sleep(2 * time.Second)
	l.longest.Store(0)
	// What the quiet watchers have last heard of is compacted before they move.
	past, err := client.Get(ctx, "quiet")
	if err == nil {
		time.Sleep(time.Second)
		_, err = client.Compact(ctx, past.Header.Revision)
	}
	if err != nil {
		t.Fatal(err)
	}
	undisturbed := time.Duration(l.longest.Swap(0))
	for index, m := range members {
		m.drain("--jitter=500ms")
		if response, err := http.Get(m.url + "/readyz"); err != nil || response.StatusCode != 503 {
			t.Errorf("/readyz of a drained member: %v, %v", response, err)
		}
		m.stop()
		m.start()
		found := regexp.MustCompile(fmt.Sprintf(`m%d +\d+ +(\d+)`, index)).FindStringSubmatch(m.drain("--undo"))
		// Each client has two streams, so a third of all is eight.
		if streams, _ := strconv.Atoi(found[1]); streams < 4 {
			t.Errorf("only %d streams have come back", streams)
		}
	}
	longest := time.Duration(l.longest.Load())
	t.Logf("%d calls and events; the longest wait was %v, and %v before the restarts", l.calls.Load(), longest, undisturbed)
	return longest
}

// A busy machine has pauses of its own, so one quiet round in three is enough for the time. No round may have an error.
func TestNoClientNoticesARollingRestart(t *testing.T) {
	longest := time.Hour
	for round := 1; round <= 3 && longest > pauseMax && !t.Failed(); round++ {
		t.Run(fmt.Sprint("round", round), func(t *testing.T) { longest = rollingRestart(t) })
	}
	if longest > pauseMax {
		t.Errorf("a client has waited for %v", longest)
	}
}
