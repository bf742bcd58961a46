# kubeadm changes the static pod of etcd by this patch, in `kubeadm init --patches DIR`.
# For `join` and `upgrade`, use ../patches-existing.
# The command stays as it is, because the image has the name `etcd` for `quorate`.
spec:
  containers:
  - name: etcd
    image: quorate:0.7.0
    # No image is published under this name. Remove the next line if you name a registry of yours.
    imagePullPolicy: Never
    env:
    # In a container, a host volume that is mounted late looks like a new disk: see deploy/README.md, "kubeadm".
    - {name: QUORATE_AUTO_REPAIR_EMPTY, value: "false"}
    # kubeadm's own probe asks /readyz, which fails during a repair. A repair that is killed begins from nothing.
    startupProbe:
      httpGet: {path: /livez}
      failureThreshold: 60
    # So the member notices a volume that the host mounts late, and exits to be started on it.
    volumeMounts:
    - {name: etcd-data, mountPath: /var/lib/etcd, mountPropagation: HostToContainer}
