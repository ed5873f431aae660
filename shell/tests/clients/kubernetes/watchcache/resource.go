package main

import (
	"context"
	"log"
	"strings"
	"time"

	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/fields"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/runtime/serializer/protobuf"
	"k8s.io/apiserver/pkg/apis/example"
	examplev1 "k8s.io/apiserver/pkg/apis/example/v1"
	"k8s.io/apiserver/pkg/storage"
	"k8s.io/apiserver/pkg/storage/cacher"
	"k8s.io/apiserver/pkg/storage/cacher/delegator"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	"k8s.io/apiserver/pkg/storage/storagebackend/factory"
)

const root, pods = "/registry", "/pods/"

var ctx = context.Background()

// Sets up the pods as kube-apiserver does, and returns their watch cache and the store behind it.
func openPods(endpoints []string) (cache, store storage.Interface) {
	scheme := runtime.NewScheme()
	meta.AddToGroupVersion(scheme, meta.SchemeGroupVersion)
	check(example.AddToScheme(scheme))
	check(examplev1.AddToScheme(scheme))
	wire := protobuf.NewSerializer(scheme, scheme)
	codec := serializer.NewCodecFactory(scheme).CodecForVersions(wire, wire, schema.GroupVersions{examplev1.SchemeGroupVersion}, nil)
	config := storagebackend.NewDefaultConfig(root, codec)
	config.Transport.ServerList = endpoints
	group := schema.GroupResource{Resource: "pods"}
	newPod := func() runtime.Object { return &example.Pod{} }
	newList := func() runtime.Object { return &example.PodList{} }
	store, _, err := factory.Create(*config.ForResource(group), newPod, newList, nameOf, pods)
	check(err)
	watching := must(cacher.NewCacherFromConfig(cacher.Config{
		Storage: store, Versioner: store.Versioner(), GroupResource: group, ResourcePrefix: pods, Codec: codec,
		EventsHistoryWindow: config.EventsHistoryWindow, CompactorPollPeriod: time.Second,
		NewFunc: newPod, NewListFunc: newList, KeyFunc: keyOf, GetAttrsFunc: attributesOf,
	}))
	check(watching.Wait(ctx))
	// Until then, every consistent read would bypass the cache.
	for began := time.Now(); !delegator.ConsistentReadSupported(); time.Sleep(10 * time.Millisecond) {
		if time.Since(began) > 30*time.Second {
			log.Fatal("Kubernetes does not trust this server's progress notifications")
		}
	}
	return cacher.NewCacheDelegator(watching, store), store
}

func keyOf(pod runtime.Object) (string, error) {
	return storage.NamespaceKeyFunc(pods, pod)
}

func nameOf(key string) (name, namespace string, err error) {
	namespace, name, _ = strings.Cut(strings.TrimPrefix(key, pods), "/")
	return name, namespace, nil
}

func attributesOf(object runtime.Object) (labels.Set, fields.Set, error) {
	pod := object.(*example.Pod)
	return pod.Labels, fields.Set{"metadata.name": pod.Name, "metadata.namespace": pod.Namespace, "spec.nodeName": pod.Spec.NodeName}, nil
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
