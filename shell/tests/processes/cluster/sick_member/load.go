// Uses all the given endpoints through etcd's Go client with its default settings, until its standard input ends.
//
// It prints a line for each call: when that began in Unix milliseconds, its kind, and "ok" or why it was bad.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

// A call that takes longer is bad.
const limit = 2 * time.Second

func record(kind string, call func(context.Context) error) bool {
	began, result := time.Now(), "ok"
	ctx, cancel := context.WithTimeout(context.Background(), limit)
	defer cancel()
	if err := call(ctx); err != nil {
		result = err.Error()
	}
	fmt.Println(began.UnixMilli(), kind, result)
	return result == "ok"
}

// Every call on the key needs the lease, so a lease that is not renewed fails them all.
func run(client *clientv3.Client, key, lock string) error {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(15))
	if err != nil {
		return err
	}
	events := client.Watch(context.Background(), key)
	// Unlike the mutex, this also deletes the key of an attempt whose result is unknown.
	unlock := func(ctx context.Context) error {
		_, err := client.Delete(ctx, fmt.Sprintf("%s/%x", lock, session.Lease()))
		return err
	}
	for ; ; time.Sleep(200 * time.Millisecond) {
		var put *clientv3.PutResponse
		if record("put", func(ctx context.Context) (err error) {
			put, err = client.Put(ctx, key, "v", clientv3.WithLease(session.Lease()))
			return err
		}) {
			record("watch", func(ctx context.Context) error { return await(ctx, events, put.Header.Revision) })
		}
		record("get", func(ctx context.Context) error {
			_, err := client.Get(ctx, key)
			return err
		})
		record("lock", concurrency.NewMutex(session, lock).Lock)
		for !record("unlock", unlock) {
			time.Sleep(50 * time.Millisecond)
		}
	}
}

func await(ctx context.Context, events clientv3.WatchChan, revision int64) error {
	for {
		select {
		case response, isOpen := <-events:
			if !isOpen {
				return errors.New("the watch has ended")
			}
			if count := len(response.Events); count > 0 && response.Events[count-1].Kv.ModRevision >= revision {
				return nil
			}
		case <-ctx.Done():
			return errors.New("the watch is silent")
		}
	}
}

func main() {
	for number := range 6 {
		go func() {
			client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(os.Args[1], ","), Logger: zap.NewNop()})
			if err == nil {
				// The first calls would all go to the member whose connection is ready first.
				client.MemberList(context.Background())
				time.Sleep(300 * time.Millisecond)
				err = run(client, fmt.Sprint("load", number), fmt.Sprint("lock", number/2))
			}
			panic(err)
		}()
	}
	io.Copy(io.Discard, os.Stdin)
}
