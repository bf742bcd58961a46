package main

// Generated applications. Each holds the large parts that its objects share, so an object is cheap to make.

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
)

const (
	appCount   = 1000
	podsPerApp = 10 // consecutive ids, as in a rollout
)

var words = strings.Fields(`access agent asset batch booking budget campaign cart claim cluster comment contract
	credit customer dispatch document driver engine entry event fleet forecast health history insight label license
	listing locale market member message model network offer package parcel planner portal product program reader
	record region render return reward risk sales schema score sensor signal storage supply survey tenant travel worker`)

type container struct {
	name, image, imageID string
	requests, resources  string // encoded, as its status repeats them
	spec, fields         string // encoded, and its part of managedFields
	manifest             map[string]any
}

type app struct {
	name, namespace  string
	replicaSet       string
	uid              string // of the ReplicaSet
	containers       []container
	labels, selector string // encoded
	annotations      string
	podSpec          string
	manifest         string // the JSON that kubectl keeps in an annotation

	podFields, replicaSetFields, deploymentFields string
}

var apps = func() (all [appCount]func() *app) {
	for i := range all {
		all[i] = sync.OnceValue(func() *app { return newApp(i) })
	}
	return all
}()

func appOf(id int) *app { return apps[id%appCount]() }

func appOfPod(id int) *app { return appOf(id / podsPerApp) }

// variable returns the name and value of an environment variable.
func variable(random *rand.Rand) (name, value string) {
	word := func() string { return pick(random, words...) }
	name = strings.ToUpper(word()) + pick(random, "_ADDRESS", "_ENDPOINT", "_DEADLINE_MS", "_WORKERS", "_DISABLED", "_QUEUE", "_KEY_ID", "_LIMIT", "_ZONE", "_MODE")
	switch random.IntN(5) {
	case 0:
		return name, fmt.Sprintf("http://%s.%s.svc.cluster.local:%d", word(), word(), 1024+random.IntN(9000))
	case 1:
		return name, fmt.Sprint(random.IntN(10000))
	case 2:
		return name, pick(random, "true", "false")
	case 3:
		return name, hexadecimal(random, 10)
	}
	return name, word() + "-" + word() + "-" + word()
}

// environment returns a container's variables: encoded, as managedFields, and as in a manifest.
func environment(random *rand.Rand, count int) (encoded string, fields []string, manifest []any) {
	for _, v := range [][2]string{{"POD_NAME", "metadata.name"}, {"POD_NAMESPACE", "metadata.namespace"}, {"POD_IP", "status.podIP"}} {
		encoded += field(7, field(1, v[0]), field(2), field(3, field(1, field(1, "v1"), field(2, v[1]))))
		fields = append(fields, element("name", v[0], ". name", subset("valueFrom", ". fieldRef")))
		manifest = append(manifest, map[string]any{"name": v[0], "valueFrom": map[string]any{"fieldRef": map[string]any{"fieldPath": v[1]}}})
	}
	for range count {
		name, value := variable(random)
		encoded += field(7, field(1, name), field(2, value))
		fields = append(fields, element("name", name, ". name value"))
		manifest = append(manifest, map[string]any{"name": name, "value": value})
	}
	slices.Sort(fields)
	return encoded, fields, manifest
}

func newContainer(random *rand.Rand, name, program string, port, variables int) container {
	repository := "registry.example/production/" + program
	c := container{name: name, image: fmt.Sprintf("%s:1.%d.0-%s", repository, random.IntN(30), hexadecimal(random, 4)),
		imageID: repository + "@sha256:" + hexadecimal(random, 32)}
	cpu, memory := pick(random, "50m", "100m", "250m"), pick(random, "128Mi", "256Mi", "512Mi")
	c.requests = quantities(10, "cpu", cpu, "memory", memory)
	c.resources = quantities(1, "memory", "1Gi") + quantities(2, "cpu", cpu, "memory", memory)
	var args []string
	c.spec = field(1, name) + field(2, c.image)
	for range random.IntN(6) {
		args = append(args, fmt.Sprintf("--%s-%s=%d", pick(random, words...), pick(random, words...), random.IntN(100)))
		c.spec += field(4, args[len(args)-1])
	}
	env, envFields, envManifest := environment(random, variables)
	period, timeout := 5+5*random.IntN(3), 1+random.IntN(5)
	probe := func(path string) string {
		return field(1, field(2, field(1, path), field(2, varint(1, 0), varint(2, port), field(3)), field(3), field(4, "HTTP"))) +
			varint(2, 0) + varint(3, timeout) + varint(4, period) + varint(5, 1) + varint(6, 3)
	}
	c.spec += field(5) + field(6, field(1, name), varint(2, 0), varint(3, port), field(4, "TCP"), field(5)) + env + field(8, c.resources) +
		field(9, field(1, "config"), varint(2, 1), field(3, "/etc/"+name), field(4), field(6)) +
		field(9, field(1, "tmp"), varint(2, 0), field(3, "/tmp"), field(4), field(6)) +
		field(10, probe("/healthz")) + field(11, probe("/ready")) + field(13, "/dev/termination-log") + field(14, "IfNotPresent") +
		field(15, field(1, field(2, "ALL")), varint(6, 1), varint(7, 0)) + varint(16, 0) + varint(17, 0) + varint(18, 0) + field(20, "File")

	probeFields := func(name string) string {
		return subset(name, ". failureThreshold periodSeconds successThreshold timeoutSeconds", subset("httpGet", ". path port scheme"))
	}
	c.fields = element("name", name, ". args image imagePullPolicy name terminationMessagePath terminationMessagePolicy",
		subset("env", ".", envFields...), probeFields("livenessProbe"), probeFields("readinessProbe"),
		subset("ports", ".", element("containerPort", fmt.Sprint(port), ". containerPort name protocol")),
		subset("resources", ".", subset("limits", ". memory"), subset("requests", ". cpu memory")),
		subset("securityContext", ". allowPrivilegeEscalation readOnlyRootFilesystem", subset("capabilities", ". drop")),
		subset("volumeMounts", ".", element("mountPath", "/etc/"+name, ". mountPath name readOnly"), element("mountPath", "/tmp", ". mountPath name")))

	type object = map[string]any
	probeManifest := func(path string) object {
		return object{"httpGet": object{"path": path, "port": port}, "periodSeconds": period, "timeoutSeconds": timeout}
	}
	c.manifest = object{"name": name, "image": c.image, "args": args, "env": envManifest,
		"ports": []object{{"name": name, "containerPort": port}}, "livenessProbe": probeManifest("/healthz"), "readinessProbe": probeManifest("/ready"),
		"resources":       object{"limits": object{"memory": "1Gi"}, "requests": object{"cpu": cpu, "memory": memory}},
		"securityContext": object{"allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true, "capabilities": object{"drop": []string{"ALL"}}},
		"volumeMounts":    []object{{"name": "config", "mountPath": "/etc/" + name, "readOnly": true}, {"name": "tmp", "mountPath": "/tmp"}}}
	return c
}

func newApp(id int) *app {
	random := seeded("app", id)
	a := &app{name: fmt.Sprintf("%s-%s-%d", pick(random, words...), pick(random, words...), id),
		namespace: "team-" + words[id%len(words)], uid: uid("ReplicaSet", id)}
	hash := hexadecimal(random, 5)
	a.replicaSet = a.name + "-" + hash
	a.containers = []container{newContainer(random, "app", a.name, 8080, 4+random.IntN(27))}
	if id%4 > 0 { // Many applications share each configuration of the sidecar.
		a.containers = append(a.containers, newContainer(seeded("sidecar", id%12), "proxy", "proxy", 15020, 16))
	}
	const prefix = "app.kubernetes.io/"
	labels := []string{prefix + "instance", a.name + "-production", prefix + "name", a.name, prefix + "managed-by", "Helm",
		prefix + "part-of", pick(random, words...), "pod-template-hash", hash, "release", fmt.Sprint(1 + random.IntN(9))}
	annotations := []string{"checksum/config", hexadecimal(random, 32), "prometheus.io/port", "8080", "prometheus.io/scrape", "true"}
	a.labels, a.selector, a.annotations = pairs(11, labels...), pairs(1, labels[:4]...), pairs(12, annotations...)
	a.podSpec = field(1, field(1, "config"), field(2, field(19, field(1, field(1, a.name)), varint(3, 420)))) +
		field(1, field(1, "tmp"), field(2, field(2, field(1))))
	for _, c := range a.containers {
		a.podSpec += field(2, c.spec)
	}
	a.podSpec += field(3, "Always") + varint(4, 30) + field(6, "ClusterFirst") + varint(11, 0) + varint(12, 0) + varint(13, 0) +
		field(14, varint(2, 1000), varint(3, 1), field(10, field(1, "RuntimeDefault"))) + field(16) + field(17) + field(19, "default-scheduler") +
		field(33, varint(1, 1), field(2, "topology.kubernetes.io/zone"), field(3, "ScheduleAnyway"), field(4, a.selector))
	a.describe(id, labels, annotations)
	return a
}

// describe makes the JSON parts: the manifest, and the managedFields.
func (a *app) describe(id int, labels, annotations []string) {
	// A map appears with its values in the manifest, and with its keys alone in managedFields.
	both := func(name string, texts []string) (manifest map[string]string, fields string) {
		manifest, keys := map[string]string{}, "."
		for pair := range slices.Chunk(texts, 2) {
			manifest[pair[0]], keys = pair[1], keys+" "+pair[0]
		}
		return manifest, subset(name, keys)
	}
	labelMap, labelFields := both("labels", labels)
	annotationMap, annotationFields := both("annotations", annotations)
	type object = map[string]any
	var containers []object
	var containerFields []string
	for _, c := range a.containers {
		containers, containerFields = append(containers, c.manifest), append(containerFields, c.fields)
	}
	selector := object{"matchLabels": object{labels[0]: labels[1], labels[2]: labels[3]}}
	a.manifest = string(must(json.Marshal(object{"apiVersion": "apps/v1", "kind": "Deployment",
		"metadata": object{"name": a.name, "namespace": a.namespace, "labels": labelMap},
		"spec": object{"replicas": podsPerApp, "selector": selector, "template": object{
			"metadata": object{"labels": labelMap, "annotations": annotationMap},
			"spec": object{"containers": containers,
				"securityContext":           object{"runAsNonRoot": true, "runAsUser": 1000, "seccompProfile": object{"type": "RuntimeDefault"}},
				"topologySpreadConstraints": []object{{"maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone", "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": selector}},
				"volumes":                   []object{{"name": "config", "configMap": object{"name": a.name}}, {"name": "tmp", "emptyDir": object{}}}}}}})))

	spec := subset("spec", "dnsPolicy enableServiceLinks restartPolicy schedulerName terminationGracePeriodSeconds",
		subset("containers", "", containerFields...),
		subset("securityContext", ". runAsNonRoot runAsUser", subset("seccompProfile", ". type")),
		subset("topologySpreadConstraints", ".", element("topologyKey", "topology.kubernetes.io/zone", ". labelSelector maxSkew topologyKey whenUnsatisfiable")),
		subset("volumes", ".", element("name", "config", ". name", subset("configMap", ". defaultMode name")), element("name", "tmp", ". emptyDir name")))
	template := subset("template", "", subset("metadata", "", annotationFields, labelFields), spec)
	a.podFields = fieldSet("", subset("metadata", "generateName", annotationFields, labelFields, ownerFields(a.uid)), spec)
	a.replicaSetFields = fieldSet("", subset("metadata", "", subset("annotations", ". "+desiredReplicas+" "+maxReplicas+" "+deploymentRevision),
		labelFields, ownerFields(uid("Deployment", id))), subset("spec", "replicas selector", template))
	a.deploymentFields = fieldSet("", subset("metadata", "", subset("annotations", ". "+lastApplied), labelFields),
		subset("spec", "progressDeadlineSeconds replicas revisionHistoryLimit selector", subset("strategy", "type", subset("rollingUpdate", ". maxSurge maxUnavailable")), template))
}

func ownerFields(uid string) string { return subset("ownerReferences", ".", element("uid", uid, "")) }
