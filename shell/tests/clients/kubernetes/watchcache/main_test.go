// Each of these tests needs a new cluster and a process of its own.
package main

import (
	"context"
	"os"
	"strconv"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"k8s.io/apiserver/pkg/apis/example"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/etcd3"
	"k8s.io/apiserver/pkg/storage/testing/correctness"
)

var endpoints = strings.Split(os.Getenv("METASTORE_CLIENTS_ENDPOINT"), ",")

func TestCorrectnessOfTheStore(t *testing.T) {
	_, store := openPods(endpoints)
	compareWithModel(t, store)
}

func TestCorrectnessOfTheCache(t *testing.T) {
	cache, _ := openPods(endpoints)
	compareWithModel(t, cache)
}

// Runs Kubernetes' own test of its storage layer.
func compareWithModel(t *testing.T, tested storage.Interface) {
	client := must(clientv3.New(clientv3.Config{Endpoints: endpoints}))
	var round int64
	correctness.RunTestCorrectness(ctx, t, tested, root, keyOf, func(ctx context.Context, _ *testing.T, version string) {
		revision := must(strconv.ParseInt(version, 10, 64))
		var err error
		round, _, _, err = etcd3.Compact(ctx, client, round, revision)
		check(err)
		for tested.CompactRevision() < revision {
			time.Sleep(10 * time.Millisecond)
		}
	})
}

// A progress notification that overtakes an event makes the cache serve the old object as a consistent one.
func TestTheCacheSeesEveryEarlierWrite(t *testing.T) {
	cache, store := openQuietPod(endpoints)
	var written int64
	paced(3*time.Second, func() {
		written++
		check(update(store, func(pod *example.Pod) error { pod.Generation = written; return nil }))
		if read := get(cache).Generation; read != written {
			t.Fatalf("read generation %d after writing %d", read, written)
		}
	})
}

// The cache asks for progress only every 100 ms. With etcd 3.7.5, the median is therefore nearly 90 ms.
func TestAGetDoesNotWaitForTheNextProgressRequest(t *testing.T) {
	cache, _ := openQuietPod(endpoints)
	if median, _ := paced(3*time.Second, func() { get(cache) }); median > 40*time.Millisecond {
		t.Fatalf("the median is %v", median)
	}
}
