// Times calls through Kubernetes' watch cache to a quiet resource, while another one gets 200 writes a second.
// `cargo x compare --suite watch-cache` runs it against an empty store:
//
//	watchcache HOST:PORT[,HOST:PORT...] DURATION
//
// It prints four times in microseconds: the median and the p99 of GETs, and then those of refused updates.
package main

import (
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apiserver/pkg/apis/example"
	"k8s.io/apiserver/pkg/storage"
)

const quietPod = pods + "default/quiet"

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: watchcache HOST:PORT[,HOST:PORT...] DURATION")
	}
	cache, _ := openQuietPod(strings.Split(os.Args[1], ","))
	for _, call := range []func(){func() { get(cache) }, func() { refuseUpdate(cache) }} {
		median, p99 := paced(must(time.ParseDuration(os.Args[2])), call)
		fmt.Println(median.Microseconds(), p99.Microseconds())
	}
}

// Creates the quiet pod, and starts the writes to the other resource. They go on until the process exits.
func openQuietPod(endpoints []string) (cache, store storage.Interface) {
	cache, store = openPods(endpoints)
	check(cache.Create(ctx, quietPod, &example.Pod{ObjectMeta: meta.ObjectMeta{Namespace: "default", Name: "quiet"}}, nil, 0))
	client := must(clientv3.New(clientv3.Config{Endpoints: endpoints}))
	value, inFlight := strings.Repeat("x", 500), make(chan struct{}, 256)
	go func() {
		// The writes arrive at random, as those of many independent clients do.
		for due := time.Now(); ; due = due.Add(time.Duration(rand.ExpFloat64() * float64(5*time.Millisecond))) {
			time.Sleep(time.Until(due))
			inFlight <- struct{}{}
			go func() {
				must(client.Put(ctx, fmt.Sprint(root, "/busy/", rand.N(100)), value))
				<-inFlight
			}()
		}
	}()
	return cache, store
}

// Times calls that are 10 ms apart on average. Without pauses, most calls would fit between two writes and never wait.
func paced(length time.Duration, call func()) (median, p99 time.Duration) {
	var times []time.Duration
	for end := time.Now().Add(length); time.Now().Before(end); {
		time.Sleep(5*time.Millisecond + rand.N(10*time.Millisecond))
		began := time.Now()
		call()
		times = append(times, time.Since(began))
	}
	slices.Sort(times)
	return times[len(times)/2], times[len(times)*99/100]
}

func get(from storage.Interface) (pod example.Pod) {
	check(from.Get(ctx, quietPod, storage.GetOptions{}, &pod))
	return pod
}

func update(in storage.Interface, change func(*example.Pod) error) error {
	apply := func(object runtime.Object, _ storage.ResponseMeta) (runtime.Object, *uint64, error) {
		pod := object.(*example.Pod).DeepCopy()
		return pod, nil, change(pod)
	}
	return in.GuaranteedUpdate(ctx, quietPod, &example.Pod{}, false, nil, apply, nil)
}

// The API server does this for a client that sends an old resourceVersion.
func refuseUpdate(in storage.Interface) {
	conflict := errors.New("conflict")
	if err := update(in, func(*example.Pod) error { return conflict }); err != conflict {
		log.Fatalf("the update ended with %v", err)
	}
}
