// Writes the table by which ../protobuf.rs decodes the objects of Kubernetes, and samples for its tests.
//
//	go run . ../schema.json ../samples.json
//
// The table comes from struct tags, because protobuf descriptors do not say which fields JSON inlines or omits.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"reflect"
	"strconv"
	"strings"

	admissionregistration "k8s.io/api/admissionregistration/v1"
	apps "k8s.io/api/apps/v1"
	autoscaling1 "k8s.io/api/autoscaling/v1"
	autoscaling2 "k8s.io/api/autoscaling/v2"
	batch "k8s.io/api/batch/v1"
	certificates "k8s.io/api/certificates/v1"
	coordination "k8s.io/api/coordination/v1"
	core "k8s.io/api/core/v1"
	discovery "k8s.io/api/discovery/v1"
	events "k8s.io/api/events/v1"
	flowcontrol "k8s.io/api/flowcontrol/v1"
	networking "k8s.io/api/networking/v1"
	node "k8s.io/api/node/v1"
	policy "k8s.io/api/policy/v1"
	rbac "k8s.io/api/rbac/v1"
	resource "k8s.io/api/resource/v1"
	scheduling "k8s.io/api/scheduling/v1"
	storage "k8s.io/api/storage/v1"
	"k8s.io/apimachinery/pkg/runtime"
)

var groups = runtime.NewSchemeBuilder(
	admissionregistration.AddToScheme, apps.AddToScheme, autoscaling1.AddToScheme, autoscaling2.AddToScheme,
	batch.AddToScheme, certificates.AddToScheme, coordination.AddToScheme, core.AddToScheme, discovery.AddToScheme,
	events.AddToScheme, flowcontrol.AddToScheme, networking.AddToScheme, node.AddToScheme, policy.AddToScheme,
	rbac.AddToScheme, resource.AddToScheme, scheduling.AddToScheme, storage.AddToScheme,
)

// These have a JSON form of their own, for which the decoder has a rule of the same name.
var special = map[string]bool{
	"Time": true, "MicroTime": true, "Quantity": true, "IntOrString": true, "FieldsV1": true, "RawExtension": true,
	"Duration": true,
}

// The kinds whose samples the tests decode. Between them, they have every rule but Duration.
var sampled = []string{
	"core.v1.Secret", "core.v1.ConfigMap", "core.v1.Service", "core.v1.Node", "coordination.k8s.io.v1.Lease",
	"apps.v1.ControllerRevision", "apps.v1.Deployment", "certificates.k8s.io.v1.CertificateSigningRequest",
}

type schema struct {
	// "apps/v1 Deployment" to the name of its message.
	Kinds map[string]string `json:"kinds"`
	// For each message and field number: "name type", and " omit" if JSON leaves out a zero. An inlined field has no name.
	Messages map[string]map[int]string `json:"messages"`
}

// typeOf names t, and adds the messages that it needs. "[]" marks a list, "{}" a map, and "=" a list that protobuf wraps.
func (s *schema) typeOf(t reflect.Type) string {
	switch t.Kind() {
	case reflect.Pointer:
		return s.typeOf(t.Elem())
	case reflect.Map:
		return "{}" + s.typeOf(t.Elem())
	case reflect.Slice:
		if t.Elem().Kind() == reflect.Uint8 {
			return "bytes"
		}
		if _, wrapped := t.MethodByName("Marshal"); wrapped {
			return "=" + s.typeOf(t.Elem())
		}
		return "[]" + s.typeOf(t.Elem())
	case reflect.Struct:
		return s.message(t)
	case reflect.Int32, reflect.Int64:
		return "int"
	case reflect.String, reflect.Bool:
		return t.Kind().String()
	}
	log.Fatalf("the decoder has no rule for %v", t)
	return ""
}

func (s *schema) message(t reflect.Type) string {
	if special[t.Name()] {
		return t.Name()
	}
	version := filepath.Base(t.PkgPath())
	name := filepath.Base(filepath.Dir(t.PkgPath())) + strings.TrimPrefix(version, "v1") + "." + t.Name()
	if s.Messages[name] != nil {
		return name
	}
	s.Messages[name] = map[int]string{}
	for field := range t.Fields() {
		tag := strings.Split(field.Tag.Get("protobuf"), ",")
		if len(tag) < 2 {
			continue
		}
		number := must(strconv.Atoi(tag[1]))
		label, options, _ := strings.Cut(field.Tag.Get("json"), ",")
		entry := label + " " + s.typeOf(field.Type)
		if field.Type.Kind() != reflect.Pointer && strings.Contains(options, "omit") {
			entry += " omit"
		}
		s.Messages[name][number] = entry
	}
	return name
}

// samples are the fixtures of Kubernetes' own compatibility tests: an object as it is stored, and as JSON.
func samples() map[string]any {
	module := must(exec.Command("go", "list", "-m", "-f", "{{.Dir}}", "k8s.io/api").Output())
	all := map[string]any{}
	for _, name := range sampled {
		path := filepath.Join(strings.TrimSpace(string(module)), "testdata", "HEAD", name)
		all[name] = map[string]any{
			"stored": must(os.ReadFile(path + ".pb")),
			"json":   json.RawMessage(must(os.ReadFile(path + ".json"))),
		}
	}
	return all
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: go run . SCHEMA.json SAMPLES.json")
	}
	known := runtime.NewScheme()
	if err := groups.AddToScheme(known); err != nil {
		log.Fatal(err)
	}
	table := schema{Kinds: map[string]string{}, Messages: map[string]map[int]string{}}
	for kind, t := range known.AllKnownTypes() {
		if _, stored := t.FieldByName("ObjectMeta"); stored {
			table.Kinds[fmt.Sprint(kind.GroupVersion(), " ", kind.Kind)] = table.message(t)
		}
	}
	for i, value := range []any{table, samples()} {
		if err := os.WriteFile(os.Args[i+1], append(must(json.Marshal(value)), '\n'), 0o644); err != nil {
			log.Fatal(err)
		}
	}
}
