# Gives the member the limits in /etc/kubernetes/quorate/limits.yml. Copy this patch into the directory of --patches.
# The directory is mounted and not the file, because a mounted file would not follow an editor that replaces it.
spec:
  containers:
  - name: etcd
    env:
    - {name: QUORATE_LIMITS_FILE, value: /etc/kubernetes/quorate/limits.yml}
    volumeMounts:
    - {name: quorate-limits, mountPath: /etc/kubernetes/quorate, readOnly: true}
  volumes:
  - name: quorate-limits
    hostPath: {path: /etc/kubernetes/quorate, type: Directory}
