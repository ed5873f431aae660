// Command judge sends the traffic of etcd's robustness tests to a new cluster, and gives the history to etcd's validators.
//
//	judge TRAFFIC FOLDER ENDPOINT...
//
// Its parent injects the faults, and talks to it in lines:
//
//	judge:  started       the traffic runs
//	parent: stop          the faults are over
//	judge:  stopped
//	parent: ...           each committed request, as an InternalRaftRequest in base64, and then the end of the input
//	judge:  clean: ...    or "violation: ..." or "not judged: ..."
package main

import (
	"bufio"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/server/v3/storage/wal"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
	"go.etcd.io/raft/v3/raftpb"
	"go.uber.org/zap"
)

const (
	// etcd's own robustness tests allow the same time.
	linearizationTimeout = 5 * time.Minute
	// A history with fewer successful operations, or fewer events, proves too little.
	countMin = 200
)

func main() {
	verdict, err := run(os.Args[1], os.Args[2], os.Args[3:])
	if err != nil {
		verdict = fmt.Sprint("not judged: ", err)
	}
	fmt.Println(verdict)
}

func run(kind, folder string, endpoints []string) (string, error) {
	logger, parent := zap.Must(zap.NewProduction()), bufio.NewScanner(os.Stdin)
	load, err := startLoad(logger, kind, endpoints)
	if err != nil {
		return "", err
	}
	fmt.Println("started")
	parent.Scan()
	// A history that did not end well may still show why.
	reports, unfinished := load.stop()
	fmt.Println("stopped")
	committed, err := readCommitted(logger, parent, folder)
	if err != nil {
		return "", err
	}
	dropRefused(reports)
	config := validate.Config{ExpectRevisionUnique: kinds[kind].ExpectUniqueRevision()}
	result := validate.ValidateAndReturnVisualize(logger, config, reports, committed, linearizationTimeout)
	// result.Error() is also nil for a validator that has not run.
	for _, part := range []validate.Result{result.Linearization.Result, result.Watch, result.Serializable} {
		if part.Status == validate.Success {
			continue
		}
		history, _ := json.Marshal(reports)
		saved := os.WriteFile(filepath.Join(folder, "history.json"), history, 0o600)
		if part.Status == validate.Failure {
			return fmt.Sprint("violation: ", result.Error()), nil
		}
		return "", errors.Join(fmt.Errorf("a validator has no result: %v", result.Error()), saved)
	}
	operations, events := count(reports)
	summary := fmt.Sprintf("%d operations, %d events, %d committed requests", operations, events, len(committed))
	if min(operations, events) < countMin {
		return "", errors.New("only " + summary)
	}
	return "clean: " + summary, unfinished
}

// dropRefused removes the requests that failed with "no leader". The model lets any failed write take effect at any later
// time, and a member with a full disk refuses so many that the search may not end. Their removal makes the check stricter,
// because one that did take effect would now be a violation.
func dropRefused(reports []report.ClientReport) {
	for index := range reports {
		client := &reports[index]
		client.KeyValue = slices.DeleteFunc(client.KeyValue, func(it porcupine.Operation) bool {
			return strings.HasSuffix(it.Output.(model.MaybeEtcdResponse).Error, "etcdserver: no leader")
		})
	}
}

func count(reports []report.ClientReport) (operations, events int) {
	for _, client := range reports {
		events += client.WatchEventCount()
		for _, operation := range client.KeyValue {
			if operation.Output.(model.MaybeEtcdResponse).Error == "" {
				operations++
			}
		}
	}
	return
}

// readCommitted puts the requests into a WAL of etcd, so that etcd's own code translates them for its model.
func readCommitted(logger *zap.Logger, parent *bufio.Scanner, folder string) ([]model.EtcdRequest, error) {
	var entries []*raftpb.Entry
	for parent.Scan() {
		request, err := base64.StdEncoding.DecodeString(parent.Text())
		if err != nil {
			return nil, err
		}
		entries = append(entries, &raftpb.Entry{Index: new(uint64(len(entries) + 1)), Data: request})
	}
	log, err := wal.Create(logger, filepath.Join(folder, "member", "wal"), nil)
	if err != nil {
		return nil, err
	}
	state := &raftpb.HardState{Commit: new(uint64(len(entries)))}
	if err := errors.Join(parent.Err(), log.Save(state, entries), log.Close()); err != nil {
		return nil, err
	}
	return report.PersistedRequests(logger, []string{folder})
}
