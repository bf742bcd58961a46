# Values of Bitnami's chart that protect a cluster or its data, or may carry settings that do, and that this chart lacks.
# The chart fails if one under `set` is neither empty nor false, or if one under `cleared` is false.
# `unlessCleared` names a value that switches the whole group off.
- set:
    - auth.rbac.create
    - auth.rbac.enabled
    - auth.rbac.rootPassword
    - auth.rbac.existingSecret
    - auth.rbac.existingSecretPasswordKey
  cleared: [auth.rbac.allowNoneAuthentication, allowNoneAuthentication]
  advice: the chart creates no users. Use `etcdctl user add root` and `etcdctl auth enable`; existing data keeps its users
- set: [auth.client.useAutoTLS, auth.peer.useAutoTLS]
  advice: put a certificate into a secret, and name it in existingSecret
- set:
    - networkPolicy.enabled
    - networkPolicy.extraIngress
    - networkPolicy.extraEgress
    - networkPolicy.ingressNSMatchLabels
    - networkPolicy.ingressNSPodMatchLabels
  cleared: [networkPolicy.allowExternal, networkPolicy.allowExternalEgress]
  unlessCleared: networkPolicy.enabled
  advice: apply a NetworkPolicy of your own
- set: [service.loadBalancerSourceRanges, service.loadBalancerClass, service.loadBalancerIP]
  cleared: [service.enabled]
  advice: the chart always has a Service. Leave its type at ClusterIP, and expose the pods with a Service of your own
- set:
    - configuration
    - existingConfigmap
    - configFileConfigMap
    - extraEnvVarsCM
    - extraEnvVarsSecret
    - envVarsConfigMap
    - command
    - args
  advice: move the settings to extraEnvVars, whose entries may have a valueFrom
- set: [securityContext]
  advice: use podSecurityContext and containerSecurityContext
- set:
    - serviceAccount.create
    - serviceAccount.name
    - serviceAccount.annotations
    - serviceAccount.automountServiceAccountToken
    - automountServiceAccountToken
  advice: the pods run under the account `default`, without its token; for a cloud role, see backup.serviceAccountName
- set: [runtimeClassName, sidecars, initContainers, extraVolumes, extraVolumeMounts, extraVolumeClaimTemplates, extraDeploy]
  advice: add it with a post-renderer
- set: [commonLabels, commonAnnotations]
  advice: policies may select by them. Use podLabels, podAnnotations, and those of service and persistence
- set: [namespaceOverride]
  advice: use `helm --namespace`
- set: [metrics.podMonitor.tlsConfig]
  advice: the metrics port has no TLS
- set: [disasterRecovery.enabled]
  advice: set backup.to, for a continuous backup
- set: [startFromSnapshot.enabled, defrag.enabled]
  advice: run `etcdutl snapshot restore` or `etcdctl defrag` in a job of your own
