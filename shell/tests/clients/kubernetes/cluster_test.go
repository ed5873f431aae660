// The API server and the members under it. The current folder has the certificates.
package kubernetes

import (
	"context"
	"os"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"
)

const definition = `{
	"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
	"metadata": {"name": "widgets.example.com"},
	"spec": {
		"group": "example.com", "scope": "Namespaced", "names": {"plural": "widgets", "kind": "Widget"},
		"versions": [{"name": "v1", "served": true, "storage": true,
			"schema": {"openAPIV3Schema": {"type": "object", "properties": {"size": {"type": "integer"}}}}}]
	}
}`

func config(t *testing.T) *rest.Config {
	config, err := clientcmd.BuildConfigFromFlags("", "kubeconfig")
	ok(t, err)
	config.QPS = -1
	config.Timeout = time.Minute
	return config
}

// The widgets in a namespace of this test, once the API server serves them.
func widgets(t *testing.T) dynamic.ResourceInterface {
	client := dynamic.NewForConfigOrDie(config(t))
	resource := func(group, name string) dynamic.NamespaceableResourceInterface {
		return client.Resource(schema.GroupVersionResource{Group: group, Version: "v1", Resource: name})
	}
	var object unstructured.Unstructured
	ok(t, object.UnmarshalJSON([]byte(definition)))
	apply(t, resource("apiextensions.k8s.io", "customresourcedefinitions"), &object)
	widgets := resource("example.com", "widgets").Namespace(strings.ToLower(t.Name()))
	retry(t, func(ctx context.Context) error {
		_, err := widgets.List(ctx, meta.ListOptions{})
		return err
	})
	return widgets
}

// Creates or updates. Applying twice changes the object once, so a call without an answer is repeated.
func apply(t *testing.T, to dynamic.ResourceInterface, object *unstructured.Unstructured) (stored *unstructured.Unstructured) {
	retry(t, func(ctx context.Context) (err error) {
		stored, err = to.Apply(ctx, object.GetName(), object, meta.ApplyOptions{FieldManager: "test"})
		return err
	})
	return stored
}

func killLeader(t *testing.T) {
	endpoints := strings.Split(os.Getenv("METASTORE_CLIENTS_ENDPOINT"), ",")
	processes := strings.Split(os.Getenv("METASTORE_CLIENTS_PROCESSES"), ",")
	tls, err := rest.TLSConfigFor(config(t))
	ok(t, err)
	client, err := clientv3.New(clientv3.Config{Endpoints: endpoints, TLS: tls})
	ok(t, err)
	defer client.Close()
	for index, endpoint := range endpoints {
		status, err := client.Status(t.Context(), endpoint)
		ok(t, err)
		if status.Leader == status.Header.MemberId {
			id, err := strconv.Atoi(processes[index])
			ok(t, err)
			ok(t, syscall.Kill(id, syscall.SIGKILL))
			return
		}
	}
	t.Fatal("there is no leader")
}

func retry(t *testing.T, call func(context.Context) error) {
	t.Helper()
	for deadline := time.Now().Add(30 * time.Second); ; time.Sleep(50 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		err := call(ctx)
		cancel()
		if err == nil || time.Now().After(deadline) {
			ok(t, err)
			return
		}
	}
}

func ok(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
