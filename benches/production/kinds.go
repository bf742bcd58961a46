package main

// The resources of a Kubernetes cluster, and the requests that each gets.

import (
	"context"
	"encoding/binary"
	"math/rand/v2"
	"slices"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The requests of a burst. The two in capitals have a stale revision, so their compare fails.
const (
	opCreate, opUpdate, opDelete, opGet = 'c', 'u', 'd', 'g'
	opStaleUpdate, opStaleDelete        = 'U', 'D'
)

// A kind is a resource. An API server has a connection for each, and watches all but the events.
type kind struct {
	name     string // its keys are below /registry/NAME/
	named    func(id int) (namespace, name string)
	generate func(id, version int) string

	// At first there is one object for so many nodes, or for so many pods. It has this version.
	nodes, pods, version int

	share  int      // of 1,000 writes
	bursts []string // they take turns; each is the requests that one object gets within seconds
}

const (
	podStart   = "cgugugugug"
	podEnd     = "gugugugd"
	podRaceEnd = "gugugugDd" // the kubelet's delete comes before the API server's cache has the last update
)

// The shares and bursts follow what an API server of Kubernetes 1.34 sent while Deployments were
// created, rolled and deleted. README.md has the sums.
var kinds = append([]kind{
	{name: "events", named: eventName, generate: event, share: 300, bursts: append(slices.Repeat([]string{"c"}, 19), "cggu", "gggd", "gggd")},
	{name: "pods", named: podName, generate: pod, pods: 1, version: podReady, share: 250,
		bursts: []string{podStart, podRaceEnd, podStart, podEnd, podStart, podRaceEnd}},
	{name: "leases", named: leaseName, generate: lease, nodes: 1, share: 240, bursts: []string{"u"}},
	{name: "endpointslices", named: appName, generate: endpointSlice, pods: podsPerApp, share: 52, bursts: []string{"uuuuuuuuuuuu"}},
	{name: "services/endpoints", named: appName, generate: endpoints, pods: podsPerApp, share: 46, bursts: []string{"uuuuuuuuuuuu"}},
	{name: "replicasets", named: replicaSetName, generate: replicaSet, pods: podsPerApp, share: 45, bursts: []string{"cguuguuguUuguu", "guuguuguugugd"}},
	{name: "deployments", named: appName, generate: deployment, pods: podsPerApp, share: 35, bursts: []string{"guuuuguuuuguuuuguuuu"}},
	{name: "minions", named: nodeName, generate: node, nodes: 1, share: 12, bursts: []string{"gu"}},
	{name: "serviceaccounts", named: appName, generate: serviceAccount, pods: podsPerApp, share: 3, bursts: []string{"c" + strings.Repeat("g", 27), "gd"}},
	{name: "namespaces", named: namespaceName, generate: namespace, pods: 100, share: 3, bursts: []string{"c" + strings.Repeat("g", 9), "gd"}},
	{name: "services/specs", named: appName, generate: service, pods: podsPerApp, share: 3, bursts: []string{"cgg", "ggd"}},
	{name: "configmaps", named: appName, generate: configMap, pods: podsPerApp, share: 3, bursts: []string{"cgg", "ggd"}},
	{name: "secrets", named: appName, generate: secret, pods: podsPerApp, share: 3, bursts: []string{"cgg", "ggd"}},
	{name: "ipaddresses", named: addressName, generate: serviceAddress, pods: podsPerApp, share: 3, bursts: []string{"c", "ggd"}},
	{name: "csinodes", named: nodeName, generate: csiNode, nodes: 1, share: 2, bursts: []string{"c", "ggd"}},
}, idleKinds(`apiextensions.k8s.io/customresourcedefinitions apiregistration.k8s.io/apiservices certificatesigningrequests
	clusterrolebindings clusterroles controllerrevisions controllers cronjobs csidrivers csistoragecapacities daemonsets deviceclasses
	flowschemas horizontalpodautoscalers ingress ingressclasses jobs limitranges mutatingwebhookconfigurations networkpolicies
	persistentvolumeclaims persistentvolumes poddisruptionbudgets podtemplates priorityclasses prioritylevelconfigurations
	resourceclaims resourceclaimtemplates resourcequotas resourceslices rolebindings roles runtimeclasses servicecidrs statefulsets
	storageclasses validatingadmissionpolicies validatingadmissionpolicybindings validatingwebhookconfigurations volumeattachments
	volumeattributesclasses mutatingadmissionpolicies`)...)

func idleKinds(names string) (idle []kind) {
	for name := range strings.FieldsSeq(names) {
		idle = append(idle, kind{name: name})
	}
	return idle
}

func (k *kind) prefix() string { return "/registry/" + k.name + "/" }

func (k *kind) isEvents() bool { return k.name == "events" }

func (k *kind) key(id int) string {
	namespace, name := k.named(id)
	if namespace == "" {
		return k.prefix() + name
	}
	return k.prefix() + namespace + "/" + name
}

// value is an object, or random bytes of its size.
func (k *kind) value(id, version int, isRandom bool) string {
	object := k.generate(id, version)
	if !isRandom {
		return object
	}
	var seed [32]byte
	binary.LittleEndian.PutUint64(seed[:], seeded(k.key(id), version).Uint64())
	bytes := make([]byte, len(object))
	must(rand.NewChaCha8(seed).Read(bytes))
	return string(bytes)
}

// population is how many objects a cluster with so many nodes and pods has at first.
func (k *kind) population(nodes, pods int) int {
	switch {
	case k.nodes > 0:
		return (nodes + k.nodes - 1) / k.nodes
	case k.pods > 0:
		return (pods + k.pods - 1) / k.pods
	}
	return 0
}

// populate writes the first objects of a kind. It returns their revisions, and the bytes of their values.
func (r *run) populate(c *clientv3.Client, k *kind, count int) (revisions []int64, bytes int) {
	const batch = 50 // The largest objects then stay below the limit of a request.
	revisions, sizes := make([]int64, count), make([]int, (count+batch-1)/batch)
	inParallel(len(sizes), 8, func(b int) error {
		var puts []clientv3.Op
		for id := b * batch; id < min(count, (b+1)*batch); id++ {
			value := k.value(id, k.version, r.settings["random"] > 0)
			puts, sizes[b] = append(puts, clientv3.OpPut(k.key(id), value)), sizes[b]+len(value)
		}
		return r.prepare(func(ctx context.Context) error {
			reply, err := c.Txn(ctx).Then(puts...).Commit()
			for i := 0; err == nil && i < len(puts); i++ {
				revisions[b*batch+i] = reply.Header.Revision
			}
			return err
		})
	})
	for _, size := range sizes {
		bytes += size
	}
	return revisions, bytes
}

// connectAll gives each API server its own connection for a kind, to its own member.
func (r *run) connectAll(name string) (clients [apiServers]*clientv3.Client) {
	for i := range clients {
		clients[i] = r.client(name, i%len(r.members))
	}
	return clients
}
