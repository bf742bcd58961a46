package main

// Kubernetes' objects. Each function returns the same bytes for the same id and version, which counts from 0.

import (
	"encoding/base64"
	"fmt"
	"strconv"
	"strings"
)

const (
	controller         = "kube-controller-manager"
	lastApplied        = "kubectl.kubernetes.io/last-applied-configuration"
	desiredReplicas    = "deployment.kubernetes.io/desired-replicas"
	maxReplicas        = "deployment.kubernetes.io/max-replicas"
	deploymentRevision = "deployment.kubernetes.io/revision"
)

// The versions of a pod. The last one is written just before its deletion.
const (
	podBound = 1 + iota
	podCreating
	podRunning
	podReady
	podTerminating
	podStopped
)

func podName(id int) (namespace, name string) {
	a := appOfPod(id)
	return a.namespace, a.replicaSet + "-" + suffix(id)
}

func appName(id int) (namespace, name string) {
	a := appOf(id)
	if id < appCount {
		return a.namespace, a.name
	}
	return a.namespace, a.name + "-" + strconv.Itoa(id/appCount)
}

func replicaSetName(id int) (namespace, name string) {
	a := appOf(id)
	if id < appCount {
		return a.namespace, a.replicaSet
	}
	return a.namespace, a.replicaSet + suffix(id)
}

func host(id int) string {
	return "worker-" + hexadecimal(seeded("host", id), 4) + "-" + strconv.Itoa(id)
}

func nodeName(id int) (namespace, name string) { return "", host(id) }

func leaseName(id int) (namespace, name string) { return "kube-node-lease", host(id) }

func namespaceName(id int) (namespace, name string) { return "", "preview-" + suffix(id) }

func addressName(id int) (namespace, name string) { return "", ipAddress(id) }

// eventsPerPod is about how many events the start and the end of a pod cause.
const eventsPerPod = 10

func eventName(id int) (namespace, name string) {
	namespace, name = podName(id / eventsPerPod)
	return namespace, name + "." + strconv.FormatInt(1_800_000_000e9+int64(id)*7_654_321, 16)
}

func ipAddress(id int) string { return fmt.Sprintf("10.%d.%d.%d", id>>16&255, id>>8&255, id&255) }

func nodeOfPod(id int) int { return id * 37 % 1000 }

var (
	tolerations = toleration("not-ready") + toleration("unreachable")
	tokenVolume = field(2, field(26, field(1, field(4, field(1), varint(2, 3607), field(3, "token"))),
		field(1, field(3, field(1, field(1, "kube-root-ca.crt")), field(2, field(1, "ca.crt"), field(2, "ca.crt")))),
		field(1, field(2, field(1, field(1, "namespace"), field(2, field(1, "v1"), field(2, "metadata.namespace"))))), varint(2, 420)))
	podConditions   = []string{"PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"}
	podStatusFields = func() string {
		var conditions []string
		for _, name := range podConditions[:4] {
			conditions = append(conditions, element("type", name, ". lastProbeTime lastTransitionTime status type"))
		}
		return fieldSet("", subset("status", "containerStatuses hostIP hostIPs phase podIP podIPs startTime", subset("conditions", "", conditions...)))
	}()
)

func toleration(of string) string {
	return field(22, field(1, "node.kubernetes.io/"+of), field(2, "Exists"), field(3), field(4, "NoExecute"), varint(5, 300))
}

func pod(id, version int) string {
	a, created, token := appOfPod(id), id, "kube-api-access-"+suffix(3*id+1)
	namespace, name := podName(id)
	var deletion, kubelet, node string
	if version >= podBound {
		node = host(nodeOfPod(id))
	}
	if version >= podCreating {
		kubelet = managed("kubelet", "v1", "status", created+version, podStatusFields)
	}
	if version == podTerminating || version == podStopped {
		deletion = timestamp(9, created+3630) + varint(10, 30)
	} else if version > podStopped {
		deletion = timestamp(9, created+3600) + varint(10, 0)
	}
	return envelope("v1", "Pod",
		field(1, identity(namespace, name, uid("Pod", id), 1, created), deletion, a.labels, a.annotations,
			owner("apps/v1", "ReplicaSet", a.replicaSet, a.uid), managed(controller, "v1", "", created, a.podFields), kubelet),
		field(2, field(1, field(1, token), tokenVolume), a.podSpec, field(8, "default"), field(9, "default"), field(10, node),
			tolerations, field(24), varint(25, 0), varint(30, 1), field(31, "PreemptLowerPriority")),
		podStatus(id, version, token))
}

func podStatus(id, version int, token string) string {
	phase, created := "Pending", id
	if version >= podStopped {
		phase = "Succeeded"
	} else if version >= podRunning {
		phase = "Running"
	}
	parts := []string{field(1, phase)}
	for i, name := range podConditions {
		// Each condition appears at one version, and holds from another.
		appears, holds := [...]int{podCreating, podCreating, podCreating, podCreating, podBound}[i], [...]int{podRunning, podCreating, podReady, podReady, podBound}[i]
		status, reason, message := "True", "", ""
		if version < holds {
			status, reason, message = "False", "ContainersNotReady", "containers with unready status: [app]"
		} else if version >= podStopped && holds >= podRunning {
			status, reason, holds = "False", "PodCompleted", 3600
		}
		if version >= appears {
			parts = append(parts, field(2, field(1, name), field(2, status), field(3), timestamp(4, created+holds), field(5, reason), field(6, message)))
		}
	}
	if version < podCreating {
		return field(3, append(parts, field(9, "Burstable"))...)
	}
	hostIP, podIP, random := ipAddress(nodeOfPod(id)), ipAddress(1<<22+id), seeded("container", id)
	parts = append(parts, field(5, hostIP), field(6, podIP), timestamp(7, created+1))
	for _, c := range appOfPod(id).containers {
		state, started := field(1, field(1, "ContainerCreating"), field(2)), ""
		if version >= podRunning {
			containerID := "containerd://" + hexadecimal(random, 32)
			state, started = field(2, timestamp(1, created+2)), field(7, c.imageID)+field(8, containerID)+c.requests+field(11, c.resources)
			if version >= podStopped {
				state = field(3, varint(1, 0), field(3, "Completed"), timestamp(5, created+2), timestamp(6, created+3600), field(7, containerID))
			}
		}
		ready := 0
		if version == podReady || version == podTerminating {
			ready = 1
		}
		parts = append(parts, field(8, field(1, c.name), field(2, state), field(3), varint(4, ready), varint(5, 0), field(6, c.image), started,
			field(12, field(1, "config"), field(2, "/etc/", c.name), varint(3, 1)), field(12, field(1, "tmp"), field(2, "/tmp")),
			field(12, field(1, token), field(2, "/var/run/secrets/kubernetes.io/serviceaccount"), varint(3, 1))))
	}
	return field(3, append(parts, field(9, "Burstable"), field(12, field(1, podIP)), field(16, field(1, hostIP)))...)
}

var eventFields = fieldSet("count firstTimestamp involvedObject lastTimestamp message reason reportingComponent reportingInstance type", subset("source", "component host"))

func event(id, version int) string {
	about := id / eventsPerPod
	a, node := appOfPod(about), host(nodeOfPod(about))
	c := a.containers[id%len(a.containers)]
	_, pod := podName(about)
	namespace, name := eventName(id)
	reason, message := "Killing", "Stopping container "+c.name
	switch id % eventsPerPod / 2 {
	case 0:
		reason, message = "Scheduled", "Successfully assigned "+namespace+"/"+pod+" to "+node
	case 1:
		reason, message = "Pulled", `Container image "`+c.image+`" already present on machine`
	case 2:
		reason, message = "Created", "Created container: "+c.name
	case 3:
		reason, message = "Started", "Started container "+c.name
	}
	return envelope("v1", "Event",
		field(1, identity(namespace, name, uid("Event", id), 0, about), managed("kubelet", "v1", "", about+version, eventFields)),
		field(2, field(1, "Pod"), field(2, namespace), field(3, pod), field(4, uid("Pod", about)), field(5, "v1"), field(6), field(7, "spec.containers{", c.name, "}")),
		field(3, reason), field(4, message), field(5, field(1, "kubelet"), field(2, node)), timestamp(6, about), timestamp(7, about+version),
		varint(8, 1+version), field(9, "Normal"), field(10), field(12), field(14, "kubelet"), field(15, node))
}

func lease(id, version int) string {
	namespace, name := leaseName(id)
	node, now := uid("Node", id), id%10+10*version
	fields := fieldSet("", subset("metadata", "", ownerFields(node)), subset("spec", "holderIdentity leaseDurationSeconds renewTime"))
	nanoseconds := 1000 * seeded(name, version).IntN(1e6)
	return envelope("coordination.k8s.io/v1", "Lease",
		field(1, identity(namespace, name, uid("Lease", id), 0, id), owner("v1", "Node", name, node), managed("kubelet", "coordination.k8s.io/v1", "", now, fields)),
		field(2, field(1, name), varint(2, 40), field(4, varint(1, 1_800_000_000+now), varint(2, nanoseconds))))
}

var nodeCapacity = []string{"cpu", "16", "ephemeral-storage", "203056560Ki", "hugepages-1Gi", "0", "hugepages-2Mi", "0", "memory", "65851340Ki", "pods", "110"}

func zone(node int) string { return "west-2" + string(rune('a'+node%3)) }

func node(id, version int) string {
	name, random := host(id), seeded("node", id)
	labels := []string{"beta.kubernetes.io/arch", "amd64", "beta.kubernetes.io/os", "linux", "kubernetes.io/arch", "amd64", "kubernetes.io/hostname", name,
		"kubernetes.io/os", "linux", "node.kubernetes.io/instance-type", "general-16", "topology.kubernetes.io/region", "west-2", "topology.kubernetes.io/zone", zone(id)}
	const attach = "volumes.kubernetes.io/controller-managed-attach-detach"
	names := "."
	for i := 0; i < len(labels); i += 2 {
		names += " " + labels[i]
	}
	status := []string{quantities(1, nodeCapacity...), quantities(2, nodeCapacity...)}
	var conditions []string
	for _, c := range [][4]string{{"MemoryPressure", "False", "KubeletHasSufficientMemory", "kubelet has sufficient memory available"},
		{"DiskPressure", "False", "KubeletHasNoDiskPressure", "kubelet has no disk pressure"},
		{"PIDPressure", "False", "KubeletHasSufficientPID", "kubelet has sufficient PID available"}, {"Ready", "True", "KubeletReady", "kubelet is posting ready status"}} {
		status = append(status, field(4, field(1, c[0]), field(2, c[1]), timestamp(3, id+300*version), timestamp(4, id), field(5, c[2]), field(6, c[3])))
		conditions = append(conditions, element("type", c[0], "lastHeartbeatTime"))
	}
	status = append(status, field(5, field(1, "InternalIP"), field(2, ipAddress(id))), field(5, field(1, "Hostname"), field(2, name)),
		field(7, field(1, hexadecimal(random, 16)), field(2, uid("system", id)), field(3, uid("boot", id)), field(4, "6.12.9"), field(5, "Debian GNU/Linux 13 (trixie)"),
			field(6, "containerd://2.1.4"), field(7, "v1.34.3"), field(9, "linux"), field(10, "amd64")))
	for range 20 { // Nodes have the images of the same few popular applications.
		c := appOf(random.IntN(150)).containers[0]
		status = append(status, field(8, field(1, c.imageID), field(1, c.image), varint(2, 1_234_567*len(c.spec))))
	}
	return envelope("v1", "Node",
		field(1, identity("", name, uid("Node", id), 0, id), pairs(11, labels...), pairs(12, "node.alpha.kubernetes.io/ttl", "0", attach, "true"),
			managed("kubelet", "v1", "", id, fieldSet("", subset("metadata", "", subset("annotations", ". "+attach), subset("labels", names)), subset("spec", "providerID"))),
			managed("kubelet", "v1", "status", id+300*version, fieldSet("", subset("status", "", subset("conditions", "", conditions...))))),
		field(2, field(3, "cloud:///", zone(id), "/i-", hexadecimal(random, 8))), field(3, status...))
}

func (a *app) template() string {
	return field(3, field(1, a.labels, a.annotations), field(2, a.podSpec))
}

// replicaCounts is the part of a status that changes with each step of a rollout.
func replicaCounts(version int) string {
	return varint(1, 1+version%podsPerApp) + varint(4, version/2%podsPerApp) + varint(5, version/3%podsPerApp)
}

var replicaStatusFields = fieldSet("", subset("status", "availableReplicas fullyLabeledReplicas observedGeneration readyReplicas replicas"))

func replicaSet(id, version int) string {
	a := appOf(id)
	namespace, name := replicaSetName(id)
	return envelope("apps/v1", "ReplicaSet",
		field(1, identity(namespace, name, uid("ReplicaSet", id), 1+version/4, id), a.labels,
			pairs(12, desiredReplicas, "10", maxReplicas, "13", deploymentRevision, "2"), owner("apps/v1", "Deployment", a.name, uid("Deployment", id%appCount)),
			managed(controller, "apps/v1", "", id+version/4, a.replicaSetFields), managed(controller, "apps/v1", "status", id+version, replicaStatusFields)),
		field(2, varint(1, 1+version/4%podsPerApp), field(2, a.selector), a.template()), field(3, replicaCounts(version)))
}

var deploymentStatusFields = func() string {
	const condition = ". lastTransitionTime lastUpdateTime message reason status type"
	return fieldSet("", subset("metadata", "", subset("annotations", deploymentRevision)),
		subset("status", "availableReplicas observedGeneration readyReplicas replicas unavailableReplicas updatedReplicas",
			subset("conditions", ".", element("type", "Available", condition), element("type", "Progressing", condition))))
}()

func deployment(id, version int) string {
	a := appOf(id)
	namespace, name := appName(id)
	condition := func(name, reason, message string, seconds int) string {
		return field(6, field(1, name), field(2, "True"), field(4, reason), field(5, message), timestamp(6, seconds), timestamp(7, id))
	}
	return envelope("apps/v1", "Deployment",
		field(1, identity(namespace, name, uid("Deployment", id), 1+version/16, id), a.labels,
			pairs(12, deploymentRevision, strconv.Itoa(1+version/16)), field(12, field(1, lastApplied), field(2, a.manifest)),
			managed("kubectl-client-side-apply", "apps/v1", "", id+version/16, a.deploymentFields), managed(controller, "apps/v1", "status", id+version, deploymentStatusFields)),
		field(2, varint(1, podsPerApp), field(2, a.selector), a.template(), field(4, field(1, "RollingUpdate")), varint(6, 10), varint(9, 600)),
		field(3, replicaCounts(version), condition("Available", "MinimumReplicasAvailable", "Deployment has minimum availability.", id),
			condition("Progressing", "ReplicaSetUpdated", `ReplicaSet "`+a.replicaSet+`" is progressing.`, id+version)))
}

// backends encodes the pods behind a service. With each version, a pod joins or the oldest one leaves.
func backends(id, version int, encode func(address, reference string, node int) string) (encoded []string) {
	for i := version / 2; i < (version+1)/2+4+id%12; i++ {
		// Pods whose ids differ by this step belong to the same application.
		pod := id%appCount*podsPerApp + i%podsPerApp + i/podsPerApp*podsPerApp*appCount
		namespace, name := podName(pod)
		encoded = append(encoded, encode(ipAddress(1<<22+pod), field(1, "Pod")+field(2, namespace)+field(3, name)+field(4, uid("Pod", pod))+field(5)+field(6)+field(7), nodeOfPod(pod)))
	}
	return encoded
}

const triggerTime = "endpoints.kubernetes.io/last-change-trigger-time"

func triggered(seconds int) string {
	return pairs(12, triggerTime, fmt.Sprintf("2027-01-15T%02d:%02d:%02dZ", seconds/3600%24, seconds/60%60, seconds%60))
}

func endpointSlice(id, version int) string {
	namespace, name := appName(id)
	const managedBy, serviceName = "endpointslice.kubernetes.io/managed-by", "kubernetes.io/service-name"
	service := uid("Service", id)
	fields := fieldSet("addressType endpoints ports", subset("metadata", "generateName", subset("annotations", ". "+triggerTime),
		subset("labels", ". app.kubernetes.io/name "+managedBy+" "+serviceName), ownerFields(service)))
	endpoints := backends(id, version, func(address, reference string, node int) string {
		return field(2, field(1, address), field(2, varint(1, 1), varint(2, 1), varint(3, 0)), field(4, reference), field(6, host(node)), field(7, zone(node)))
	})
	return envelope("discovery.k8s.io/v1", "EndpointSlice",
		field(1, identity(namespace, name, uid("EndpointSlice", id), version, id), pairs(11, "app.kubernetes.io/name", name, managedBy, "endpointslice-controller.k8s.io", serviceName, name),
			triggered(id+version), owner("v1", "Service", name, service), managed(controller, "discovery.k8s.io/v1", "", id+version, fields)),
		strings.Join(endpoints, ""), field(3, field(1), field(2, "TCP"), varint(3, 8080)), field(4, "IPv4"))
}

var endpointsFields = fieldSet("subsets", subset("metadata", "", subset("annotations", ". "+triggerTime), subset("labels", ". app.kubernetes.io/name")))

func endpoints(id, version int) string {
	namespace, name := appName(id)
	addresses := backends(id, version, func(address, reference string, node int) string {
		return field(1, field(1, address), field(2, reference), field(3), field(4, host(node)))
	})
	return envelope("v1", "Endpoints",
		field(1, identity(namespace, name, uid("Endpoints", id), 0, id), pairs(11, "app.kubernetes.io/name", name),
			triggered(id+version), managed(controller, "v1", "", id+version, endpointsFields)),
		field(2, append(addresses, field(3, field(1), varint(2, 8080), field(3, "TCP")))...))
}

// small returns the generator of a kind that is rarely written. body is what follows the metadata.
func small(apiVersion, kind string, named func(int) (string, string), fields string, body func(id int) string) func(id, version int) string {
	fields = fieldSet(fields, subset("metadata", "", subset("labels", ". app.kubernetes.io/name")))
	return func(id, version int) string {
		namespace, name := named(id)
		return envelope(apiVersion, kind, field(1, identity(namespace, name, uid(kind, id), 0, id),
			pairs(11, "app.kubernetes.io/name", name), managed("kubectl", apiVersion, "", id+version, fields)), body(id))
	}
}

var (
	service = small("v1", "Service", appName, "internalTrafficPolicy ports selector sessionAffinity type", func(id int) string {
		return field(2, field(1, field(2, "TCP"), varint(3, 80)), pairs(2, "app.kubernetes.io/name", appOf(id).name), field(3, ipAddress(id)),
			field(4, "ClusterIP"), field(7, "None"), field(17, "SingleStack"), field(18, ipAddress(id)), field(19, "IPv4"), field(22, "Cluster"))
	})
	configMap = small("v1", "ConfigMap", appName, "data", func(id int) string {
		random, text := seeded("config", id), ""
		for range 10 + random.IntN(40) {
			name, value := variable(random)
			text += strings.ToLower(name) + ": " + value + "\n"
		}
		return pairs(2, "config.yaml", text)
	})
	secret = small("v1", "Secret", appName, "data type", func(id int) string {
		return pairs(2, "password", base64.StdEncoding.EncodeToString([]byte(hexadecimal(seeded("secret", id), 18)))) + field(3, "Opaque")
	})
	serviceAccount = small("v1", "ServiceAccount", appName, "", func(int) string { return "" })
	namespace      = small("v1", "Namespace", namespaceName, "", func(int) string { return field(2, field(1, "kubernetes")) + field(3, field(1, "Active")) })
	csiNode        = small("storage.k8s.io/v1", "CSINode", nodeName, "drivers", func(int) string { return field(2) })
	serviceAddress = small("networking.k8s.io/v1", "IPAddress", addressName, "parentRef", func(id int) string {
		namespace, name := appName(id)
		return field(2, field(1, field(1), field(2, "services"), field(3, namespace), field(4, name)))
	})
)
