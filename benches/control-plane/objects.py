"""The objects of the simulated cluster. But for their times, the same arguments give the same objects."""

import ipaddress
import json
import random
import time
import uuid
from typing import Literal

from client import Json

Stage = Literal["creating", "running", "ready", "stopped"]

WORDS = """account alert archive audit auth basket billing broker cache catalog checkout config coupon delivery
device export feed fraud gateway geo graph identity image import index inventory invoice journal ledger loyalty
mail media metrics notify order partner payment policy price profile queue quote rating refund report review
route search session shipping stock stream tax ticket token trace upload user vendor video wallet""".split()
SETTINGS = "URL HOST TIMEOUT_MS POOL_SIZE ENABLED TOPIC BUCKET RETRIES REGION CLIENT_ID".split()
ZONES = ["north-1a", "north-1b", "north-1c"]


def now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


def digest(seed: str) -> str:
    return random.Random(seed).randbytes(32).hex()


def image(app: str, release: int) -> str:
    return f"acme-production/services/{app}:1.{release}.0-{digest(f'{app}{release}')[:8]}"


def node_name(number: int) -> str:
    return f"worker-{digest(f'node{number}')[:8]}-{number:04d}"


def node_address(number: int) -> str:
    # This range is reserved for benchmarks.
    return str(ipaddress.ip_address("198.18.0.10") + number)


def node_conditions(since: str) -> list[Json]:
    rows = [
        ("MemoryPressure", "False", "KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
        ("DiskPressure", "False", "KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
        ("PIDPressure", "False", "KubeletHasSufficientPID", "kubelet has sufficient PID available"),
        ("Ready", "True", "KubeletReady", "kubelet is posting ready status"),
    ]
    return [
        {
            "type": kind,
            "status": status,
            "reason": reason,
            "message": message,
            "lastHeartbeatTime": now(),
            "lastTransitionTime": since,
        }
        for kind, status, reason, message in rows
    ]


def node(number: int) -> Json:
    name, rng = node_name(number), random.Random(number)
    room = {
        "cpu": "16",
        "memory": "65842284Ki",
        "pods": "110",
        "ephemeral-storage": "203070420Ki",
        "hugepages-1Gi": "0",
        "hugepages-2Mi": "0",
    }
    labels = {
        "kubernetes.io/hostname": name,
        "topology.kubernetes.io/region": "north-1",
        "topology.kubernetes.io/zone": ZONES[number % 3],
        "node.kubernetes.io/instance-type": "standard-16",
        "pool": "general",
    }
    for prefix in ("", "beta."):
        labels |= {f"{prefix}kubernetes.io/arch": "amd64", f"{prefix}kubernetes.io/os": "linux"}
    images = [image(app, rng.randint(1, 3)) for app in rng.sample(WORDS, 25)]
    return {
        "metadata": {
            "name": name,
            "labels": labels,
            "annotations": {"volumes.kubernetes.io/controller-managed-attach-detach": "true"},
        },
        "spec": {"providerID": f"simulated:///{ZONES[number % 3]}/i-{digest(name)[:17]}"},
        "status": {
            "capacity": room,
            "allocatable": room,
            "conditions": node_conditions(now()),
            "addresses": [
                {"type": "InternalIP", "address": node_address(number)},
                {"type": "Hostname", "address": name},
            ],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}},
            "images": [
                {"names": [f"{n.split(':')[0]}@sha256:{digest(n)}", n], "sizeBytes": int(digest(n)[:7], 16)}
                for n in images
            ],
            "nodeInfo": {
                "machineID": rng.randbytes(16).hex(),
                "systemUUID": str(uuid.UUID(bytes=rng.randbytes(16))),
                "bootID": str(uuid.UUID(bytes=rng.randbytes(16))),
                "kernelVersion": "6.8.0-51-generic",
                "osImage": "Ubuntu 24.04.1 LTS",
                "containerRuntimeVersion": "containerd://2.1.4",
                "kubeletVersion": "v1.34.3",
                "operatingSystem": "linux",
                "architecture": "amd64",
            },
        },
    }


def environment(rng: random.Random, count: int) -> list[Json]:
    def value() -> str:
        return rng.choice(
            [
                f"http://{rng.choice(WORDS)}.{rng.choice(WORDS)}.svc.cluster.local:{rng.randint(3000, 9999)}",
                str(rng.randint(1, 5000)),
                rng.choice(["true", "false"]),
                rng.randbytes(10).hex(),
                "-".join(rng.sample(WORDS, 3)),
            ]
        )

    fields = {"POD_NAME": "metadata.name", "POD_NAMESPACE": "metadata.namespace", "POD_IP": "status.podIP"}
    return [{"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}} for name, path in fields.items()] + [
        {"name": f"{word.upper()}_{rng.choice(SETTINGS)}", "value": value()} for word in rng.sample(WORDS, count)
    ]


def container(rng: random.Random, name: str, image_name: str, port: int, variables: int) -> Json:
    def probe(path: str) -> Json:
        return {
            "httpGet": {"path": path, "port": port},
            "periodSeconds": rng.choice([5, 10, 15]),
            "timeoutSeconds": rng.randint(1, 5),
        }

    return {
        "name": name,
        "image": image_name,
        "env": environment(rng, variables),
        "args": [
            f"--{word}-{rng.choice(SETTINGS).lower().replace('_', '-')}={rng.randint(1, 99)}"
            for word in rng.sample(WORDS, rng.randint(0, 5))
        ],
        "ports": [{"name": name[:15], "containerPort": port}],
        "resources": {
            "requests": {"cpu": f"{rng.choice([50, 100, 250])}m", "memory": f"{rng.choice([128, 256, 512])}Mi"},
            "limits": {"memory": "1Gi"},
        },
        "readinessProbe": probe("/ready"),
        "livenessProbe": probe("/healthz"),
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        },
        "volumeMounts": [
            {"name": "config", "mountPath": f"/etc/{name}", "readOnly": True},
            {"name": "tmp", "mountPath": "/tmp"},
        ],
    }


def app_name(number: int) -> str:
    return "-".join(random.Random(f"app{number}").sample(WORDS, 2)) + f"-{number}"


def deployment(number: int, replicas: int, release: int) -> Json:
    """Every third one has a sidecar. Only the image, a label and a checksum differ between releases."""
    name, rng = app_name(number), random.Random(f"spec{number}")
    selector = {"app.kubernetes.io/name": name, "app.kubernetes.io/instance": f"{name}-production"}
    labels = selector | {
        "app.kubernetes.io/part-of": rng.choice(WORDS),
        "app.kubernetes.io/managed-by": "Helm",
        "release": str(release),
    }
    containers = [container(rng, "app", image(name, release), 8080, rng.randint(4, 30))]
    containers[0]["env"].append({"name": "PASSWORD", "valueFrom": {"secretKeyRef": {"name": name, "key": "password"}}})
    if number % 3 == 0:
        containers.append(container(random.Random("sidecar"), "proxy", image("proxy", 1), 15020, 16))
    made: Json = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": name, "labels": labels},
        "spec": {
            "replicas": replicas,
            "selector": {"matchLabels": selector},
            "template": {
                "metadata": {
                    "labels": labels,
                    "annotations": {
                        "prometheus.io/scrape": "true",
                        "prometheus.io/port": "8080",
                        "checksum/config": digest(f"{name}{release}"),
                    },
                },
                "spec": {
                    "containers": containers,
                    # The namespace controller sleeps for half of this before it looks whether the pods are gone.
                    "terminationGracePeriodSeconds": 10,
                    "securityContext": {
                        "runAsNonRoot": True,
                        "runAsUser": 1000,
                        "seccompProfile": {"type": "RuntimeDefault"},
                    },
                    "topologySpreadConstraints": [
                        {
                            "maxSkew": 1,
                            "topologyKey": "topology.kubernetes.io/zone",
                            "whenUnsatisfiable": "ScheduleAnyway",
                            "labelSelector": {"matchLabels": selector},
                        }
                    ],
                    "volumes": [{"name": "config", "configMap": {"name": name}}, {"name": "tmp", "emptyDir": {}}],
                },
            },
        },
    }
    made["metadata"]["annotations"] = {
        "kubectl.kubernetes.io/last-applied-configuration": json.dumps(made, separators=(",", ":"))
    }
    return made


def companions(number: int) -> dict[str, Json]:
    """The ConfigMap, Secret and Service of a Deployment, by resource."""
    name, rng = app_name(number), random.Random(f"config{number}")
    text = "".join(
        f"{v['name'].lower()}: {v['value']}\n" for v in environment(rng, rng.randint(10, 50)) if "value" in v
    )
    metadata = {"name": name, "labels": {"app.kubernetes.io/name": name}}
    return {
        "configmaps": {"metadata": metadata, "data": {"config.yaml": text}},
        "secrets": {"metadata": metadata, "stringData": {"password": rng.randbytes(24).hex()}},
        "services": {
            "metadata": metadata,
            "spec": {"selector": metadata["labels"], "ports": [{"port": 80, "targetPort": 8080}]},
        },
    }


def pod_status(pod: Json, stage: Stage, host: str, address: str, started: str) -> Json:
    """What a kubelet reports at this stage."""
    uid, ready = pod["metadata"]["uid"], stage == "ready"
    names = " ".join(spec["name"] for spec in pod["spec"]["containers"])

    def condition(kind: str, holds: bool) -> Json:
        row: Json = {"type": kind, "status": str(holds), "lastTransitionTime": now()}
        if kind in ("Ready", "ContainersReady"):
            row |= {
                "reason": None if holds else "PodCompleted" if stage == "stopped" else "ContainersNotReady",
                "message": None if holds or stage == "stopped" else f"containers with unready status: [{names}]",
            }
        return row

    def status(spec: Json) -> Json:
        row = {
            "name": spec["name"],
            "image": spec["image"],
            "imageID": "",
            "ready": ready,
            "restartCount": 0,
            "started": stage in ("running", "ready"),
            "state": {"waiting": {"reason": "ContainerCreating"}},
            "volumeMounts": [
                {k: m[k] for k in ("name", "mountPath", "readOnly") if k in m} for m in spec["volumeMounts"]
            ],
        }
        if stage != "creating":
            identity = f"containerd://{digest(uid + spec['name'])}"
            ended = {
                "exitCode": 0,
                "reason": "Completed",
                "startedAt": started,
                "finishedAt": now(),
                "containerID": identity,
            }
            row |= {
                "containerID": identity,
                "imageID": f"{spec['image'].split(':')[0]}@sha256:{digest(spec['image'])}",
                "allocatedResources": spec["resources"]["requests"],
                "resources": spec["resources"],
                "state": {"terminated": ended} if stage == "stopped" else {"running": {"startedAt": started}},
            }
        return row

    conditions = [condition("Ready", ready), condition("ContainersReady", ready)]
    if stage != "ready":
        conditions.append(condition("PodReadyToStartContainers", stage == "running"))
    if stage == "creating":
        conditions.append(condition("Initialized", True))
    made: Json = {
        "phase": {"creating": "Pending", "stopped": "Succeeded"}.get(stage, "Running"),
        "conditions": conditions,
        "hostIP": host,
        "hostIPs": [{"ip": host}],
        "startTime": started,
        "containerStatuses": [status(spec) for spec in pod["spec"]["containers"]],
    }
    if stage == "running":
        made |= {"podIP": address, "podIPs": [{"ip": address}]}
    return made


def event(about: Json, host: str, reason: str, message: str) -> Json:
    return {
        "metadata": {"name": f"{about['name']}.{time.time_ns():x}"},
        "involvedObject": about,
        "reason": reason,
        "message": message,
        "source": {"component": "kubelet", "host": host},
        "type": "Normal",
        "count": 1,
        "firstTimestamp": now(),
        "lastTimestamp": now(),
        "reportingComponent": "kubelet",
        "reportingInstance": host,
    }
