# The static pod of a control plane that kubeadm has made, with Quorate in place of etcd:
# /etc/kubernetes/manifests/etcd.yaml on the machine control-1, which has the address 192.0.2.10.
#
# kubeadm writes this file anew when it upgrades. With patches-existing/, it keeps what Quorate needs.
apiVersion: v1
kind: Pod
metadata:
  name: etcd
  namespace: kube-system
  labels:
    component: etcd
    tier: control-plane
  annotations:
    # kubeadm finds the members by it.
    kubeadm.kubernetes.io/etcd.advertise-client-urls: https://192.0.2.10:2379
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  securityContext:
    seccompProfile: {type: RuntimeDefault}
  terminationGracePeriodSeconds: 60
  containers:
  - name: etcd
    image: quorate:0.7.0
    # No image is published under this name. Remove the next line if you name a registry of yours.
    imagePullPolicy: Never
    command:
    - etcd
    - --name=control-1
    - --data-dir=/var/lib/etcd
    - --listen-client-urls=https://127.0.0.1:2379,https://192.0.2.10:2379
    - --advertise-client-urls=https://192.0.2.10:2379
    - --listen-peer-urls=https://192.0.2.10:2380
    - --initial-advertise-peer-urls=https://192.0.2.10:2380
    - --initial-cluster=control-1=https://192.0.2.10:2380
    - --listen-metrics-urls=http://127.0.0.1:2381
    - --cert-file=/etc/kubernetes/pki/etcd/server.crt
    - --key-file=/etc/kubernetes/pki/etcd/server.key
    - --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
    - --client-cert-auth=true
    - --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt
    - --peer-key-file=/etc/kubernetes/pki/etcd/peer.key
    - --peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
    - --peer-client-cert-auth=true
    - --feature-gates=InitialCorruptCheck=true
    - --watch-progress-notify-interval=5s
    env:
    # In a container, a host volume that is mounted late looks like a new disk: see deploy/README.md, "kubeadm".
    - {name: QUORATE_AUTO_REPAIR_EMPTY, value: "false"}
    # An upgrade lets each node name only itself. On an empty directory, it must not found a second cluster.
    - {name: QUORATE_ALLOW_NEW_CLUSTER, value: "false"}
    ports:
    - {name: probe, containerPort: 2381}
    # A member that waits for the others or repairs itself is alive. A restart would not help it.
    startupProbe:
      httpGet: {host: 127.0.0.1, port: probe, path: /livez}
      periodSeconds: 10
      failureThreshold: 60
    livenessProbe:
      httpGet: {host: 127.0.0.1, port: probe, path: /livez}
      periodSeconds: 10
      timeoutSeconds: 15
      failureThreshold: 8
    readinessProbe:
      httpGet: {host: 127.0.0.1, port: probe, path: /readyz}
      periodSeconds: 1
      timeoutSeconds: 15
      failureThreshold: 3
    resources:
      requests: {cpu: 100m, memory: 256Mi}
    volumeMounts:
    - {name: etcd-data, mountPath: /var/lib/etcd, mountPropagation: HostToContainer}
    - {name: etcd-certs, mountPath: /etc/kubernetes/pki/etcd, readOnly: true}
  volumes:
  - name: etcd-data
    hostPath: {path: /var/lib/etcd, type: DirectoryOrCreate}
  - name: etcd-certs
    hostPath: {path: /etc/kubernetes/pki/etcd, type: DirectoryOrCreate}
