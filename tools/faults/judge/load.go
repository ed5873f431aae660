package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"go.etcd.io/etcd/tests/v3/robustness/client"
	"go.etcd.io/etcd/tests/v3/robustness/identity"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/traffic"
	"go.uber.org/zap"
	"golang.org/x/time/rate"
)

var kinds = map[string]traffic.Traffic{
	"puts":               traffic.EtcdPut,
	"leases":             traffic.EtcdPutDeleteLease,
	"kubernetes":         traffic.Kubernetes,
	"kubernetes-deletes": traffic.KubernetesCreateDelete,
	"long-values":        traffic.EtcdPutDeleteLease,
}

// How long the last write, and its events on all members, may take after the faults.
const endTimeout = 30 * time.Second

// load is the running traffic.
type load struct {
	ctx          context.Context
	cancel       func()
	clients      *client.ClientSet
	endpoints    []string
	loops        sync.WaitGroup
	finish       chan struct{}
	lastRevision chan int64
	watched      chan error
}

func startLoad(logger *zap.Logger, name string, endpoints []string) (*load, error) {
	kind, rates, ids := kinds[name], traffic.KeyValueMedium, identity.NewIDProvider()
	l := &load{clients: client.NewSet(ids, time.Now()), endpoints: endpoints}
	l.finish, l.lastRevision, l.watched = make(chan struct{}), make(chan int64, 1), make(chan error)
	l.ctx, l.cancel = context.WithCancel(context.Background())
	if err := traffic.CheckEmptyDatabaseAtStart(l.ctx, logger, endpoints, l.clients); err != nil {
		return nil, err
	}
	go func() {
		everything := client.CollectClusterWatchEventsParam{Lg: logger, Endpoints: endpoints, MaxRevisionChan: l.lastRevision, ClientSet: l.clients}
		l.watched <- client.CollectClusterWatchEvents(l.ctx, everything)
	}()
	keys, objects := traffic.NewKeyStore(10, "key"), traffic.NewKubernetesStorage()
	limit := rate.NewLimiter(rate.Limit(rates.MaximalQPS), rates.BurstableQPS)
	requests := traffic.RunTrafficLoopParam{KeyStore: keys, Storage: objects, QPSLimiter: limit, Finish: l.finish, IDs: ids}
	requests.LeaseIDStorage = identity.NewLeaseIDStorage()
	requests.NonUniqueRequestConcurrencyLimiter = traffic.NewConcurrencyLimiter(rates.MaxNonUniqueRequestConcurrency)
	watches := traffic.RunWatchLoopParam{KeyStore: keys, Storage: objects, QPSLimiter: limit, Finish: l.finish, Config: traffic.WatchDefault, Logger: logger}
	compactions := traffic.RunCompactLoopParam{Period: traffic.CompactionDefault.Period, Finish: l.finish}
	err := errors.Join(
		traffic.SimulateKeyValueTraffic(l.ctx, &l.loops, &rates, endpoints, l.clients, kind, requests),
		traffic.SimulateWatchTraffic(l.ctx, &l.loops, &watches.Config, endpoints, l.clients, kind, watches),
		traffic.SimulateCompactionTraffic(l.ctx, &l.loops, &traffic.CompactionDefault, endpoints, l.clients, kind, compactions),
	)
	if name == "long-values" {
		err = errors.Join(err, l.putLongValues(keys.GetKey))
	}
	return l, err
}

// etcd's values have only a few bytes, so MetaStore would never read one from a file.
func (l *load) putLongValues(key func() string) error {
	writer, err := l.clients.NewClient(l.endpoints)
	if err != nil {
		return err
	}
	l.loops.Go(func() {
		for number := 0; ; number++ {
			select {
			case <-l.finish:
				return
			case <-time.After(25 * time.Millisecond):
				ctx, cancel := context.WithTimeout(l.ctx, traffic.RequestTimeout)
				// The client records the result.
				_, _ = writer.Put(ctx, key(), fmt.Sprintf("%01000d", number))
				cancel()
			}
		}
	})
	return nil
}

// stop ends the history with a write that succeeds, which the validators need, and waits for it on every member's watch.
func (l *load) stop() ([]report.ClientReport, error) {
	time.AfterFunc(endTimeout, l.cancel)
	close(l.finish)
	l.loops.Wait()
	err := l.writeLast()
	close(l.lastRevision)
	select {
	case watched := <-l.watched:
		err = errors.Join(err, watched)
	case <-l.ctx.Done():
		err = errors.Join(err, errors.New("a watcher has not received the last write"))
	}
	return l.clients.Reports(), err
}

func (l *load) writeLast() error {
	writer, err := l.clients.NewClient(l.endpoints)
	if err != nil {
		return err
	}
	response, err := writer.Put(l.ctx, "last", "write")
	if err == nil {
		l.lastRevision <- response.Header.Revision
	}
	return err
}
