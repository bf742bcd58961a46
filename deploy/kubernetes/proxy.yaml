# A proxy on every machine of a Kubernetes cluster. Pods use http://quorate-proxy:2379, and reach the proxy of their own
# machine. The proxies share watches and leases, so the members serve a few connections instead of one for each pod.
#
#   kubectl apply -f deploy/kubernetes/proxy.yaml
#
# The members are those of the chart in deploy/helm, installed as `my`. For other members, change --endpoints.
apiVersion: v1
kind: Service
metadata:
  name: quorate-proxy
  labels: {app.kubernetes.io/name: quorate-proxy}
spec:
  selector: {app.kubernetes.io/name: quorate-proxy}
  # Without a proxy on its machine, a pod gets no connection.
  internalTrafficPolicy: Local
  ports:
  - {name: client, port: 2379, targetPort: client}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: quorate-proxy
  labels: {app.kubernetes.io/name: quorate-proxy}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: quorate-proxy}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  template:
    metadata:
      labels: {app.kubernetes.io/name: quorate-proxy}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      tolerations:
      - {operator: Exists, effect: NoSchedule}
      containers:
      - name: proxy
        image: quorate:0.7.0
        # No image is published under this name. Remove the next line if you name a registry of yours.
        imagePullPolicy: Never
        command:
        - quorate
        - grpc-proxy
        - start
        - --listen-addr=0.0.0.0:2379
        - --endpoints=my-quorate-0.my-quorate-headless:2379,my-quorate-1.my-quorate-headless:2379,my-quorate-2.my-quorate-headless:2379
        ports:
        - {name: client, containerPort: 2379}
        # Fails as long as the proxy reaches no member.
        readinessProbe:
          httpGet: {port: client, path: /health}
          periodSeconds: 5
          timeoutSeconds: 5
        resources:
          requests: {cpu: 50m, memory: 64Mi}
        securityContext:
          runAsUser: 65534
          runAsGroup: 65534
          runAsNonRoot: true
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
          seccompProfile: {type: RuntimeDefault}
