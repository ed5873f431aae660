// Custom resources. The test that kills a member comes last.
package kubernetes

import (
	"fmt"
	"slices"
	"testing"

	"k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/client-go/dynamic"
)

const count, pageSize = 20, 6

func TestCreateUpdateDelete(t *testing.T) {
	widgets, ctx := widgets(t), t.Context()
	created, err := widgets.Create(ctx, widget(0, 1), meta.CreateOptions{})
	ok(t, err)
	if _, err = widgets.Create(ctx, widget(0, 1), meta.CreateOptions{}); !errors.IsAlreadyExists(err) {
		t.Fatal("created twice:", err)
	}
	created.Object["size"] = 2
	_, err = widgets.Update(ctx, created, meta.UpdateOptions{})
	ok(t, err)
	if _, err = widgets.Update(ctx, created, meta.UpdateOptions{}); !errors.IsConflict(err) {
		t.Fatal("updated from an old version:", err)
	}
	ok(t, widgets.Delete(ctx, created.GetName(), meta.DeleteOptions{}))
	if _, err = widgets.Get(ctx, created.GetName(), meta.GetOptions{}); !errors.IsNotFound(err) {
		t.Fatal("not deleted:", err)
	}
}

func TestPagesShowOneRevision(t *testing.T) {
	widgets := widgets(t)
	written := writeAll(t, widgets, count, 1)
	first := page(t, widgets, "")
	writeAll(t, widgets, count+1, 2)
	equal(t, allPages(t, widgets, first), written)
}

func TestNothingIsLostWithTheLeader(t *testing.T) {
	widgets := widgets(t)
	from := page(t, widgets, "").GetResourceVersion()
	watch, err := widgets.Watch(t.Context(), meta.ListOptions{ResourceVersion: from})
	ok(t, err)
	before := writeAll(t, widgets, count, 1)
	first := page(t, widgets, "")

	killLeader(t)

	after := writeAll(t, widgets, 2*count, 2)
	equal(t, allPages(t, widgets, first), before)
	equal(t, allPages(t, widgets, page(t, widgets, "")), after)
	var seen []string
	written := slices.Concat(before, after)
	for event := range watch.ResultChan() {
		object, isObject := event.Object.(*unstructured.Unstructured)
		if !isObject {
			t.Fatal("the watch ended:", event.Object)
		}
		if seen = append(seen, describe(object)); len(seen) == len(written) {
			break
		}
	}
	equal(t, seen, written)
}

func widget(number, size int) *unstructured.Unstructured {
	return &unstructured.Unstructured{Object: map[string]any{
		"apiVersion": "example.com/v1", "kind": "Widget", "size": size,
		"metadata": map[string]any{"name": fmt.Sprintf("w%03d", number)},
	}}
}

func describe(object *unstructured.Unstructured) string {
	return fmt.Sprintf("%s=%v@%s", object.GetName(), object.Object["size"], object.GetResourceVersion())
}

func writeAll(t *testing.T, widgets dynamic.ResourceInterface, count, size int) (written []string) {
	for number := range count {
		written = append(written, describe(apply(t, widgets, widget(number, size))))
	}
	return written
}

func page(t *testing.T, widgets dynamic.ResourceInterface, token string) *unstructured.UnstructuredList {
	list, err := widgets.List(t.Context(), meta.ListOptions{Limit: pageSize, Continue: token})
	ok(t, err)
	if len(list.Items) > pageSize {
		t.Fatal("a page of", len(list.Items))
	}
	return list
}

// The objects of this page and of those that follow it.
func allPages(t *testing.T, widgets dynamic.ResourceInterface, list *unstructured.UnstructuredList) (listed []string) {
	for ; ; list = page(t, widgets, list.GetContinue()) {
		for _, object := range list.Items {
			listed = append(listed, describe(&object))
		}
		if list.GetContinue() == "" {
			return listed
		}
	}
}

func equal(t *testing.T, got, expected []string) {
	t.Helper()
	if !slices.Equal(got, expected) {
		t.Fatalf("expected %v\ngot %v", expected, got)
	}
}
