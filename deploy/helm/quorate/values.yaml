# Where a value has the name of a value in Bitnami's chart for etcd, it also has the same meaning. Defaults may differ.
# The chart fails on the values in files/unsupported.yaml and on unknown ones below `auth` and `backup`. It ignores other unknown values.
#
# Templates such as {{ .Release.Name }} are rendered in extraEnvVars, resources, the names of secrets, the labels and
# annotations of pods, service and volumes, and the values that place pods on machines.

global:
  # Overrides image.registry.
  imageRegistry: ""
  # In addition to image.pullSecrets.
  imagePullSecrets: []
  # The first overrides persistence.storageClass, the second is its default.
  storageClass: ""
  defaultStorageClass: ""
  compatibility:
    openshift:
      # Leaves the IDs of user and groups to the platform: auto (on OpenShift), force or disabled.
      adaptSecurityContext: auto

# No image is published. Push the one from scripts/package to a registry of yours, or import it on each machine.
image:
  registry: ""
  repository: quorate
  # Empty: the appVersion of the chart.
  tag: ""
  # sha256:..., in place of the tag.
  digest: ""
  # Empty: IfNotPresent, but Never for `quorate` without a registry, which would be pulled from Docker Hub.
  pullPolicy: ""
  pullSecrets: []

# The pods are called RELEASE-quorate-0, RELEASE-quorate-1, and so on. `nameOverride: etcd` gives them, their volumes and
# their addresses the names from Bitnami's chart.
nameOverride: ""
fullnameOverride: ""
clusterDomain: cluster.local

# Kubernetes refuses to change these two in an upgrade.
# Empty: the selector that the release has, or else its name, instance and component. `helm template` cannot look that up.
selectorLabels: {}
# OrderedReady is only for taking over a release that has it: members that all start at once need Parallel.
podManagementPolicy: Parallel

# Members: 1, 3 or 5. To change the number, see deploy/README.md, "Changing the members".
replicaCount: 3

# The members record in the ConfigMap RELEASE-quorate-founding that their cluster is founded, and then found no other.
# false: the chart makes no Role and no token, and you have to set initialClusterState=existing after the installation.
foundingRecord: true

# `new` lets members with empty volumes found the cluster, unless it has the record. A change restarts no pod.
# Empty: `new` in an installation, `existing` in an upgrade.
initialClusterState: new
initialClusterToken: etcd-cluster-k8s

# The name of a pod. It runs alone, and removes all other members: see deploy/README.md, "A lost majority".
recoverFrom: ""

# Kubernetes' API server compacts its own history. For other clients: periodic and "8h", or revision and "10000".
autoCompactionMode: ""
autoCompactionRetention: ""
logLevel: info

# Limits by prefix, user and address: see docs/limits.md. A list of rules, or a whole file with --set-file limits=FILE.
# The first rule restarts the pods. Later changes restart none, and reach them within about a minute.
limits: []
#  - {name: teams, prefix: /config/, each: directory, max-bytes: 64Mi}

# Further settings, as variables: each flag --a-b is ETCD_A_B, and Quorate's own flags are QUORATE_A_B.
# Values may use $(MY_POD_NAME), $(MY_POD_IP) and $(MY_STS_NAME). A variable of the chart with the same name is dropped.
extraEnvVars: []
#  - name: ETCD_QUOTA_BACKEND_BYTES
#    value: "8589934592"

auth:
  # TLS for clients. The secret holds the certificate, the key and the CA certificate under the names below.
  client:
    secureTransport: false
    existingSecret: ""
    # mTLS: clients need a certificate.
    enableAuthentication: false
    certFilename: cert.pem
    certKeyFilename: key.pem
    # Empty: ca.crt if clients need a certificate, else none. As in etcd, clients need a certificate if this is set.
    caFilename: ""
  # TLS between members.
  peer:
    secureTransport: false
    existingSecret: ""
    enableAuthentication: false
    certFilename: cert.pem
    certKeyFilename: key.pem
    # As for clients. Members whose CA the system does not know need it.
    caFilename: ""
  # JWTs for users. Without a secret, members issue etcd's simple tokens.
  token:
    # false, or the type `simple`: simple tokens, even with a secret. The type `jwt` needs a secret.
    enabled: true
    type: ""
    privateKey:
      existingSecret: ""
      filename: jwt-token.pem
    signMethod: RS256
    ttl: 10m

# Continuous backup: see docs/backup.md.
backup:
  # s3://BUCKET/PREFIX?region=REGION, az://CONTAINER/PREFIX?account=NAME, or file:///backup/NAME with existingClaim.
  # Empty: no backup.
  to: ""
  # Empty: 500ms and 7d.
  interval: ""
  retention: ""
  # From `quorate utl backup keygen`. Empty: no encryption.
  publicKey: ""
  # A secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or with AZURE_STORAGE_KEY.
  existingSecret: ""
  # A secret with the CA certificate of the store, or its self-signed certificate, under the name `ca.crt`.
  caSecret: ""
  # The account of the pods, if `to` has cloud-role=true.
  serviceAccountName: ""
  # A ReadWriteMany claim, which all members mount at /backup. No pod can start while its server is away, so prefer a bucket.
  existingClaim: ""
  # A CronJob that replays the whole backup. Its machine needs room for two copies of the database.
  verify:
    # Such as "17 3 * * 0". Empty: none.
    schedule: ""
    # As for `restore`. Only the job mounts it.
    privateKeySecret: ""
    # Empty: those of a member.
    resources: {}
  # After the loss of all volumes: each member whose volume is empty is restored from `to`. Remove this afterwards.
  restore:
    # The flags that `quorate utl backup restore --dry-run` prints.
    flags: ""
    # A secret with the private key of an encrypted backup, under the name `key`.
    privateKeySecret: ""

containerPorts:
  client: 2379
  peer: 2380
  # Metrics and health, without TLS.
  metrics: 9090

service:
  type: ClusterIP
  annotations: {}
  ports:
    client: 2379
    peer: 2380

persistence:
  # false: the members keep their data only as long as their pods live. For tests: a replaced pod has to copy the data
  # of a peer, also in an upgrade, and a cluster that loses a majority of its pods at once does not recover.
  enabled: true
  # Empty: the default class of the cluster. "-": none.
  storageClass: ""
  accessModes: [ReadWriteOnce]
  # Empty: 16Gi, enough for the default quota, which needs 12Gi (docs/operations/setup.md, "Sizing"). Kubernetes refuses another size in an
  # upgrade, so a release keeps its size. `helm template`, and tools that use it, cannot look that up: for a release with
  # volumes of another size, write the size here.
  size: ""
  annotations: {}
  labels: {}
  # Selects among existing volumes.
  selector: {}

# The memory budget (docs/admission.md) is a quarter of the memory limit, or without a limit of the request, from 64 MiB to
# 1 GiB. QUORATE_MEMORY_BUDGET_BYTES in extraEnvVars overrides it.
resources:
  requests:
    cpu: 250m
    memory: 512Mi

# `enabled: false` leaves the section out.
podSecurityContext:
  enabled: true
  fsGroup: 1001
  fsGroupChangePolicy: OnRootMismatch
containerSecurityContext:
  enabled: true
  runAsUser: 1001
  runAsGroup: 1001
  runAsNonRoot: true
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
  seccompProfile: {type: RuntimeDefault}

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
# Empty: members prefer machines without another member.
affinity: {}
topologySpreadConstraints: []
priorityClassName: ""
terminationGracePeriodSeconds: 60

# Kubernetes evicts only one member at a time.
pdb:
  create: true
  # An admission policy makes rolling updates obey this budget too: see deploy/README.md, "Upgrades".
  # false: for an account that may create objects only in its namespace.
  guardUpdates: true

# Objects for the Prometheus operator.
metrics:
  podMonitor:
    enabled: false
    interval: 30s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
    # Where you serve docs/operations/alerts.md, for the links of the alerts. Empty: the file of the Debian package.
    runbookUrl: ""
